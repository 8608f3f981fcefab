//! What the commands do. Each is a function from its arguments to an [`Exit`];
//! failures are one line on standard error that says what to do.

mod advice;
mod chaos;
mod checkpoint;
mod completions;
mod config;
pub(crate) mod doctor;
mod finetune;
mod generate;
mod heartbeat;
mod help;
mod hold;
mod init;
mod job;
mod line;
mod overview;
mod page;
mod parse;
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

use common::exit::Exit;

use self::{line::Command, parse::command_line};
use crate::cli::{BenchCommand, DataCommand, WorkerArgs};
pub(crate) use crate::exit_error::ExitError;
use actors::agent::Request;
pub(crate) use common::print::{bytes, counted, fail, grouped, print, print_line};
pub(crate) use plan::smallest_size;
pub use run::run_as_worker;
use run::{messages::join_line, torchrun, uncreatable};

/// Runs the command line of this process.
#[must_use]
pub fn main() -> Exit {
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
    dcp::storage::report_waits(Some(|line| common::console::err(&format!("elastic: {line}"))));
    let run = || {
        let arguments = std::env::args_os().map(std::ffi::OsString::into_string);
        let arguments = arguments.collect::<Result<Vec<_>, _>>();
        let arguments =
            arguments.map_err(|word| fail(Exit::Usage, &format!("argument {word:?} is not UTF-8")));
        let arguments = arguments.inspect(|words| drop(common::secrets::hide(words)));
        let command = arguments.and_then(|words| parse::parse(&words, &advice::foreign_flag));
        command.map_or_else(|exit| exit, execute)
    };
    std::panic::catch_unwind(run).unwrap_or(Exit::Failed)
}

fn execute(command: Command) -> Exit {
    match run_command(command).unwrap_or_else(ExitError::report) {
        // Wherever the model was needed, a scheduler should try again.
        Exit::Usage | Exit::DoNotRequeue | Exit::NodeUnfit if hub::was_unavailable() => Exit::Left,
        exit => exit,
    }
}

fn run_command(command: Command) -> Result<Exit, ExitError> {
    Ok(match command {
        Command::Run(args) => args.execute()?,
        Command::Finetune(args) => finetune::run(args, false)?,
        Command::FinetuneFull(args) => finetune::run(args, true)?,
        Command::Pretrain { arguments } => finetune::pretrain(arguments)?,
        Command::Torchrun(args) => torchrun::run(*args)?,
        Command::Doctor(args) => doctor::run(&args)?,
        Command::Chaos(args) => chaos::run(&args)?,
        Command::Accelerate { arguments } => torchrun::accelerate::exec(&arguments),
        Command::Init { folder, starter } => init::run(&folder, *starter)?,
        Command::Plan(args) => plan::plan(*args)?,
        Command::Status { args, remote, has_folder: true } => status::run(&args, &remote),
        Command::Status { args, remote, has_folder: false } => status::run_nearby(&args, &remote),
        Command::Events { args, remote, details, has_folder } => match has_folder {
            true => job::events::run(&args, &remote, &details)?,
            false => job::events::run_nearby(&args, &remote, &details)?,
        },
        Command::Dashboard { args, folder } => page::dashboard(&args, &folder.into())?,
        Command::Report { args, folder } => page::report(&args, &folder.into())?,
        Command::Drain { args, remote } => job::drain(&args, &remote),
        Command::Stop { args, remote, flags } => stop::stop(&args, &remote, &flags)?,
        Command::Resume { target, folder } => stop::resume(&target.dump_folder, &folder.into())?,
        Command::Evict { nodes, target, remote } => {
            job::tell(&target, &remote, &Request::Evict { nodes })
        }
        Command::Readmit { node, target, remote } => {
            job::tell(&target, &remote, &Request::Readmit { node })
        }
        Command::Token(command) => token::run(&command),
        Command::Config(command) => config::run(&command)?,
        Command::Ckpt(command) => checkpoint::run(command),
        Command::Data(DataCommand::Prepare(args)) => prepare::prepare(&args),
        Command::Data(DataCommand::Examples(args)) => prepare::script::run(&args),
        Command::Generate(args) => generate::run(&args.arguments),
        Command::Bench(BenchCommand::Recovery { args, silent }) => bench::recovery(&args, &silent),
        Command::Bench(BenchCommand::Checkpoint(args)) => bench::checkpoint(&args),
        Command::Bench(BenchCommand::Step(args)) => bench_in_worker("step", &args),
        Command::Bench(BenchCommand::State(args)) => bench_in_worker("state", &args),
        Command::Bench(BenchCommand::Finetune(args)) => bench_in_worker("finetune", &args),
        Command::Bench(BenchCommand::Memory(args)) => bench_in_worker("memory", &args),
        Command::Bench(BenchCommand::Resilience(args)) => bench_in_worker("resilience", &args),
        Command::Bench(BenchCommand::Overhead(args)) => bench_in_worker("overhead", &args),
        Command::Bench(BenchCommand::Collectives(args)) => bench::collectives(&args),
        Command::Bench(BenchCommand::Control(args)) => bench::control(&args),
        Command::Bench(BenchCommand::Data(args)) => bench::data(&args),
        Command::Bench(BenchCommand::Scale(args)) => bench_in_worker("scale", &args),
        Command::Completions { shell } => completions::run(shell),
    })
}

fn bench_in_worker(name: &str, args: &WorkerArgs) -> Exit {
    worker::exec(&["bench", name], &args.arguments)
}
