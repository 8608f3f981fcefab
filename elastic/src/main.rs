//! The `elastic` command.

use std::process::ExitCode;

fn main() -> ExitCode {
    elastic::version::set_commit(option_env!("ELASTIC_COMMIT").unwrap_or_default());
    elastic::command::run_as_worker().unwrap_or_else(|| elastic::command::main().into())
}
