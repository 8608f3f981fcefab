//! The `elastic` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    elastic::command::run_as_worker().unwrap_or_else(elastic::unstable::main)
}
