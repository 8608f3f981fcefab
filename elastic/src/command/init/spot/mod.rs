//! `elastic init --spot`: writes the files with which CloudFormation or SkyPilot runs a job on spot
//! machines. Nothing here rents a machine.

mod job;
mod render;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum, value_parser};
use common::print::quoted;

use self::job::Job;
use crate::{
    command::{ExitError, plan, print},
    exit::Exit,
};

/// The default time limit without a step. It covers the boot, download and conversion of 70B.
const STALL_MINUTES: u32 = 120;
/// The fleets have no RDMA, so the default of `elastic plan` would be far too high.
const GBIT: f64 = 25.0;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Launcher {
    Aws,
    Skypilot,
}

// clap would take a doc comment here for the description of the command.
#[derive(Default, Args)]
#[command(next_help_heading = "Spot fleet")]
#[group(requires_all = ["spot", "job", "zone", "instance_type", "gpu", "wheel"])]
pub(in crate::command) struct SpotArgs {
    /// Write the files that run --job on spot machines, instead of a starter.
    #[arg(long, value_name = "LAUNCHER", conflicts_with = "starter")]
    pub(super) spot: Option<Launcher>,
    /// The job file or script. Give keys and a script's arguments as to `elastic run`.
    #[arg(long, value_name = "FILE")]
    job: Option<String>,
    /// The zone of all nodes, in the bucket's region.
    #[arg(long, value_parser = cloud_name)]
    zone: Option<String>,
    /// The machine type, such as p4de.24xlarge.
    #[arg(long, value_name = "TYPE", value_parser = cloud_name)]
    instance_type: Option<String>,
    /// Its GPU, as in `elastic plan`.
    #[arg(long, value_name = "NAME")]
    gpu: Option<String>,
    /// Its network bandwidth in Gbit/s, for the plan. By default 25.
    #[arg(long, value_name = "RATE", value_parser = crate::cli::quantity)]
    gbit: Option<f64>,
    /// Its price for an hour, for the plan.
    #[arg(long, value_name = "DOLLARS", value_parser = crate::cli::quantity)]
    price: Option<f64>,
    /// The wheel from `make wheel`. Nodes install it, and requirements.txt if there is one.
    #[arg(long, value_name = "FILE")]
    wheel: Option<PathBuf>,
    /// Another file or folder that nodes need, or a bucket URL that they may read. Repeatable.
    #[arg(long, value_name = "PATH")]
    include: Vec<String>,
    /// An environment variable to pass to the nodes, such as HF_TOKEN. Repeatable.
    #[arg(long, value_name = "NAME", value_parser = variable_name)]
    secret: Vec<String>,
    /// End the fleet after this many node hours (aws only).
    #[arg(long, value_name = "HOURS", value_parser = crate::cli::quantity)]
    max_node_hours: Option<f64>,
    /// End the fleet if nodes run this long without a new step. By default 120 (aws only).
    #[arg(long, value_name = "MINUTES", value_parser = value_parser!(u32).range(1..))]
    max_stall_minutes: Option<u32>,
    /// Where to send alarms (aws only).
    #[arg(long, value_name = "ADDRESS", value_parser = email_address)]
    email: Option<String>,
    /// Refused with advice, because `elastic plan` has this flag.
    #[arg(long, hide = true)]
    nodes: Option<String>,
    /// Keys of the configuration, as arguments.
    #[arg(skip)]
    pub(in crate::command) overrides: Vec<String>,
}

/// Takes the keys and a script's arguments out of the command line of `elastic init --spot`.
pub(in crate::command) fn split_keys(mut arguments: Vec<String>) -> (Vec<String>, Vec<String>) {
    if !arguments.iter().any(|word| word == "--spot" || word.starts_with("--spot=")) {
        return (arguments, Vec::new());
    }
    if let Some(at) = arguments.iter().position(|word| word == "--") {
        let script_args = shell_words(&arguments.split_off(at)[1..]);
        arguments.push(format!("--job.script_args={script_args}"));
    }
    config::split_arguments(arguments)
}

pub(super) fn run(folder: &Path, args: &SpotArgs) -> Result<Exit, ExitError> {
    let limits = limits(args)?;
    let job = Job::load(args)?;
    let files = render::files(args, &job)?;
    let plan = estimate(args, &job)?;
    let names = super::write(folder, &files)?;
    let script = |name| quoted(&folder.join(name).to_string_lossy());
    print(&format!(
        "{plan}\nwrote {names} to {}\nnodes get the wheel and: {}\n{limits}\n\
         to rent the machines and train:\n  bash {}\n\
         to remove the fleet, but not the bucket:\n  bash {}\n",
        folder.display(),
        shell_words(&job.files),
        script("up.sh"),
        script("down.sh"),
    ));
    Ok(Exit::Finished)
}

