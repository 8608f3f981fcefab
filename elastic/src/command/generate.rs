//! `elastic generate`: the engine runs its own models, and transformers all others.

use std::path::Path;

use super::{checkpoint::for_transformers, fail, worker};
use crate::exit::Exit;

pub(super) fn run(arguments: &[String]) -> Exit {
    let value = |(at, word): (usize, &String)| match word.strip_prefix("--ckpt")? {
        "" => arguments.get(at + 1).cloned(),
        rest => rest.strip_prefix('=').map(String::from),
    };
    let path = arguments.iter().enumerate().find_map(value);
    // Without either, the engine reports what is wrong.
    let Some((path, scratch)) = path.zip(tempfile::tempdir().ok()) else {
        return worker::exec(&["generate"], arguments);
    };
    let folder = match for_transformers(Path::new(&path), scratch.path()) {
        Ok(Some(folder)) => folder,
        Ok(None) => {
            drop(scratch);
            return worker::exec(&["generate"], arguments);
        }
        Err(error) => return fail(Exit::Failed, &error),
    };
    let mut python = config::python_module("_elastic.generate");
    match python.arg(folder).args(arguments).status() {
        Ok(status) if status.success() => Exit::Finished,
        Ok(status) if status.code() == Some(2) => Exit::Usage,
        Ok(_) => Exit::Failed,
        Err(error) => {
            let python = config::python();
            let advice = "this model needs transformers, and the Python package elastic-train";
            fail(Exit::Failed, &format!("cannot start {}: {error}: {advice}", python.display()))
        }
    }
}
