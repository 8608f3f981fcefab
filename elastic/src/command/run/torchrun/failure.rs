//! A failed rank, and the error file that PyTorch's `@record` leaves.

use std::{
    env,
    fs::{self, File},
    io::Read,
    os::unix::process::ExitStatusExt,
    path::Path,
    process::ExitStatus,
    time::SystemTime,
};

use anyhow::{Context, Result};
use serde_json::Value;

pub(super) const ERROR_FILE: &str = "TORCHELASTIC_ERROR_FILE";

/// A larger error file is not read.
const MAX_FILE: u64 = 16 << 20;
/// Characters of an exception's first line, and of the end of its traceback, that nodes exchange.
const MAX_SUMMARY: usize = 300;
const MAX_TRACEBACK: usize = 16 << 10;

pub(super) struct Failure {
    rank: u32,
    status: ExitStatus,
    /// When the rank recorded its exception, which may be long before it exits.
    pub(super) recorded: Option<SystemTime>,
    data: Value,
}

impl Failure {
    pub(super) fn read(rank: u32, status: ExitStatus, error_file: Option<&Path>) -> Self {
        let file = error_file.and_then(|path| File::open(path).ok());
        let recorded = file.as_ref().and_then(|file| file.metadata().ok()?.modified().ok());
        let mut bytes = Vec::new();
        let _ = file.map(|file| file.take(MAX_FILE).read_to_end(&mut bytes));
        Self { rank, status, recorded, data: serde_json::from_slice(&bytes).unwrap_or_default() }
    }

    /// `message` is a text, or an object with the exception and its traceback.
    fn message(&self) -> Option<&str> {
        let message = &self.data["message"];
        message.as_str().or(message["message"].as_str())
    }

    pub(super) fn summary(&self) -> String {
        let ended = format!("rank {} ended with {}", self.rank, self.status);
        match self.message().and_then(|message| message.lines().next()) {
            Some(line) => format!("{ended}: {line:.MAX_SUMMARY$}"),
            None => ended,
        }
    }

    /// The end of the traceback. Empty without an error file.
    pub(super) fn traceback(&self) -> String {
        let stack = self.data["message"]["extraInfo"]["py_callstack"].as_str();
        let text = stack.or(self.message()).unwrap_or_default().trim_end();
        text.chars().skip(text.chars().count().saturating_sub(MAX_TRACEBACK)).collect()
    }

    /// Copies the error to the launcher's own error file, from which schedulers read it.
    pub(super) fn pass_on(mut self) -> Result<()> {
        let path = env::var_os(ERROR_FILE).filter(|path| !path.is_empty());
        let Some(path) = path.filter(|_| !self.data.is_null()) else { return Ok(()) };
        let code = self.status.code().or(self.status.signal().map(|signal| -signal));
        if let Some(Value::Object(message)) = self.data.get_mut("message") {
            message.insert("errorCode".into(), code.into());
        }
        fs::write(&path, self.data.to_string())
            .with_context(|| format!("{ERROR_FILE}: cannot write {}", path.display()))
    }
}
