//! What the commands do. Each is a function from its arguments to an [`Exit`];
//! failures are one line on standard error that says what to do.

mod advice;
mod chaos;
mod checkpoint;
mod completions;
mod config;
pub(crate) mod doctor;
mod exit_status;
mod finetune;
mod generate;
mod heartbeat;
mod help;
mod hold;
mod init;
mod job;
mod overview;
mod page;
mod plan;
mod preflight;
mod remote;
mod run;
mod status;
mod status_health;
mod status_json;
mod status_storage;
mod stop;
mod timeline;
mod token;
mod usage;
pub mod worker;

use std::ffi::OsString;

use anyhow::Result;
use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, parser::ValueSource};
use common::error::describe;

use crate::cli::{BenchCommand, Cli, Command, DataCommand, RunArgs, WorkerArgs};
use crate::{console, exit::Exit, launch::supervisor};
use ::config::split_arguments;
pub(crate) use common::print::{bytes, counted, fail, grouped, print, print_line};
pub(crate) use exit_status::{ExitError, Status};
use remote::RemoteArgs;
use run::examples::ExamplesArgs;
pub use run::script::run_as_worker;
pub(crate) use run::{
    FOUNDER, explosion, has_notice, join_line, leave_result, leave_weights, start_anew,
    time_to_finish, torchrun, uncreatable,
};

/// Runs the command line of this process. [`Exit`] has no variant for exit code 77, so in that
/// case it exits instead of returning.
#[must_use]
pub fn main() -> Exit {
    run_command_line().or_exit()
}

fn run_command_line() -> Status {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let payload = panic.payload();
        let what = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
            .unwrap_or("no message");
        eprintln!("elastic: internal error at {place}: {what}. This is a bug, please report it.");
    }));
    let run = || match parse(std::env::args_os().collect()) {
        Ok((cli, added)) => dispatch_with(cli, &added),
        Err(exit) => exit,
    };
    std::panic::catch_unwind(run).unwrap_or(Exit::Failed.into())
}

/// Runs one command.
#[must_use]
pub fn dispatch(cli: Cli) -> Exit {
    dispatch_with(cli, &Added::default()).to_exit()
}

/// The flags that the types of [`crate::cli`] lack.
#[derive(Default)]
struct Added {
    remote: RemoteArgs,
    details: job::events::DetailArgs,
    examples: ExamplesArgs,
    plan: plan::FormatArgs,
    silent: bench::SilentArgs,
    starter: init::StarterArgs,
    stop: stop::StopFlags,
}

fn dispatch_with(cli: Cli, added: &Added) -> Status {
    let status = run_command(cli, added).unwrap_or_else(|error| error.report().into());
    match status.to_exit() {
        // Wherever the model was needed, a scheduler should try again.
        Exit::Usage | Exit::DoNotRequeue if hub::was_unavailable() => Exit::Left.into(),
        _ => status,
    }
}

fn run_command(cli: Cli, added: &Added) -> Result<Status, ExitError> {
    let Added { remote, details, examples, plan, silent, starter, stop } = added;
    let in_worker = |name, args: WorkerArgs| worker::exec(&["bench", name], &args.arguments);
    let exit = match cli.command {
        Command::Run(args) if args.print_config => print_config(&args)?,
        Command::Run(args) => match examples.print_examples {
            Some(count) => run::examples::print(&args, count)?,
            None => return Ok(run::run(*args)),
        },
        Command::Status(args) => status::run(&args, remote),
        Command::Events(args) => job::events::run(&args, remote, details)?,
        Command::Torchrun(args) => torchrun::run(*args)?,
        Command::Init { folder } => init::run(&folder, starter)?,
        Command::Doctor(args) => doctor::run(&args)?,
        Command::Finetune(args) => return Ok(finetune::run(args, false)),
        Command::FinetuneFull(args) => return Ok(finetune::run(args, true)),
        Command::Plan(args) => plan::plan(&args, plan)?,
        Command::Chaos(args) => chaos::run(&args)?,
        Command::Dashboard(args) => page::dashboard(&args, remote)?,
        Command::Report(args) => page::report(&args, remote)?,
        Command::Drain(args) => job::drain(&args, remote),
        Command::Stop(args) => stop::stop(&args, remote, stop)?,
        Command::Token(command) => token::run(&command),
        Command::Config(command) => config::run(&command)?,
        Command::Ckpt(command) => checkpoint::run(command),
        Command::Data(DataCommand::Prepare(args)) => prepare::prepare(&args),
        Command::Generate(args) => generate::run(&args.arguments),
        Command::Bench(BenchCommand::Recovery(args)) => bench::recovery(&args, silent),
        Command::Bench(BenchCommand::Checkpoint(args)) => bench::checkpoint(&args),
        Command::Bench(BenchCommand::Step(args)) => in_worker("step", args),
        Command::Bench(BenchCommand::State(args)) => in_worker("state", args),
        Command::Bench(BenchCommand::Finetune(args)) => in_worker("finetune", args),
        Command::Bench(BenchCommand::Memory(args)) => in_worker("memory", args),
        Command::Bench(BenchCommand::Resilience(args)) => in_worker("resilience", args),
        Command::Bench(BenchCommand::Overhead(args)) => in_worker("overhead", args),
        Command::Bench(BenchCommand::Collectives(args)) => bench::collectives(&args),
        Command::Bench(BenchCommand::Control(args)) => bench::control(&args),
        Command::Bench(BenchCommand::Data(args)) => bench::data(&args),
        Command::Completions { shell } => completions::run(shell),
    };
    Ok(exit.into())
}

