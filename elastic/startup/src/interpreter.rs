//! The Python interpreter that runs users' scripts, and their arguments.

use std::{ffi::OsString, process::Command};

/// Names the interpreter. The `elastic` command of the Python package sets it to its own.
pub(crate) const PYTHON: &str = "ELASTIC_PYTHON";

/// The Python interpreter for users' scripts.
pub fn python() -> OsString {
    std::env::var_os(PYTHON).unwrap_or_else(|| "python3".into())
}

/// Whether the default interpreter lacks the package. It would say so in an error of its own.
pub(crate) fn lacks_package() -> bool {
    let import = || Command::new(python()).args(["-c", "import _elastic"]).output();
    std::env::var_os(PYTHON).is_none() && import().is_ok_and(|output| !output.status.success())
}

/// Runs a module of the Python package. Sets of strings get the same order in every process.
#[must_use]
pub fn python_module(module: &str) -> Command {
    let mut command = Command::new(python());
    command.args(["-u", "-m", module]);
    if !std::env::var("PYTHONHASHSEED").is_ok_and(|seed| seed.parse::<u32>().is_ok()) {
        command.env("PYTHONHASHSEED", "0");
    }
    command
}

/// Rewrites `train.py -- ARGUMENTS` as `train.py --job.script_args=ARGUMENTS`. A TOML file may name
/// the script.
pub fn fold_arguments(mut arguments: Vec<String>) -> Vec<String> {
    if arguments.get(1).is_some_and(|command| ["run", "chaos", "plan"].contains(&command.as_str()))
        && let Some(at) = arguments.iter().position(|argument| argument == "--")
        && arguments[..at].iter().any(|word| word.ends_with(".py") || word.ends_with(".toml"))
        && let Ok(joined) = shlex::try_join(arguments[at + 1..].iter().map(String::as_str))
    {
        arguments.truncate(at);
        arguments.push(format!("--job.script_args={joined}"));
    }
    arguments
}
