//! `elastic plan`: whether a job fits, how long it takes and what it costs, before anything runs.

mod batch;
mod cluster;
mod cost;
mod input;
mod instance_type;
mod next;
mod notice;
mod report;
mod script;
mod sizes;
mod summary;
#[cfg(test)]
mod tests;
mod totals;

use anyhow::{Result, anyhow, bail};
use clap::Args;

pub(super) use self::{
    cluster::ClusterArgs, cost::PriceArgs, input::Input, instance_type::InstanceType, sizes::Sizes,
};
use common::exit::Exit;

use self::{cluster::Planned, totals::Totals};
use super::{preflight, print, run::start::validation};
use crate::cli::{PlanArgs, quantity};

#[derive(Args)]
pub(super) struct Plan {
    #[command(flatten)]
    args: PlanArgs,
    #[command(flatten)]
    options: Options,
}

/// The start of `--nodes N|MIN:MAX`.
pub(crate) fn smallest_size(text: &str) -> Result<u32, String> {
    sizes::parse(text).map(|(min, _)| min).map_err(|error| error.to_string())
}

// What is the same for each size of a range. clap would take a doc comment here for the description
// of the command.
#[derive(Default, Args)]
struct Options {
    /// Print the main figures as JSON, in bytes and seconds.
    #[arg(long, conflicts_with = "svg")]
    json: bool,
    /// The data, as for `elastic finetune` (training.dataset_path).
    #[arg(long, value_name = "PATH")]
    data: Option<String>,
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

impl Plan {
    /// Adds what clap does not parse. `nodes` is that flag's text, if it was given.
    pub(super) fn complete(&mut self, keys: Vec<String>, nodes: Option<&str>, has_gpus: bool) {
        self.args.overrides = keys;
        self.options.omitted = [nodes.is_none(), !has_gpus];
        self.options.max_nodes = nodes.and_then(|text| text.split_once(':')?.1.parse().ok());
    }
}

impl Options {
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

pub(super) fn plan(plan: Plan) -> Result<Exit> {
    print(&text(plan)?);
    Ok(Exit::Finished)
}

/// Plans each size of a fleet. Without `workers`, the job or the machine type gives their number.
pub(super) fn fleet(
    (file, overrides): (&str, Vec<String>),
    [nodes, max]: [u32; 2],
    workers: Option<u32>,
    (cluster, prices): (ClusterArgs, PriceArgs),
) -> Result<(Input, Sizes)> {
    sizes::parse(&format!("{nodes}:{max}")).map_err(|error| anyhow!("the fleet's size {error}"))?;
    let args = arguments((file, overrides), nodes, workers);
    let omitted = [false, workers.is_none()];
    let options = Options { cluster, prices, max_nodes: Some(max), omitted, ..Options::default() };
    let input = Input::load(args, &options)?;
    let sizes = sizes::plan(&input, max, &options)?;
    Ok((input, sizes))
}

/// The starter's job for a model and its data, with a batch for these nodes. Without a GPU in
/// `cluster`, they are like this machine.
pub(super) fn starter(
    [model, data]: [&str; 2],
    [nodes, max]: [u32; 2],
    workers: Option<u32>,
    cluster: ClusterArgs,
) -> Result<settings::Config> {
    let options = Options {
        cluster,
        data: Some(data.into()),
        max_nodes: Some(max),
        omitted: [false, workers.is_none()],
        ..Options::default()
    };
    let input = Input::load(arguments((model, Vec::new()), nodes, workers), &options)?;
    if input.data.lengths.is_none() {
        bail!("the data was not read. If its examples are short, raise training.local_batch_size");
    }
    if !batch::fits(&input, &options) {
        bail!("the job may not fit them. `elastic plan` says what helps");
    }
    Ok(input.config)
}

fn arguments((file, overrides): (&str, Vec<String>), nodes: u32, workers: Option<u32>) -> PlanArgs {
    PlanArgs {
        config: Some(file.into()),
        nodes,
        gpus_per_node: workers.unwrap_or(1),
        overrides,
        step_seconds: None,
        failures_per_node_hour: 0.0,
        recovery_seconds: None,
        save_seconds: 0.0,
        svg: false,
    }
}

fn text(Plan { args, options }: Plan) -> Result<String> {
    options.check(&args)?;
    options.cluster.check()?.inspect(|warning| eprintln!("elastic: warning: {warning}"));
    if input::model(&args).is_some() {
        eprintln!("elastic: note: planning the job of `elastic init --finetune` for this model");
    }
    let input = Input::load(args, &options)?;
    let warnings = input.data.refusals.iter().chain(&input.data.warnings);
    warnings.for_each(|warning| eprintln!("elastic: warning: {warning}"));
    let Some(max) = options.max_nodes else { return one_size(&input, &options) };
    let sizes = sizes::plan(&input, max, &options)?;
    if options.json {
        return Ok(format!("{:#}\n", serde_json::json!(sizes)));
    }
    let max = sizes.fastest().unwrap_or(max);
    let next = sizes.fewest_nodes().map(|min| next::text(&input, &options, [min, max]));
    Ok(sizes.text() + &next.unwrap_or_default())
}

fn one_size(input: &Input, options: &Options) -> Result<String> {
    let Input { args, config, data, .. } = input;
    let ranks = args.nodes * args.gpus_per_node;
    let max_nodes = config.elastic.max_nodes;
    let largest_mesh = preflight::mesh(config, args.nodes.min(max_nodes) * args.gpus_per_node)?;
    let planned = options.cluster.plan(
        args,
        config,
        largest_mesh,
        data.lengths.clone(),
        /* prints_notes */ true,
    )?;
    if config.is_script() && args.svg {
        bail!("--svg needs a built-in model, not a script");
    }
    let (run, mesh) = (&planned.costs.model.run, planned.layout.mesh);
    let has_spare_node = mesh.ranks() + args.gpus_per_node <= largest_mesh.ranks();
    let warning = startup::cost::node_loss_warning(config, args.nodes, ranks, run.micro_batches);
    if let Some(warning) = warning
        && !has_spare_node
        && !config.is_script()
    {
        eprintln!("elastic: warning: {warning}");
    }
    let verdict = summary::Verdict::of(config, &planned);
    if let Some(warning) = &verdict.warning {
        eprintln!("elastic: warning: {warning}");
    }
    if args.svg {
        let chunks = if mesh.stages == 1 { 1 } else { run.chunks };
        return Ok(run.schedule.timeline(mesh.stages, chunks, run.turns(mesh)).svg());
    }
    let step_seconds = args.step_seconds.or(planned.step().map(|step| step.total()));
    let totals = Totals::of(input, &planned, step_seconds);
    warn_of_waste(config, &totals);
    let cost = match verdict.fits {
        Some(false) => None,
        _ => options.prices.cost(args, &planned, &totals),
    };
    let assumptions = summary::assumptions(input, options, &planned, args.nodes);
    if options.json {
        let mut figures = match config.is_script() {
            true => script::figures(config, &planned, &verdict)?,
            false => report::figures(args, config, &planned, &verdict),
        };
        for (name, value) in serde_json::json!(totals).as_object().into_iter().flatten() {
            figures[name] = value.clone();
        }
        if options.prices.price.is_some() {
            figures["cost"] = serde_json::json!(cost);
        }
        figures["assumptions"] = serde_json::json!(assumptions);
        return Ok(format!("{figures:#}\n"));
    }
    let details = match config.is_script() {
        true => script::text(args, config, &planned)?,
        false => report::text(args, config, &planned),
    };
    let cost = cost.map(|cost| options.prices.describe(cost));
    let next = (verdict.fits != Some(false)).then(|| next::text(input, options, [args.nodes; 2]));
    let summary = summary::text(input, &planned, (&verdict, &totals), cost, &assumptions);
    Ok(summary + &details + &next.unwrap_or_default())
}

fn warn_of_waste(config: &settings::Config, totals: &Totals) {
    let validation = totals.validation.and_then(|it| validation::warning(config, it.share));
    for warning in totals.epochs_warning(config).into_iter().chain(validation) {
        eprintln!("elastic: warning: {warning}");
    }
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
        self.row("mesh", format!("{mesh} = {} ranks, {standby} idle", mesh.ranks()));
        // The reason compares the traffic between nodes.
        if args.nodes > 1 {
            planned.reason.iter().for_each(|reason| self.row("  auto", reason));
        }
    }
}

fn size(bytes: f64) -> String {
    super::bytes(bytes as u64)
}
