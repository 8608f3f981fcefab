//! The `elastic` command as a library: configuration, command line, and tools
//! that work without libtorch, so that it starts everywhere at once.
//!
//! Start with [`::config::schema`] for what a job is, `command::line` for what can be asked, and
//! [`command`] for how it is done. [`config`] and [`cli`] are the frozen, stable views of the first two.

pub mod chat;
pub mod cli;
pub mod command;
pub mod config;
pub mod dataset;
mod exit_status;
mod http;
mod launch;
#[doc(hidden)]
pub mod version;

use common::console;
#[doc(hidden)]
pub use common::scratch;
pub use common::{exit, log};

pub use ::config::machine;

/// Reading, writing and comparing the `config.json` of a Hugging Face model.
pub mod hugging_face {
    pub use ::config::model_json::differing;
    pub use hub::{config, is_tied, name, tokenizer_files as tokenizer};
}

/// Text to token ids and back: one token per byte, or the `tokenizer.json` of any model.
pub mod tokenizer {
    pub use hub::tokenizer::{Error, FileTokenizer, Tokenizer};
}
