//! What is wrong with a configuration, where, and what to do.

use std::{fmt, path::PathBuf};

use crate::value::Value;

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Nobody set it.
    Default,
    /// A line of the file.
    File(PathBuf, usize),
    /// An argument.
    CommandLine(String),
    /// Another process of the job.
    Json,
}

/// One thing that is wrong.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// The file is not TOML, or the JSON is not a configuration.
    #[error("{origin}: {detail}")]
    Syntax {
        /// The place.
        origin: Origin,
        /// What the parser says.
        detail: String,
    },
    /// A key that neither elastic nor torchtitan has.
    #[error("{origin}: there is no setting {key}{hint}")]
    Unknown {
        /// The place.
        origin: Origin,
        /// The key as written.
        key: String,
        /// The nearest key, as a sentence.
        hint: String,
    },
    /// A torchtitan key with a value that elastic does not have.
    #[error("{origin}: {key} = {value}: only {only} is supported by this version{hint}")]
    Unsupported {
        /// The place.
        origin: Origin,
        /// The key.
        key: String,
        /// The value.
        value: Value,
        /// What is accepted.
        only: String,
        /// What to do instead.
        hint: String,
    },
    /// A value of another type, outside the range or no choice.
    #[error("{origin}: {key} = {value}: must be {expected}")]
    Value {
        /// The place.
        origin: Origin,
        /// The key.
        key: String,
        /// The value.
        value: Value,
        /// Type and range.
        expected: String,
    },
    /// The same key twice, possibly under two names.
    #[error("{origin}: {key} is already set by {before}: keep one of them")]
    Twice {
        /// The place.
        origin: Origin,
        /// The key.
        key: String,
        /// The first place.
        before: Origin,
    },
    /// An argument that is no override, or lacks its value.
    #[error("{argument}: {detail}")]
    Argument {
        /// The argument as written.
        argument: String,
        /// What to write.
        detail: String,
    },
    /// The configuration's file cannot be read.
    #[error("cannot read the configuration {file}: {why}")]
    Unreadable {
        /// As it was given.
        file: String,
        /// The system's message.
        why: String,
    },
    /// Keys that do not fit together, or do not fit the files that they name.
    #[error("{0}")]
    Conflict(String),
}

/// Everything that is wrong with a configuration, one line each.
#[derive(Debug)]
pub struct ConfigError(pub Vec<Problem>);

impl ConfigError {
    /// Fails with a [`Problem::Conflict`] for each of the `broken` rules, if there are any.
    pub fn of_conflicts(broken: Vec<String>) -> Result<(), Self> {
        match broken.is_empty() {
            true => Ok(()),
            false => Err(Self(broken.into_iter().map(Problem::Conflict).collect())),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(Problem::to_string)).join("\n"))
    }
}

impl std::error::Error for ConfigError {}

impl From<Problem> for ConfigError {
    fn from(problem: Problem) -> Self {
        Self(vec![problem])
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(file, line) => write!(f, "{}:{line}", file.display()),
            Self::CommandLine(argument) => write!(f, "command line ({argument})"),
            Self::Json => f.write_str("JSON"),
        }
    }
}