/// Every command and flag. The types of [`crate::cli`] are released and cannot grow, so a newer
/// flag or subcommand is a private clap type, like [`RemoteArgs`]: attach it here, and read it from
/// the matches in [`parse`].
fn command_line() -> clap::Command {
    let scale = WorkerArgs::augment_args(clap::Command::new("scale"))
        .about("Measure what each phase of a large job costs one rank (runs elastic-worker)");
    let cli = RemoteArgs::add_to(Cli::command().subcommand(stop::resume_command()));
    let cli = plan::FormatArgs::add_to(cli)
        .subcommand(job::membership::evict_command())
        .subcommand(job::membership::readmit_command())
        .subcommand(finetune::pretrain_command())
        .mut_subcommands(|command| match command.get_name() {
            "events" => job::events::DetailArgs::augment_args(command.next_help_heading(None)),
            "run" => ExamplesArgs::augment_args(command).arg(supervisor::flag()),
            "init" => init::StarterArgs::augment_args(command),
            "stop" => stop::StopFlags::augment_args(command),
            "ckpt" => checkpoint::AddedCommand::add_to(command),
            "data" => command.subcommand(prepare::script::command()),
            "bench" => bench::SilentArgs::add_to(command).subcommand(scale.clone()),
            _ => command,
        })
        .subcommand(torchrun::accelerate::command());
    help::arrange(cli)
}

/// Runs the command if it is one that [`Command`] lacks.
fn run_added(matches: &ArgMatches) -> Option<Status> {
    match matches.subcommand()? {
        ("pretrain", args) => Some(finetune::pretrain(args)),
        ("data", args) => Some(prepare::script::run(args)?.into()),
        ("evict", args) => Some(job::membership::evict(args)?.into()),
        ("readmit", args) => Some(job::membership::readmit(args)?.into()),
        ("resume", _) => Some(stop::resume(matches)?.into()),
        ("ckpt", args) => Some(checkpoint::AddedCommand::from_arg_matches(args).ok()?.run().into()),
        _ => None,
    }
}

fn parse(arguments: Vec<OsString>) -> Result<(Cli, Added), Status> {
    parse_as(arguments, &advice::foreign_flag)
}

