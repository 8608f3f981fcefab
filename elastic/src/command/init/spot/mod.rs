//! `elastic init --spot`: writes the files with which CloudFormation or SkyPilot runs a job on spot
//! machines. Nothing here rents a machine.

mod cap;
mod checks;
mod job;
mod kernels;
mod pins;
mod render;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{ArgGroup, Args, ValueEnum, value_parser};
use common::{exit::Exit, print::quoted};
use layouts::cost::GpuModel;
use settings::schema::{ComputePrecision, Device};
use startup::machine;

use self::job::Job;
use crate::{
    cli::cloud_name,
    command::{
        ExitError,
        plan::{self, ClusterArgs, Input, InstanceType, PriceArgs, Sizes},
        print,
    },
};

/// The default time limit without a step. It covers the boot, download and conversion of 70B.
const STALL_MINUTES: u32 = 120;

/// The flags that also size the batch of `--finetune`, the others, and those that a fleet needs.
const MACHINES: [&str; 4] = ["instance_type", "nodes", "nproc_per_node", "gpu"];
const RENTED: [&str; 13] = [
    "spot",
    "job",
    "zone",
    "gbit",
    "price",
    "on_demand_price",
    "wheel",
    "include",
    "without",
    "secret",
    "max_node_hours",
    "max_stall_minutes",
    "email",
];
const REQUIRED: [&str; 5] = ["spot", "job", "zone", "instance_type", "wheel"];

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Launcher {
    Aws,
    Skypilot,
}

// clap would take a doc comment here for the description of the command.
#[derive(Default, Args)]
#[command(next_help_heading = "Spot fleet")]
#[group(skip)]
#[command(group(ArgGroup::new("machines").multiple(true).args(MACHINES).requires("sized")))]
#[command(group(ArgGroup::new("rented").multiple(true).args(RENTED).requires_all(REQUIRED)))]
pub(in crate::command) struct SpotArgs {
    /// Write the files that run --job on spot machines, instead of a starter.
    #[arg(long, value_name = "LAUNCHER", conflicts_with = "starter")]
    pub(super) spot: Option<Launcher>,
    /// The job file or script. Give settings and a script's arguments as to `elastic run`.
    #[arg(long, value_name = "FILE")]
    job: Option<String>,
    /// The zone of all nodes, in the bucket's region.
    #[arg(long, value_parser = cloud_name)]
    zone: Option<String>,
    /// The machine type, such as p4de.24xlarge. It gives the GPUs, host memory and bandwidth.
    #[arg(long, value_name = "TYPE", value_parser = cloud_name)]
    instance_type: Option<String>,
    /// The fleet's size (elastic.min_nodes and elastic.max_nodes).
    #[arg(long, value_name = "MIN:MAX", value_parser = crate::cli::nodes, alias = "nnodes")]
    nodes: Option<(u32, u32)>,
    /// The GPUs to use on each node (elastic.nproc_per_node). By default all.
    #[arg(long, value_name = "K", value_parser = value_parser!(u32).range(1..=1024))]
    #[arg(aliases = ["nproc_per_node", "gpus-per-node"])]
    nproc_per_node: Option<u32>,
    /// The GPU, without a machine type that elastic knows, as in `elastic plan`.
    #[arg(long, value_name = "NAME", value_parser = GpuModel::named)]
    gpu: Option<GpuModel>,
    /// A node's baseline bandwidth in Gbit/s, for the plan. By default 25 for an unknown type.
    #[arg(long, value_name = "RATE", value_parser = crate::cli::quantity)]
    gbit: Option<f64>,
    /// A node's spot price for an hour, for the plan.
    #[arg(long, value_name = "DOLLARS", value_parser = crate::cli::quantity)]
    price: Option<f64>,
    /// Its price on demand, to compare the cost with.
    #[arg(long, value_name = "DOLLARS", value_parser = crate::cli::quantity, requires = "price")]
    on_demand_price: Option<f64>,
    /// The wheel from `make wheel`. Nodes install it, and requirements.txt if there is one.
    #[arg(long, value_name = "FILE")]
    wheel: Option<PathBuf>,
    /// Another file or folder that nodes need, or a bucket URL that they may read. Repeatable.
    #[arg(long, value_name = "PATH")]
    include: Vec<String>,
    /// A path or package that the script names, but that nodes can do without. Repeatable.
    #[arg(long, value_name = "NAME")]
    without: Vec<String>,
    /// An environment variable to pass to the nodes, such as HF_TOKEN. Repeatable.
    #[arg(long, value_name = "NAME", value_parser = variable_name)]
    secret: Vec<String>,
    /// Save the job and end the fleet after this many node hours. By default, about three times the
    /// estimate (aws only).
    #[arg(long, value_name = "HOURS", value_parser = crate::cli::quantity)]
    max_node_hours: Option<f64>,
    /// End the fleet if nodes run this long without a new step. By default 120 (aws only).
    #[arg(long, value_name = "MINUTES", value_parser = value_parser!(u32).range(1..))]
    max_stall_minutes: Option<u32>,
    /// Where to send alarms (aws only).
    #[arg(long, value_name = "ADDRESS", value_parser = email_address)]
    email: Option<String>,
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
    settings::split_arguments(arguments)
}

