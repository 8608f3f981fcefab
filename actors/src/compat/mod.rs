//! Keeps the *released* API working: the types and functions that published versions have offered.
//!
//! The product runs on the *live* types of [`crate::unstable`], which may change. Everything here
//! converts to them and back. A live effect or notice that no release knows is left out.

pub(crate) mod agent;
pub(crate) mod core;
pub(crate) mod protocol;
pub(crate) mod status;
pub(crate) mod storage;
