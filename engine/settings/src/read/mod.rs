//! Turns the text of a file, flags and a job's JSON into assignments, and those into a [`Config`].
//!
//! Only settings that are honoured exist. torchtitan's other keys are known by name, so that a file
//! written for it is either taken or refused with a reason.
//!
//! [`Config`]: crate::Config

mod assign;
mod error;
mod json;
mod source;
pub(crate) mod torchtitan;

pub use self::{
    assign::{Assigned, assign_all, canonical, expected, resolve},
    error::{ConfigError, Origin, Problem},
    source::{Assignment, Keys, SWITCHES, arguments, parse, split_arguments},
};
