//! Turns the words of a command line into a [`Command`]. It runs nothing.

use std::path::{Path, PathBuf};

use clap::{
    Arg, ArgMatches, CommandFactory, FromArgMatches,
    builder::{NonEmptyStringValueParser, TypedValueParser, ValueParser},
    error::{ContextKind, ErrorKind},
    parser::ValueSource,
};
use common::{error::describe, exit::Exit};
use settings::{Keys, split_arguments, value::Value};
use startup::{fold_arguments, home::expand_home, import};

use super::{
    advice, fail, finetune, help, init,
    line::{Cli, Command},
    remote::RemoteArgs,
};
use crate::cli::{BenchCommand, torchrun};

/// Every command and flag.
pub(super) fn command_line() -> clap::Command {
    expanding_home(help::arrange(Cli::command()))
}

/// A shell leaves the `~` of `--out=~/tokens` as it is.
fn expanding_home(command: clap::Command) -> clap::Command {
    let expanding = |argument: Arg| {
        if argument.get_value_parser().type_id() != ValueParser::path_buf().type_id() {
            return argument;
        }
        let expand = |path: String| -> PathBuf { expand_home(Path::new(""), &path) };
        argument.value_parser(NonEmptyStringValueParser::new().map(expand))
    };
    command.mut_args(expanding).mut_subcommands(expanding_home)
}

/// `unknown` gives the advice for a flag that `elastic run` does not have. With an error, its
/// message or the help has been printed.
pub(super) fn parse(
    typed: &[String],
    unknown: &dyn Fn(&str) -> Option<String>,
) -> Result<Command, Exit> {
    let refuse = |message: String| fail(Exit::Usage, &message);
    let command = Vec::from_iter(typed.iter().skip(1).take(2).map(String::as_str));
    let name = command.first().copied().unwrap_or_default();
    if let Some(advice) = finetune::instead_of(name) {
        return Err(refuse(advice));
    }
    // Only these take keys; other commands may have dots in their arguments.
    let (words, keys) = match command[..] {
        ["run" | "doctor" | "plan" | "chaos", ..] | ["bench", "recovery"] => {
            split_arguments(fold_arguments(typed.to_vec()))
        }
        ["init", ..] => init::spot::split_keys(typed.to_vec()),
        // Accelerate parses its own flags.
        ["accelerate", first] if !matches!(first, "-h" | "--help") => {
            return Ok(Command::Accelerate { arguments: typed[2..].to_vec() });
        }
        _ => (typed.to_vec(), Vec::new()),
    };
    if name == "init"
        && let Some(Value::Text(file)) = Keys(&keys).get("job.config_file")
    {
        let advice = import::torchtitan_advice(&file);
        return Err(refuse(format!(
            "a fleet needs a job file of elastic: {advice}, and pass --job job.toml"
        )));
    }
    let (words, dropped) = torchrun::translate(words).map_err(|error| refuse(describe(error)))?;
    if !dropped.is_empty() {
        let has_script = words.iter().any(|word| word.ends_with(".py"));
        let advice = if has_script { ". The script's arguments go after `--`" } else { "" };
        let flags = dropped.join(", ");
        eprintln!("elastic: note: these torchrun flags have no effect: {flags}{advice}");
    }
    let error = match command_line().try_get_matches_from(words).and_then(|it| read(&it, keys)) {
        Ok(line) => return Ok(line),
        Err(error) => error,
    };
    let advice = match unknown_argument(&error) {
        Some(word) if RemoteArgs::belong_to(name) => {
            let flags =
                RemoteArgs::for_argument(&word).map_err(|error| refuse(error.to_string()))?;
            if let Some(flags) = flags
                && let Some(at) = typed.iter().rposition(|it| *it == word)
            {
                return parse(&[&typed[..at], &flags, &typed[at + 1..]].concat(), unknown);
            }
            RemoteArgs::advice(&word)
        }
        Some(word) => {
            advice::script_arguments(typed).or_else(|| unknown(&word).filter(|_| name == "run"))
        }
        None => None,
    };
    if let Some(advice) = advice {
        return Err(refuse(advice));
    }
    // A closed pipe on the other side is no failure of ours.
    let _ = error.print();
    Err(if error.use_stderr() { Exit::Usage } else { Exit::Finished })
}

/// Also fills in what clap's derive cannot: the `keys`, and how some flags were written.
fn read(matches: &ArgMatches, keys: Vec<String>) -> Result<Command, clap::Error> {
    let mut line = Cli::from_arg_matches(matches)?.command;
    let Some((_, own)) = matches.subcommand() else { return Ok(line) };
    let written = |id| {
        let is_default = own.value_source(id)? == ValueSource::DefaultValue;
        own.get_raw(id)?.next().filter(|_| !is_default).map(|text| text.to_string_lossy())
    };
    match &mut line {
        Command::Run(run) => {
            run.complete(keys, written("nproc_per_node").is_some_and(|it| it == "gpu"));
        }
        Command::Plan(plan) => {
            plan.complete(keys, written("nodes").as_deref(), written("gpus_per_node").is_some());
        }
        Command::Status { has_folder, .. } | Command::Events { has_folder, .. } => {
            *has_folder = written("dump_folder").is_some()
        }
        Command::Init { starter, .. } => starter.fleet.overrides = keys,
        Command::Bench(BenchCommand::Recovery { args, .. }) => args.overrides = keys,
        Command::Chaos(args) => args.overrides = keys,
        Command::Doctor(args) => args.overrides = keys,
        _ => {}
    }
    Ok(line)
}

fn unknown_argument(error: &clap::Error) -> Option<String> {
    let word = error.get(ContextKind::InvalidArg)?;
    (error.kind() == ErrorKind::UnknownArgument).then(|| word.to_string())
}