/// `unknown` gives the advice for a flag that `elastic run` does not have.
fn parse_as(
    arguments: Vec<OsString>,
    unknown: &dyn Fn(&str) -> Option<String>,
) -> Result<(Cli, Added), Status> {
    let arguments = arguments.into_iter().map(OsString::into_string).collect::<Result<Vec<_>, _>>();
    let arguments = arguments
        .map_err(|argument| fail(Exit::Usage, &format!("argument {argument:?} is not UTF-8")))?;
    let typed = arguments.clone();
    let arguments = ::config::fold_arguments(arguments);
    // Only these take keys; other commands may have dots in their arguments.
    let command: Vec<&str> = arguments.iter().skip(1).take(2).map(String::as_str).collect();
    if let Some(advice) = command.first().and_then(|name| finetune::instead_of(name)) {
        return Err(fail(Exit::Usage, &advice).into());
    }
    let is_run = command.first() == Some(&"run");
    let takes_folder = command.first().is_some_and(|name| RemoteArgs::belong_to(name));
    let (rest, mut overrides) = match command[..] {
        ["run" | "doctor" | "plan" | "chaos", ..] | ["bench", "recovery"] => {
            split_arguments(arguments)
        }
        ["init", ..] => init::spot::split_keys(arguments),
        ["accelerate", first] if !matches!(first, "-h" | "--help") => {
            return Err(torchrun::accelerate::exec(&arguments[2..]).into());
        }
        ["bench", "scale"] => return Err(worker::exec(&[], &arguments[1..]).into()),
        _ => (arguments, Vec::new()),
    };
    let (rest, dropped) = crate::cli::torchrun::translate(rest)
        .map_err(|error| fail(Exit::Usage, &describe(error)))?;
    if !dropped.is_empty() {
        let has_script = rest.iter().any(|word| word.ends_with(".py"));
        let advice = if has_script { ". The script's arguments go after `--`" } else { "" };
        let flags = dropped.join(", ");
        eprintln!("elastic: note: these torchrun flags have no effect: {flags}{advice}");
    }
    let matches = command_line().try_get_matches_from(rest);
    if let Err(error) = &matches
        && let Some(word) =
            unknown_argument(error).filter(|it| takes_folder && it.ends_with(".toml"))
        && let Some(at) = typed.iter().position(|typed| *typed == word)
    {
        let flags = RemoteArgs::for_file(word.as_ref()).map_err(|why| fail(Exit::Usage, &why))?;
        let words = [&typed[..at], &flags, &typed[at + 1..]].concat();
        return parse_as(words.into_iter().map(Into::into).collect(), unknown);
    }
    if let Some(exit) = matches.as_ref().ok().and_then(run_added) {
        return Err(exit);
    }
    let supervises = matches.as_ref().is_ok_and(supervisor::is_requested);
    let of_run = matches.as_ref().ok().and_then(|found| found.subcommand_matches("run"));
    overrides.extend(of_run.and_then(RemoteArgs::folder_as_key));
    let workers = of_run.and_then(|run| run.get_raw("nproc_per_node")?.next());
    if workers.is_some_and(|it| it == "gpu") && !supervises && !crate::machine::has_gpu() {
        eprintln!(
            "elastic: warning: --nproc-per-node gpu found no GPU on this machine: run `elastic \
             doctor`. Unless elastic.device is \"cuda\", the node trains with one CPU worker"
        );
    }
    let of_status = matches.as_ref().ok().and_then(|found| found.subcommand_matches("status"));
    let dump_source = of_status.and_then(|status| status.value_source("dump_folder"));
    let names_dump_folder = dump_source != Some(ValueSource::DefaultValue);
    let parsed = matches.and_then(|found| {
        let added = Added {
            remote: RemoteArgs::of(&found)?,
            details: flags_of(&found, "events"),
            examples: flags_of(&found, "run"),
            plan: plan::FormatArgs::of(&found),
            silent: bench::SilentArgs::of(&found),
            starter: flags_of(&found, "init"),
            stop: flags_of(&found, "stop"),
        };
        Ok((Cli::from_arg_matches(&found)?, added))
    });
    let (mut cli, mut added) = parsed.map_err(|error| {
        let advice = unknown_argument(&error).and_then(|word| match takes_folder {
            true => RemoteArgs::advice(&word),
            false => advice::script_arguments(&typed).or_else(|| unknown(&word).filter(|_| is_run)),
        });
        if let Some(advice) = advice {
            return fail(Exit::Usage, &advice);
        }
        // A closed pipe on the other side is no failure of ours.
        let _ = error.print();
        if error.use_stderr() { Exit::Usage } else { Exit::Finished }
    })?;
    match &mut cli.command {
        // Before `finetune` translates its flags, which may need the hub.
        Command::Run(args)
            if supervises && !args.print_config && added.examples.print_examples.is_none() =>
        {
            return Err(supervisor::supervise(args));
        }
        Command::Run(args) => {
            args.overrides = overrides;
            args.fresh &= !supervisor::resumes();
        }
        Command::Bench(BenchCommand::Recovery(args)) => args.overrides = overrides,
        Command::Chaos(args) => args.overrides = overrides,
        Command::Doctor(args) => args.overrides = overrides,
        Command::Init { .. } => added.starter.fleet.overrides = overrides,
        Command::Plan(args) => args.overrides = overrides,
        // A script must not take another job for its own, so JSON and the exit code ignore it.
        Command::Status(args) if !args.json && !names_dump_folder && !added.remote.names_job() => {
            if let Some(nearby) = job::only_job_near(&args.target.dump_folder) {
                let exit = fail(Exit::NoJob, &job::no_job(&args.target.dump_folder));
                eprintln!("elastic: showing the job in {}", nearby.display());
                args.target.dump_folder = nearby;
                let _ = status::run(args, &added.remote);
                return Err(exit.into());
            }
        }
        _ => {}
    }
    Ok((cli, added))
}

/// The added flags of `command`, or their defaults under any other command.
fn flags_of<T: FromArgMatches + Default>(matches: &ArgMatches, command: &str) -> T {
    let own = matches.subcommand_matches(command);
    own.and_then(|own| T::from_arg_matches(own).ok()).unwrap_or_default()
}

fn unknown_argument(error: &clap::Error) -> Option<String> {
    let word = error.get(ContextKind::InvalidArg)?;
    (error.kind() == ErrorKind::UnknownArgument).then(|| word.to_string())
}

fn print_config(args: &RunArgs) -> Result<Exit> {
    let resolved = args.load()?;
    resolved.notes.iter().for_each(|note| console::err(&format!("elastic: note: {note}")));
    let nodes = args.standalone.unwrap_or(resolved.config.elastic.min_nodes);
    resolved.config.check_pipelines(nodes)?;
    let (fitted, _) = preflight::dry_run(&resolved, args.standalone)?;
    preflight::check_group(&resolved.config, args.standalone)?;
    let text = resolved.print_beside(Some(&fitted));
    let shown = appender::hide_passwords(&text);
    if shown != text {
        eprintln!("elastic: warning: secrets in URLs are hidden: restore them to run this");
    }
    print(&shown);
    Ok(Exit::Finished)
}
