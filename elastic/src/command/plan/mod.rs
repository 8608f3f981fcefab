//! `elastic plan`: whether a job fits, how long it takes and what it costs, before anything runs.

mod cluster;
mod cost;
mod notice;
mod report;
mod script;
mod sizes;
mod summary;
#[cfg(test)]
mod tests;

use anyhow::{Result, anyhow, bail};
use clap::{ArgMatches, Args, FromArgMatches, parser::ValueSource};
use common::error::describe;
use config::{Context, Origin, Resolved, schema::Device};

use self::{
    cluster::{ClusterArgs, Planned},
    cost::PriceArgs,
};
use super::{preflight, print};
use crate::{
    cli::{PlanArgs, quantity},
    exit::Exit,
};

/// More than any cluster, and few enough to draw.
const MAX_RANKS: u32 = 1 << 20;

const NODES_HELP: &str = "Number of nodes, or a range to compare in a table. Without it, the job's \
                          elastic.min_nodes counts";

// Separate from the public `PlanArgs`, which cannot gain fields. clap would take a doc comment here
// for the description of the command.
#[derive(Default, Args)]
pub(super) struct FormatArgs {
    /// Print the main figures as JSON, in bytes and seconds.
    #[arg(long, conflicts_with = "svg")]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    prices: PriceArgs,
    /// The end of `--nodes MIN:MAX`. `PlanArgs::nodes` has its start.
    #[arg(skip)]
    max_nodes: Option<u32>,
    /// Whether `--nodes` and `--gpus-per-node` were left out.
    #[arg(skip)]
    omitted: [bool; 2],
}

impl FormatArgs {
    pub(super) fn add_to(cli: clap::Command) -> clap::Command {
        cli.mut_subcommands(|command| match command.get_name() {
            "plan" => Self::augment_args(command).mut_args(|arg| match arg.get_id().as_str() {
                "nodes" => arg
                    .value_name("N|MIN:MAX")
                    .help(NODES_HELP)
                    .allow_negative_numbers(true)
                    .value_parser(|text: &str| sizes::parse(text).map(|(min, _)| min)),
                _ => arg,
            }),
            _ => command,
        })
    }

    pub(super) fn of(matches: &ArgMatches) -> Self {
        let Some(plan) = matches.subcommand_matches("plan") else { return Self::default() };
        let omitted = ["nodes", "gpus_per_node"]
            .map(|id| plan.value_source(id) == Some(ValueSource::DefaultValue));
        let nodes = plan.get_raw("nodes").and_then(|mut values| values.next()?.to_str());
        let max_nodes = nodes.and_then(|text| text.split_once(':')?.1.parse().ok());
        Self { omitted, max_nodes, ..Self::from_arg_matches(plan).unwrap_or_default() }
    }

    /// Checks the rules that clap cannot express.
    fn check(&self, args: &PlanArgs) -> Result<()> {
        let is_range = self.max_nodes.is_some();
        if is_range && args.svg {
            bail!("--svg draws one size: pass --nodes N instead of a range");
        }
        let Some(seconds) = args.step_seconds else { return Ok(()) };
        if self.json && !is_range {
            bail!("--json cannot be used with --step-seconds unless --nodes is MIN:MAX");
        }
        if is_range || self.prices.price.is_some() {
            quantity(&seconds.to_string())
                .map_err(|error| anyhow!("--step-seconds {seconds} {error}"))?;
        }
        Ok(())
    }
}

pub(super) fn plan(args: &PlanArgs, format: &FormatArgs) -> Result<Exit> {
    print(&text(args, format)?);
    Ok(Exit::Finished)
}

/// What `elastic plan` prints for these arguments.
pub(super) fn for_arguments(arguments: &[String]) -> Result<String> {
    let line = [&["elastic".to_owned(), "plan".to_owned()], arguments].concat();
    let (rest, overrides) = config::split_arguments(config::fold_arguments(line));
    let matches = super::command_line().try_get_matches_from(rest)?;
    let plan = matches.subcommand_matches("plan").unwrap_or(&matches);
    let args = PlanArgs::from_arg_matches(plan)?;
    text(&PlanArgs { overrides, ..args }, &FormatArgs::of(&matches))
}

