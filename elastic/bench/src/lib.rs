//! `elastic bench recovery`: how long training stands still when something is
//! killed. A group of nodes on this machine trains; in turns a worker, a whole
//! node and the node that leads are killed, and everything is timed from
//! outside, on the one clock of this machine: from `kill(2)` to the first step
//! that the survivors commit, less what a step takes anyway on as many ranks.
//! Steps on the smaller mesh share the machine with the start of what was
//! killed, the first of them like the others.
//!
//! `elastic bench step` is the worker's: it needs the model. `elastic bench
//! checkpoint`, `elastic bench collectives` and `elastic bench control` have modules of
//! their own.

mod args;
mod checkpoint;
mod collectives;
mod control;
mod data;
mod figures;
mod record;
mod round;
mod silent;
mod table;

use std::{os::unix::process::CommandExt, path::Path, process::Command};

pub use args::{BenchDataArgs, CheckpointArgs, ControlArgs, RecoveryArgs};
use chaos::{Cluster, Group};
use clap::ValueEnum;
pub use collectives::args::CollectivesArgs;
pub use collectives::collectives;
use common::print::{fail, print};
use common::{error::describe, exit::Exit, process::die_with_launcher, scratch::Scratch};
pub use control::control;
pub use data::data;
use figures::{Figures, quiet_steps};
use record::Record;
use round::{Kind, PATIENCE, Sample};
use settings::Config;
use startup::Resolved;

pub use checkpoint::checkpoint;
pub use silent::SilentArgs;

/// Small steps, no checkpoint within a run: only recovery shows.
const CONFIG: &str = include_str!("recovery.toml");
/// Added for a job that lives through all rounds.
const MANY_KILLS: &str = "[elastic]\nstep_timeout_s = 30\nmax_failures = 1000\n";

/// Runs the benchmark.
pub fn recovery(args: &RecoveryArgs, silent: &SilentArgs) -> Exit {
    match silent.cases().map_or_else(|| measure(args), |cases| silent::measure(args, cases)) {
        Ok(()) => Exit::Finished,
        Err((exit, why)) => fail(exit, &why),
    }
}

type Failure = (Exit, String);

fn failed(why: String) -> Failure {
    (Exit::Failed, why)
}

/// Reports the error of a benchmark, if it has one.
fn exit(result: anyhow::Result<()>) -> Exit {
    result.map_or_else(|error| fail(Exit::Failed, &describe(error)), |()| Exit::Finished)
}

fn write_file(path: &Path, contents: impl AsRef<[u8]>) -> Result<(), String> {
    std::fs::write(path, contents)
        .map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// A choice as the command line spells it.
fn spelling(choice: impl ValueEnum) -> String {
    choice.to_possible_value().map(|it| it.get_name().to_owned()).unwrap_or_default()
}

/// Starts the job. `default` is its configuration unless the arguments name one.
fn launch(args: &RecoveryArgs, default: &str, folder: &Scratch) -> Result<Group, Failure> {
    let config = configuration(args, default, folder.path())?;
    let file = folder.path().join("bench.toml");
    write_file(&file, config.print()).map_err(failed)?;
    let mut group = Group::new(Cluster::new(config.config.job.dump_folder.into()));
    // This very program, even if its file was replaced meanwhile.
    let mut command = Command::new("/proc/self/exe");
    die_with_launcher(command.arg0("elastic").arg("run").arg(&file));
    std::fs::create_dir(group.cluster().folder())
        .and_then(|()| group.launch(command, args.nodes))
        .map_err(|error| failed(format!("cannot start the group's launcher: {error}")))?;
    Ok(group)
}

fn measure(args: &RecoveryArgs) -> Result<(), Failure> {
    let folder = Scratch::new().map_err(failed)?;
    let mut group = launch(args, &format!("{CONFIG}{MANY_KILLS}"), &folder)?;
    let samples = rounds(args, &group).map_err(|why| failed(folder.keep(&why)))?;
    group.kill_all();
    let quiet = quiet_steps(&Record::read(&group));
    let figures: Vec<Figures> =
        Kind::ALL.iter().filter_map(|kind| Figures::of(*kind, &samples, &quiet)).collect();
    print(&table::text(args.nodes, &quiet, &figures));
    if let Some(path) = &args.json {
        table::write_json(path, &figures).map_err(failed)?;
    }
    Ok(())
}

/// Every kind in turn, so that what changes during the run changes for all.
fn rounds(args: &RecoveryArgs, group: &Group) -> Result<Vec<Sample>, String> {
    let mut samples = Vec::new();
    let began = std::time::Instant::now();
    group
        .wait_step(1, PATIENCE)
        .map_err(|why| format!("the group did not start to train: {why}"))?;
    eprintln!("elastic: the first step was committed after {} ms", began.elapsed().as_millis());

    let mut generation = group.settle(args.nodes as usize, 0, PATIENCE)?;
    for number in 0..args.rounds {
        for kind in Kind::ALL {
            let name = format!("round {}/{}, {kind}", number + 1, args.rounds);
            let sample = round::run(group, args, kind, number, &mut generation)
                .map_err(|why| format!("{name}: {why}"))?;
            eprintln!(
                "elastic: {name} of {}: a step after {} ms",
                sample.victim,
                sample.gross() / 1000
            );
            samples.push(sample);
        }
    }
    Ok(samples)
}

/// The built-in or given configuration, in a folder of its own and without end.
fn configuration(args: &RecoveryArgs, default: &str, folder: &Path) -> Result<Resolved, Failure> {
    let usage = |why: String| (Exit::Usage, why);
    let file = match &args.config {
        Some(file) => file.clone(),
        None => {
            let file = folder.join("default.toml");
            write_file(&file, default).map_err(failed)?;
            file
        }
    };
    let mut resolved =
        Resolved::load(Some(&file), &args.overrides).map_err(|error| usage(error.to_string()))?;
    resolved.notes.iter().for_each(|note| eprintln!("elastic: note: {note}"));
    let replaced =
        REPLACED.into_iter().chain(args.dataset.as_ref().map(|_| "training.dataset_path"));
    let unused = Vec::from_iter(replaced.filter(|key| resolved.origins.contains_key(*key)));
    if !unused.is_empty() {
        eprintln!("elastic: note: this benchmark does not use {}", unused.join(", "));
    }
    let config: &mut Config = &mut resolved.config;
    if let Some(dataset) = &args.dataset {
        config.training.dataset_path = dataset.display().to_string();
    }
    let dataset = std::path::absolute(&config.training.dataset_path)
        .map_err(|error| usage(format!("{}: {error}", config.training.dataset_path)))?;
    if !dataset.join("dataset.json").is_file() {
        return Err(usage(format!(
            "no dataset in {}: make one with `elastic data prepare TEXT --out DIR`, and name it with --dataset DIR",
            dataset.display()
        )));
    }
    config.training.dataset_path = dataset.display().to_string();
    config.job.dump_folder = folder.join("run").display().to_string();
    config.checkpoint.folder = "checkpoint".into();
    config.training.steps = ENDLESS;
    config.elastic.min_nodes = 1;
    config.elastic.max_nodes = args.nodes;
    Ok(resolved)
}

/// The keys that [`configuration`] sets.
const REPLACED: [&str; 5] = [
    "job.dump_folder",
    "checkpoint.folder",
    "training.steps",
    "elastic.min_nodes",
    "elastic.max_nodes",
];

/// More steps than any run gets to.
const ENDLESS: u64 = 1_000_000_000;
