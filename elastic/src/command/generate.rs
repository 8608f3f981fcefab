//! `elastic generate`: the engine runs its own models, and transformers all others.

use std::{ops::RangeInclusive, os::unix::process::CommandExt, path::Path};

use common::exit::Exit;

use super::{checkpoint::for_transformers, fail, worker};

pub(super) fn run(arguments: &[String]) -> Exit {
    let arguments = &match with_plain_chat(arguments) {
        Ok(arguments) => arguments,
        Err(error) => return fail(Exit::Usage, &format!("--chat: {error}")),
    };
    let path = value_of("--ckpt", arguments).map(|(_, path)| path);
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

/// Where a flag and its value are among the arguments, and that value.
fn value_of(flag: &str, arguments: &[String]) -> Option<(RangeInclusive<usize>, String)> {
    arguments.iter().enumerate().find_map(|(at, word)| match word.strip_prefix(flag)? {
        "" => Some((at..=at + 1, arguments.get(at + 1)?.clone())),
        rest => Some((at..=at, rest.strip_prefix('=')?.into())),
    })
}

/// Reads `--chat` as training reads a record, which neither the worker nor transformers can.
fn with_plain_chat(arguments: &[String]) -> anyhow::Result<Vec<String>> {
    let mut all = arguments.to_vec();
    if let Some((place, chat)) = value_of("--chat", arguments) {
        let [has_prompt, has_system] =
            ["--prompt", "--system"].map(|it| value_of(it, arguments).is_some());
        all.splice(
            place,
            [format!("--chat={}", prepare::examples::question(&chat, has_prompt, has_system)?)],
        );
    }
    Ok(all)
}