fn text(args: &PlanArgs, format: &FormatArgs) -> Result<String> {
    format.check(args)?;
    let mut args = args.clone();
    let (mut resolved, size_origin) = load(&mut args, format.omitted)?;
    resolved.config.elastic.nproc_per_node = args.gpus_per_node;
    if let Some(gpu) = format.cluster.gpu {
        if resolved.config.elastic.device == Device::Cpu {
            eprintln!("elastic: note: --gpu {} replaces elastic.device = \"cpu\"", gpu.name);
        }
        resolved.config.elastic.device = Device::Cuda;
    }
    resolved.notes.extend(resolved.config.resolve_device());
    resolved.notes.iter().for_each(|note| eprintln!("elastic: note: {note}"));
    let largest = format.max_nodes.unwrap_or(args.nodes);
    let ranks = largest.checked_mul(args.gpus_per_node).filter(|ranks| *ranks <= MAX_RANKS);
    let Some(ranks) = ranks else {
        let devices = args.gpus_per_node;
        bail!("{largest} nodes of {devices} devices exceed the limit of {MAX_RANKS} ranks");
    };
    match resolved.config.check_pipelines(args.nodes) {
        // Only warn: a torchtitan file's batch depends on the cluster, which is yet to be chosen.
        Err(error) if !resolved.origins.contains_key("training.global_batch_size") => {
            eprintln!("elastic: warning: `elastic run` would refuse this job: {}", describe(error));
        }
        checked => checked?,
    }
    let (config, lengths) = preflight::dry_run(&resolved, /* standalone */ None)?;
    let precision = config.precision_note(ranks, format.cluster.gpu);
    let gpu = config.gpu_note(format.cluster.gpu);
    for note in [config.schedule_note(), precision, gpu].into_iter().flatten() {
        eprintln!("elastic: note: {note}");
    }
    let max_nodes = config.elastic.max_nodes;
    if max_nodes < largest {
        eprintln!("elastic: note: nodes beyond elastic.max_nodes = {max_nodes} stand by");
    }
    if format.max_nodes.is_some() {
        return sizes::text(&args, largest, format, &config, lengths.as_ref());
    }
    let largest_mesh = preflight::mesh(&config, args.nodes.min(max_nodes) * args.gpus_per_node)?;
    let planned =
        format.cluster.plan(&args, &config, largest_mesh, lengths, /* prints_notes */ true)?;
    if config.is_script() && args.svg {
        bail!("--svg needs a built-in model, not a script");
    }
    let (run, mesh) = (&planned.costs.model.run, planned.layout.mesh);
    let has_spare_node = mesh.ranks() + args.gpus_per_node <= largest_mesh.ranks();
    let warning = config.node_loss_warning(args.nodes, ranks, run.micro_batches);
    if let Some(warning) = warning
        && !has_spare_node
        && !config.is_script()
    {
        eprintln!("elastic: warning: {warning}");
    }
    let verdict = summary::Verdict::of(&config, &planned);
    if let Some(warning) = &verdict.warning {
        eprintln!("elastic: warning: {warning}");
    }
    if args.svg {
        let chunks = if mesh.stages == 1 { 1 } else { run.chunks };
        return Ok(run.schedule.timeline(mesh.stages, chunks, run.turns(mesh)).svg());
    }
    let step_seconds = args.step_seconds.or(planned.step().map(|step| step.total()));
    let cost = match verdict.fits {
        Some(false) => None,
        _ => format.prices.cost(&args, &planned, summary::steps(&config), step_seconds),
    };
    if format.json {
        let mut figures = match config.is_script() {
            true => script::figures(&config, &planned, &verdict)?,
            false => report::figures(&args, &config, &planned, &verdict),
        };
        if format.prices.price.is_some() {
            figures["cost"] = serde_json::json!(cost);
        }
        return Ok(format!("{figures:#}\n"));
    }
    let details = match config.is_script() {
        true => script::text(&args, &config, &planned)?,
        false => report::text(&args, &config, &planned),
    };
    let cost = cost.map(|cost| format.prices.describe(cost));
    Ok(summary::text(&args, &config, (&planned, &size_origin), &verdict, cost) + &details)
}

/// Loads the job, and fills omitted size flags from its keys. Also returns a note that names them.
fn load(args: &mut PlanArgs, omitted: [bool; 2]) -> Result<(Resolved, String)> {
    let load = |args: &PlanArgs| {
        let context = Context {
            ranks: args.nodes.checked_mul(args.gpus_per_node),
            is_dry_run: true,
            ..Context::default()
        };
        Resolved::load_for(args.config.as_deref(), &args.overrides, context)
    };
    let (resolved, mut taken) = (load(args)?, Vec::new());
    let keys = &resolved.config.elastic;
    let sizes = [
        ("elastic.min_nodes", keys.min_nodes, &mut args.nodes),
        ("elastic.nproc_per_node", keys.nproc_per_node, &mut args.gpus_per_node),
    ];
    for ((key, value, flag), is_default) in sizes.into_iter().zip(omitted) {
        let is_set = resolved.origins.get(key).is_some_and(|origin| *origin != Origin::Default);
        if is_default && is_set && *flag != value {
            *flag = value;
            taken.push(key);
        }
    }
    if taken.is_empty() {
        return Ok((resolved, String::new()));
    }
    // Reload: an imported batch may depend on the ranks. A script's does not, and loading runs it.
    let resolved = if resolved.config.is_script() { resolved } else { load(args)? };
    Ok((resolved, format!(" (from {})", taken.join(" and "))))
}

/// Lines of a name and a value.
#[derive(Default)]
struct Table(String);

impl Table {
    fn row(&mut self, name: &str, value: impl std::fmt::Display) {
        self.0 += &format!("{name:<28}{value}\n");
    }

    /// The sum of the parts, and then each one.
    fn breakdown(&mut self, title: &str, parts: &[(&str, f64)]) {
        self.row(title, size(parts.iter().map(|(_, part)| part).sum()));
        parts.iter().for_each(|(name, bytes)| self.part(name, *bytes));
    }

    /// An indented row, unless it would be zero.
    fn part(&mut self, name: &str, bytes: f64) {
        if bytes >= 1.0 {
            self.row(&format!("  {name}"), size(bytes));
        }
    }

    fn mesh(&mut self, args: &PlanArgs, planned: &Planned) {
        let (mesh, ranks) = (planned.layout.mesh, args.nodes * args.gpus_per_node);
        let standby = ranks - mesh.ranks();
        self.row("mesh", format!("{mesh} = {} ranks, {standby} stand by", mesh.ranks()));
        planned.reason.iter().for_each(|reason| self.row("  auto", reason));
    }
}

fn size(bytes: f64) -> String {
    super::bytes(bytes as u64)
}