impl SpotArgs {
    /// All that the command line says about keys, as `--section.key`.
    fn keys(&self) -> Vec<String> {
        let Self { nodes, nproc_per_node, .. } = *self;
        let overrides = self.overrides.clone();
        crate::cli::RunArgs { nodes, nproc_per_node, overrides, ..Default::default() }.keys()
    }

    fn machine(&self) -> Option<InstanceType> {
        self.instance_type.as_deref().and_then(InstanceType::named)
    }

    fn known_gpu(&self) -> Option<GpuModel> {
        self.machine().map(|machine| machine.gpu).or(self.gpu)
    }

    pub(super) fn names_machines(&self) -> bool {
        self.known_gpu().is_some() || self.nodes.is_some() || self.nproc_per_node.is_some()
    }

    /// The flags that name these machines to `elastic plan`, or else an example.
    pub(super) fn plan_flags(&self) -> String {
        if !self.names_machines() {
            return "--instance-type g6e.xlarge --nodes 1:2".into();
        }
        let flags = [
            self.instance_type.as_ref().map(|name| format!("--instance-type {name}")),
            self.gpu.map(|gpu| format!("--gpu {}", gpu.name)),
            self.nodes.map(|(min, max)| format!("--nodes {min}:{max}")),
            self.nproc_per_node.map(|gpus| format!("--gpus-per-node {gpus}")),
        ];
        Vec::from_iter(flags.into_iter().flatten()).join(" ")
    }

    /// Refuses an impossible number of nodes, and machines whose GPU is not known.
    pub(super) fn check_machines(&self) -> Result<()> {
        self.hardware().0.check()?;
        if let Some((min, max)) = self.nodes {
            plan::smallest_size(&format!("{min}:{max}")).map_err(|why| anyhow!("--nodes {why}"))?;
        }
        ensure!(
            !self.names_machines() || self.known_gpu().or_else(machine::planned_gpu).is_some(),
            "this machine has no GPU: name one with --gpu or --instance-type"
        );
        Ok(())
    }

    /// The starter's job with a batch for the GPUs that the flags name, or else for this machine's.
    /// `None` if there are none.
    pub(super) fn sized_starter(&self, model: &str, data: &str) -> Option<settings::Config> {
        self.known_gpu().or_else(machine::planned_gpu)?;
        let (cluster, _) = self.hardware();
        let nodes = self.nodes.unwrap_or((1, 1)).into();
        let sized = plan::starter([model, data], nodes, self.nproc_per_node, cluster);
        let warn = |error| {
            let why = common::error::describe(error);
            eprintln!("elastic: warning: the batch is not sized for the GPUs: {why}");
        };
        sized.map_err(warn).ok()
    }

    fn hardware(&self) -> (ClusterArgs, PriceArgs) {
        let Self { gpu, gbit, price, on_demand_price, .. } = *self;
        let instance_type = self.instance_type.clone();
        (
            ClusterArgs { instance_type, gpu, gbit, ..Default::default() },
            PriceArgs { price, on_demand_price, ..Default::default() },
        )
    }
}

pub(super) fn run(folder: &Path, args: &SpotArgs) -> Result<Exit, ExitError> {
    check_limits(args)?;
    let mut job = Job::load(args)?;
    // A mistake in the flags must not wait for the plan, which may download and tokenize.
    render::files(args, &job)?;
    let mut warnings = Vec::from_iter(args.hardware().0.check()?);
    let (planned, sizes) = estimate(args, &job)?;
    job.follow_plan(&planned.config, args.machine());
    job.add_images(&planned.config).map_err(ExitError::usage)?;
    warnings.extend(planned.data.warnings.clone());
    warnings.extend(job.choose_kernels(&planned, args));
    let needs = checks::needs(&job).unwrap_or_default();
    warnings.extend(job.choose_pins(&planned, args, &needs.imports, folder));
    let failures = checks::failures(args, &job, needs, &planned, &sizes);
    if !failures.is_empty() {
        print(&sizes.text());
        let failures = failures.join("\n  - ");
        return Err(
            anyhow!("this fleet would fail, so nothing was written:\n  - {failures}").into()
        );
    }
    warnings.extend(checks::warnings(args, &job, &planned.config, &sizes));
    job.max_node_hours =
        args.max_node_hours.unwrap_or_else(|| cap::node_hours(&job, &planned, &sizes));
    let script = |name| quoted(&folder.join(name).to_string_lossy());
    let limits = limits(args, job.max_node_hours, &script("up.sh"));
    let names = super::write(folder, &render::files(args, &job)?)?;
    print(&format!(
        "{}\nwrote {names} to {}\nnodes get the wheel and: {}\n{limits}\n",
        sizes.text(),
        folder.display(),
        shell_words(job.files.iter().chain(&job.outside)),
    ));
    if !warnings.is_empty() {
        eprintln!("elastic: warning: before you rent machines:\n  - {}", warnings.join("\n  - "));
    }
    print(&format!(
        "to rent the machines and train:\n  bash {}\n\
         to remove the fleet, but not the bucket:\n  bash {}\n\
         to get the result, on any machine:\n  {}\n",
        script("up.sh"),
        script("down.sh"),
        result_command(args, &job, planned.config.precision())?,
    ));
    Ok(Exit::Finished)
}

