//! What a job starts from: its data, its weights and any stored job, and the settings that follow
//! from those. [`stages`] has the order.

pub(super) mod batch;
pub(in crate::command) mod dataset;
pub(in crate::command) mod disk;
pub(super) mod epochs;
pub(super) mod examples;
pub(super) mod fitted;
pub(super) mod fresh;
pub(super) mod frozen;
pub(in crate::command) mod initial;
pub(in crate::command) mod lengths;
pub(super) mod options;
pub(in crate::command) mod preview;
pub(super) mod reader;
pub(super) mod relaunch;
pub(super) mod restart;
pub(super) mod schedule;
pub(super) mod stages;
#[cfg(test)]
mod tests;
pub(in crate::command) mod validation;
