//! `elastic generate`: the engine runs its own models, and transformers all others.

use std::{os::unix::process::CommandExt, path::Path};

use common::exit::Exit;

use super::{checkpoint::for_transformers, fail, worker};

pub(super) fn run(arguments: &[String]) -> Exit {
    let value = |(at, word): (usize, &String)| match word.strip_prefix("--ckpt")? {
        "" => arguments.get(at + 1).cloned(),
        rest => rest.strip_prefix('=').map(String::from),
    };
    let path = arguments.iter().enumerate().find_map(value);
    let (action, path) = match path.map_or(Ok(None), |path| for_transformers(Path::new(&path))) {
        Ok(Some(found)) => found,
        Ok(None) => return worker::exec(&["generate"], arguments),
        Err(error) => return fail(Exit::Failed, &error),
    };
    let mut python = startup::python_module("_elastic.generate");
    let error = python.arg(action).arg(path).args(arguments).exec();
    let advice = "this model needs transformers, and the Python package elastic-train";
    fail(Exit::Failed, &format!("cannot start {}: {error}: {advice}", startup::python().display()))
}