/// Plans each size of the fleet. Fails if the job could start on none.
fn estimate(args: &SpotArgs, job: &Job) -> Result<(Input, Sizes)> {
    let keys = &job.config.elastic;
    let plan = |workers| {
        let nodes = [keys.min_nodes, keys.max_nodes];
        let (planned, sizes) = plan::fleet(job.on_this_machine(), nodes, workers, args.hardware())?;
        ensure!(
            sizes.may_start(),
            "the job fits no size of this fleet:\n{}{}",
            sizes.text().trim_end(),
            job.torchtitan_advice().unwrap_or_default()
        );
        Ok((planned, sizes))
    };
    if keys.device == Device::Cpu || args.machine().is_none_or(|it| it.gpus <= keys.nproc_per_node)
    {
        return plan(Some(keys.nproc_per_node));
    }
    // NCCL's buffers or a pipeline's batch may rule out all GPUs, but not the job's own number.
    plan(None).or_else(|error| match job.config.is_script() {
        true => Err(error),
        false => plan(Some(keys.nproc_per_node)).map_err(|_| error),
    })
}

fn result_command(args: &SpotArgs, job: &Job, precision: ComputePrecision) -> Result<String> {
    let checkpoints = job.config.checkpoint.folder.trim_end_matches('/');
    let is_aws = job.cloud == "aws";
    if job.config.is_script() || job.config.is_foreign() {
        let sync = if is_aws { "aws s3 sync" } else { "gcloud storage rsync --recursive" };
        let from = if job.config.is_script() {
            format!("{checkpoints}-fleet/output")
        } else {
            checkpoints.into()
        };
        return Ok(format!("{sync} {} output", quoted(&from)));
    }
    let region = render::region_of(args.zone.as_deref().unwrap_or_default(), job.cloud)?;
    let region = if is_aws { format!("AWS_REGION={region} ") } else { String::new() };
    let dtype =
        if precision == ComputePrecision::Bfloat16 { " --export-dtype bfloat16" } else { "" };
    Ok(format!("{region}elastic ckpt to-hf {} hf-model{dtype}", quoted(checkpoints)))
}

fn check_limits(args: &SpotArgs) -> Result<()> {
    let has_limit =
        args.max_node_hours.is_some() || args.max_stall_minutes.is_some() || args.email.is_some();
    ensure!(
        args.spot == Some(Launcher::Aws) || !has_limit,
        "--max-node-hours, --max-stall-minutes and --email need --spot aws"
    );
    Ok(())
}

/// Says what bounds the fleet's cost. `up` is the path of `up.sh`.
fn limits(args: &SpotArgs, node_hours: f64, up: &str) -> String {
    if args.spot == Some(Launcher::Skypilot) {
        return "SkyPilot has no spending limit and no alarm, and also rents idle nodes".into();
    }
    let minutes = args.max_stall_minutes.unwrap_or(STALL_MINUTES);
    let alarms = args.email.as_deref().unwrap_or("nobody without --email");
    format!(
        "the fleet ends with the job, after {minutes} minutes without a step, or after \
         {node_hours} node hours\n\
         at that cap it saves the job; to raise it and go on: bash {up} MaxNodeHours=HOURS\n\
         alarms go to {alarms}"
    )
}

fn shell_words<'a>(words: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(words.into_iter().map(|word| quoted(word))).join(" ")
}

fn email_address(text: &str) -> Result<String> {
    text.contains('@').then(|| text.into()).context("expected an address, as in me@example.com")
}

fn variable_name(text: &str) -> Result<String> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_uppercase())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    is_valid.then(|| text.into()).context("expected only the variable's name, as in HF_TOKEN")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_starter_needs_a_possible_number_of_nodes() {
        let gpu = GpuModel::named("H100").ok();
        let check =
            |nodes| SpotArgs { nodes: Some(nodes), gpu, ..SpotArgs::default() }.check_machines();
        assert_eq!([(0, 0), (4, 2), (1, 4)].map(|it| check(it).is_ok()), [false, false, true]);
    }
}
