//! The released types, which cannot grow. They convert to and from those in [`crate::unstable`].

pub(crate) mod experiment;
pub(crate) mod scenario;
pub(crate) mod scenario_ext;