/// Says what bounds the fleet's cost.
fn limits(args: &SpotArgs) -> Result<String> {
    if args.nodes.is_some() {
        bail!("instead of --nodes, set --elastic.min_nodes and --elastic.max_nodes");
    }
    if args.spot == Some(Launcher::Skypilot) {
        if args.max_node_hours.is_some() || args.max_stall_minutes.is_some() || args.email.is_some()
        {
            bail!("--max-node-hours, --max-stall-minutes and --email need --spot aws");
        }
        return Ok("SkyPilot has no spending limit and no alarm, and also rents idle nodes".into());
    }
    let minutes = args.max_stall_minutes.unwrap_or(STALL_MINUTES);
    let cap = match args.max_node_hours {
        Some(hours) => format!(", or after {hours} node hours"),
        None => "; --max-node-hours adds a cap".into(),
    };
    let alarms = args.email.as_deref().unwrap_or("nobody without --email");
    Ok(format!(
        "the fleet ends with the job, or after {minutes} minutes without a step{cap}\n\
         alarms go to {alarms}"
    ))
}

/// The output of `elastic plan`, which also checks the job. Its rows begin with the smallest fleet.
fn estimate(args: &SpotArgs, job: &Job) -> Result<String> {
    let keys = &job.config.elastic;
    let mut arguments = job.arguments.clone();
    // The plan runs a script on this machine, which may have no GPU.
    arguments.push("--elastic.device=auto".into());
    arguments.push(format!("--nodes={}:{}", keys.min_nodes, keys.max_nodes));
    let gbit = args.gbit.unwrap_or(GBIT);
    arguments.push(format!("--gbit={gbit}"));
    arguments.extend(args.gpu.iter().map(|gpu| format!("--gpu={gpu}")));
    arguments.extend(args.price.map(|price| format!("--price={price}")));
    let plan = plan::for_arguments(&arguments)?;
    let first_fit = |plan: &str| {
        let mut rows = plan.lines().skip(1).take_while(|line| !line.is_empty());
        rows.position(|row| !row.contains("does not fit: "))
    };
    arguments = job::without(&arguments, "--lora.dropout");
    arguments.push("--lora.dropout=0".into());
    let fits_without_dropout =
        || plan::for_arguments(&arguments).is_ok_and(|it| first_fit(&it).is_some());
    match first_fit(&plan) {
        None if job.config.lora.dropout > 0.0 && fits_without_dropout() => eprintln!(
            "elastic: warning: full batches do not fit with LoRA's dropout: set lora.dropout = 0, or \
             activation_checkpoint.mode = \"auto\""
        ),
        None => bail!("the job fits no size of this fleet:\n{}", plan.trim_end()),
        Some(0) => {}
        Some(_) => eprintln!(
            "elastic: warning: the fleet starts at elastic.min_nodes = {}, where the job does not \
             fit: raise it",
            keys.min_nodes
        ),
    }
    if let (Some(cap), Some(hours)) = (args.max_node_hours, fewest_node_hours(&plan))
        && cap < hours
    {
        eprintln!("elastic: warning: --max-node-hours is {cap}, but the job needs about {hours}");
    }
    let machine = args.instance_type.as_deref().unwrap_or_default();
    Ok(format!(
        "{plan}This assumes that {machine} has those GPUs and {gbit} Gbit/s (--gbit): check both.\n"
    ))
}

/// The minimum of the plan's "node hours" column, which ends where "GPU hours" begins.
fn fewest_node_hours(plan: &str) -> Option<f64> {
    let end = plan.lines().next()?.find("  GPU hours")?;
    let rows = plan.lines().take_while(|line| !line.is_empty());
    rows.filter(|row| !row.contains("does not fit: "))
        .filter_map(|row| row.get(..end)?.rsplit(' ').next()?.replace(',', "").parse().ok())
        .reduce(f64::min)
}

fn shell_words<'a>(words: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(words.into_iter().map(|word| quoted(word))).join(" ")
}

fn cloud_name(text: &str) -> Result<String> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '-'));
    is_valid.then(|| text.into()).context("expected one name of lowercase letters, digits, . and -")
}

fn email_address(text: &str) -> Result<String> {
    text.contains('@').then(|| text.into()).context("expected an address, as in me@example.com")
}

fn variable_name(text: &str) -> Result<String> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_uppercase())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    is_valid.then(|| text.into()).context("expected only the variable's name, as in HF_TOKEN")
}
