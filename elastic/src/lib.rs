//! The `elastic` command as a library: configuration, command line, and tools
//! that work without libtorch, so that it starts everywhere at once.
//!
//! Start with [`config`] for what a job is, [`cli`] for what can be asked, and
//! [`command`] for how it is done.

#![cfg_attr(not(feature = "bench"), allow(dead_code, unused_imports))]

pub mod chat;
pub mod cli;
pub mod command;
pub mod config;
mod console;
pub mod dataset;
pub mod exit;
mod http;
pub mod hugging_face;
mod launch;
pub mod log;
pub mod machine;
#[doc(hidden)]
pub mod scratch;
pub mod tokenizer;
