//! Fault injection for chaos tests: a worker that corrupts its gradients.

use std::{fs::OpenOptions, io::Write, path::PathBuf};

/// Names a file. While it exists, the worker flips one bit of each micro-batch's gradient.
const VARIABLE: &str = "ELASTIC_FAULT_FLIP_GRADIENT";

pub(crate) struct BitFlips(Option<PathBuf>);

impl BitFlips {
    pub(crate) fn from_environment() -> Self {
        Self(std::env::var_os(VARIABLE).map(PathBuf::from))
    }

    /// Whether to flip bits in the next step. A line in the file tells the test so.
    pub(crate) fn poll(&self) -> bool {
        let file = self.0.as_ref().and_then(|path| OpenOptions::new().write(true).open(path).ok());
        file.is_some_and(|mut file| file.write_all(b"flipped\n").is_ok())
    }
}
