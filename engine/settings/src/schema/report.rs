//! What a Python script says about itself when the start-up runs it. These are no settings: no
//! help, manual or completion lists them. A job stores and compares them like settings, though, in
//! the section `job`, and a launcher passes them to its nodes under those names.

use super::{Key, Scope};
use crate::value::{
    Allowed::{Integers, NonEmpty},
    Field,
};

/// Empty for a job of the engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// Identifies the script's data and hyperparameters.
    pub fingerprint: Option<String>,
    /// What else identifies its experiment, such as its initial weights.
    pub facts: Option<String>,
    /// The step of an early stop that it continues from.
    pub resumed_at: u64,
    /// The JSON of [`crate::ScriptSizes`].
    pub sizes: Option<String>,
}

/// The fields of a [`Report`].
pub static REPORTED: &[Key] = &[
    key!("job", "script_fingerprint", report.fingerprint: Option<String>, NonEmpty, &[], Identity later),
    key!("job", "script_facts", report.facts: Option<String>, NonEmpty, &[], Job later),
    key!("job", "script_resumed_at", report.resumed_at: u64, Integers(0, i64::MAX), &[], Job later),
    key!("job", "script_sizes", report.sizes: Option<String>, NonEmpty, &[], Node later),
];
