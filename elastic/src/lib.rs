//! The `elastic` command. It works without libtorch, so that it starts everywhere at once.
//!
//! Start with [`settings::schema`] for what a job is, `command::line` for what can be asked, and
//! [`command`] for how it is done.

mod cli;
pub mod command;
mod exit_error;
mod http;
mod launch;
pub mod version;
