//! Process-level utilities that the CLI, the workers and the tools share: exit codes, console
//! output and logging.
//!
//! This crate is internal. The `elastic` crate re-exports its stable items.

pub mod console;
pub mod error;
pub mod exit;
pub mod log;
pub mod print;
pub mod process;
pub mod scratch;
pub mod secrets;
pub mod text;
