//! `elastic accelerate launch`: Accelerate reads its flags and files, and `elastic torchrun` runs
//! the script.

use std::{os::unix::process::CommandExt, process::Command};

use common::exit::Exit;
use startup::python;

use crate::command::fail;

const LAUNCH: &str = include_str!("accelerate_launch.py");
pub(crate) const USAGE: &str =
    "elastic accelerate [TORCHRUN FLAGS] launch [ACCELERATE FLAGS] SCRIPT [ARGS]...";

/// Replaces this process with `accelerate_launch.py`. It returns only on an error.
pub(crate) fn exec(arguments: &[String]) -> Exit {
    if !arguments.iter().any(|argument| argument == "launch") {
        let advice = match arguments.first().filter(|word| !word.starts_with('-')) {
            Some(_) => {
                "Run Accelerate's other commands, such as `accelerate config`, without \
                        elastic: `launch` reads the file that it writes"
            }
            None => "Accelerate's flags follow it",
        };
        return fail(Exit::Usage, &format!("the word `launch` is missing: {USAGE}. {advice}"));
    }
    let error = match std::env::current_exe() {
        Ok(elastic) => {
            Command::new(python()).args(["-c", LAUNCH]).arg(elastic).args(arguments).exec()
        }
        Err(error) => return fail(Exit::Failed, &format!("cannot find this program: {error}")),
    };
    let python = python();
    fail(Exit::Usage, &format!("cannot start {}: {error}: set ELASTIC_PYTHON", python.display()))
}
