//! `elastic plan`: whether a job fits, how long it takes and what it costs, before anything runs.

mod cluster;
mod notice;
mod report;
mod script;
mod summary;
#[cfg(test)]
mod tests;

use clap::{ArgMatches, Args, FromArgMatches, parser::ValueSource};
use config::{Context, Origin, Resolved, schema::Device};

use self::cluster::{ClusterArgs, Planned};
use super::{fail, preflight, print};
use crate::{cli::PlanArgs, exit::Exit};

/// More than any cluster, and few enough to draw.
const MOST: u32 = 1 << 20;

// Not a part of `PlanArgs`, which programs build by literal. clap would take a doc comment here for
// the description of the command.
#[derive(Default, Args)]
pub(super) struct FormatArgs {
    /// Print the main figures as JSON, in bytes and seconds.
    #[arg(long, conflicts_with_all = ["svg", "step_seconds"])]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Whether `--nodes` and `--gpus-per-node` were left out.
    #[arg(skip)]
    defaults: [bool; 2],
}

impl FormatArgs {
    pub(super) fn add_to(cli: clap::Command) -> clap::Command {
        cli.mut_subcommands(|command| match command.get_name() {
            "plan" => Self::augment_args(command),
            _ => command,
        })
    }

    pub(super) fn of(matches: &ArgMatches) -> Self {
        let Some(plan) = matches.subcommand_matches("plan") else { return Self::default() };
        let defaults = ["nodes", "gpus_per_node"]
            .map(|id| plan.value_source(id) == Some(ValueSource::DefaultValue));
        Self { defaults, ..Self::from_arg_matches(plan).unwrap_or_default() }
    }
}

/// Runs the command.
pub(super) fn plan(args: &PlanArgs, format: &FormatArgs) -> Exit {
    match text(args, format) {
        Ok(text) => {
            print(&text);
            Exit::Finished
        }
        Err(why) => fail(Exit::Usage, &why),
    }
}

fn text(args: &PlanArgs, format: &FormatArgs) -> Result<String, String> {
    let mut args = args.clone();
    let (mut resolved, size_origin) = load(&mut args, format.defaults)?;
    resolved.config.elastic.nproc_per_node = args.gpus_per_node;
    if let Some(gpu) = format.cluster.gpu {
        if resolved.config.elastic.device == Device::Cpu {
            eprintln!("elastic: note: --gpu {} replaces elastic.device = \"cpu\"", gpu.name);
        }
        resolved.config.elastic.device = Device::Cuda;
    }
    resolved.notes.extend(resolved.config.resolve_device());
    resolved.notes.iter().for_each(|note| eprintln!("elastic: note: {note}"));
    let ranks = args.nodes.checked_mul(args.gpus_per_node).filter(|ranks| *ranks <= MOST);
    let Some(ranks) = ranks else {
        return Err(format!(
            "{} nodes of {} devices exceed the limit of {MOST} ranks",
            args.nodes, args.gpus_per_node
        ));
    };
    match resolved.config.check_pipelines(args.nodes) {
        // The batch of a torchtitan file follows from the cluster, so the plan may be the way to it.
        Err(why) if !resolved.origins.contains_key("training.global_batch_size") => {
            eprintln!("elastic: warning: `elastic run` would refuse this job: {why}");
        }
        checked => checked?,
    }
    let (config, lengths) = preflight::dry_run(&resolved, None)?;
    let precision = config.precision_note(ranks, format.cluster.gpu);
    let gpu = config.gpu_note(format.cluster.gpu);
    for note in [config.schedule_note(), precision, gpu].into_iter().flatten() {
        eprintln!("elastic: note: {note}");
    }
    let most = config.elastic.max_nodes;
    if most < args.nodes {
        eprintln!("elastic: note: nodes beyond elastic.max_nodes = {most} stand by");
    }
    let whole = preflight::mesh(&config, args.nodes.min(most) * args.gpus_per_node)?;
    let planned = format.cluster.plan(&args, &config, whole, lengths)?;
    if config.is_script() {
        return script::text(&args, &config, (&planned, &size_origin), format.json);
    }
    let (run, mesh) = (&planned.costs.model.run, planned.layout.mesh);
    let has_spare = mesh.ranks() + args.gpus_per_node <= whole.ranks();
    let warning = config.node_loss_warning(args.nodes, ranks, run.micro_batches);
    if let Some(warning) = warning.filter(|_| !has_spare) {
        eprintln!("elastic: warning: {warning}");
    }
    let verdict = summary::Verdict::of(&config, &planned);
    if args.svg {
        let chunks = if mesh.stages == 1 { 1 } else { run.chunks };
        return Ok(run.schedule.timeline(mesh.stages, chunks, run.turns(mesh)).svg());
    }
    if format.json {
        return Ok(format!("{:#}\n", report::figures(&args, &config, &planned, &verdict)));
    }
    let summary = summary::text(&args, &config, (&planned, &size_origin), &verdict);
    Ok(summary + &report::text(&args, &config, &planned))
}

/// Loads the job. Where a flag has its default, `args` gets the job's own size, and the text says so.
fn load(args: &mut PlanArgs, defaults: [bool; 2]) -> Result<(Resolved, String), String> {
    let load = |args: &PlanArgs| {
        let context =
            Context { ranks: args.nodes.checked_mul(args.gpus_per_node), ..Context::default() };
        Resolved::load_for(args.config.as_deref(), &args.overrides, context)
            .map_err(|error| error.to_string())
    };
    let (resolved, mut taken) = (load(args)?, Vec::new());
    let keys = &resolved.config.elastic;
    let sizes = [
        ("elastic.min_nodes", keys.min_nodes, &mut args.nodes),
        ("elastic.nproc_per_node", keys.nproc_per_node, &mut args.gpus_per_node),
    ];
    for ((key, value, flag), is_default) in sizes.into_iter().zip(defaults) {
        let is_set = resolved.origins.get(key).is_some_and(|origin| *origin != Origin::Default);
        if is_default && is_set && *flag != value {
            *flag = value;
            taken.push(key);
        }
    }
    if taken.is_empty() {
        return Ok((resolved, String::new()));
    }
    // An imported batch may depend on the ranks. A script's does not, and it would run again.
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
        self.row(
            "mesh",
            format!("{mesh} = {} ranks, {} stand by", mesh.ranks(), ranks - mesh.ranks()),
        );
        planned.reason.iter().for_each(|reason| self.row("  auto", reason));
    }
}

fn size(bytes: f64) -> String {
    super::bytes(bytes as u64)
}
