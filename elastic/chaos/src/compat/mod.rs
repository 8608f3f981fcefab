//! Types that releases have published, and that cannot gain fields or variants without breaking
//! users. They convert to and from the internal ("live") types in [`crate::unstable`].

pub(crate) mod experiment;
pub(crate) mod scenario;
pub(crate) mod scenario_ext;
