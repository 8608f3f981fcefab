//! `elastic plan --nodes MIN:MAX`: a row for each number of nodes.

use anyhow::{Result, bail};
use common::error::describe;
use serde::Serialize;
use settings::Config;

use super::{
    Input, Options, Planned, Table, Totals,
    cost::{Cost, amount, dollars},
    size,
    summary::{self, Verdict},
};
use crate::{
    cli::{self, PlanArgs},
    command::{counted, preflight},
};

const MAX_NODES: u32 = 1 << 16;
/// A longer range is sampled evenly.
const MAX_ROWS: u32 = 32;

/// Parses `N` or `MIN:MAX`.
pub(super) fn parse(text: &str) -> Result<(u32, u32)> {
    match cli::nodes(text) {
        Ok((min @ 1.., max @ ..=MAX_NODES)) if min <= max => Ok((min, max)),
        _ => bail!("must be N or MIN:MAX, from 1 to {MAX_NODES} and with the smaller number first"),
    }
}

#[derive(Default, Serialize)]
struct Row {
    nodes: u32,
    /// `None` if it is too close to tell.
    fits: Option<bool>,
    reason: Option<String>,
    idle_nodes: Option<u32>,
    step_seconds: Option<f64>,
    training_seconds: Option<f64>,
    /// The part of `training_seconds` that is validation.
    validation_seconds: Option<f64>,
    node_hours: Option<f64>,
    gpu_hours: Option<f64>,
    bytes_between_zones_per_step: Option<u64>,
    cost: Option<Cost>,
    /// See [`Verdict::may_start`].
    #[serde(skip)]
    may_start: bool,
    /// Whether the estimate is sure that the job does not fit.
    #[serde(skip)]
    must_fail: bool,
}

/// The field names are those of `elastic plan --json`.
#[derive(Serialize)]
pub(in crate::command) struct Sizes {
    steps: Option<u64>,
    #[serde(rename = "sizes")]
    rows: Vec<Row>,
    assumptions: Vec<String>,
    /// The lines below the table.
    #[serde(skip)]
    notes: String,
    /// Whether some size lacks GPU memory.
    #[serde(skip)]
    pub(in crate::command) lacks_gpu_memory: bool,
}

impl Sizes {
    pub(in crate::command) fn text(&self) -> String {
        table(&self.rows) + &self.notes
    }

    /// The smallest size that fits, or may fit.
    pub(in crate::command) fn fewest_nodes(&self) -> Option<u32> {
        self.rows.iter().find(|row| row.fits != Some(false)).map(|row| row.nodes)
    }

    /// Whether the job surely does not fit the smallest size.
    pub(in crate::command) fn fails_at_first(&self) -> bool {
        self.rows.first().is_some_and(|row| row.must_fail)
    }

    /// The smallest size with the shortest step.
    pub(in crate::command) fn fastest(&self) -> Option<u32> {
        let steps = self.rows.iter().filter_map(|row| Some((row.step_seconds?, row.nodes)));
        steps.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, nodes)| nodes)
    }

    /// Whether `elastic run` would start the job on some size.
    pub(in crate::command) fn may_start(&self) -> bool {
        self.rows.iter().any(|row| row.may_start)
    }

    /// The node hours of each size that has an estimate.
    pub(in crate::command) fn node_hours(&self) -> impl Iterator<Item = f64> {
        self.rows.iter().filter_map(|row| row.node_hours)
    }
}

/// Plans the sizes from `args.nodes` to `max`.
pub(super) fn plan(input: &Input, max: u32, options: &Options) -> Result<Sizes> {
    let Input { args, config, data, .. } = input;
    let lengths = &data.lengths;
    let span = max - args.nodes;
    let gaps = span.min(MAX_ROWS - 1);
    if gaps < span {
        eprintln!(
            "elastic: note: showing {MAX_ROWS} of {} sizes: narrow --nodes to see the others",
            span + 1
        );
    }
    let min_nodes = config.elastic.min_nodes;
    if args.nodes < min_nodes {
        eprintln!(
            "elastic: note: on fewer nodes than elastic.min_nodes = {min_nodes}, the job waits"
        );
    }
    if gaps > 0 && config.micro_batches().is_none() {
        eprintln!(
            "elastic: warning: the batch grows with the nodes, so the rows train on different \
             amounts of data: set training.global_batch_size to compare them"
        );
    }
    let steps = summary::steps(config);
    // Packing fits the batch and the sequences to the examples, of which not all were read.
    let may_shrink = config.sft.examples_per_step.is_some()
        && lengths.as_ref().is_none_or(|it| it.sampling.is_some());
    let mut rows = Vec::new();
    let mut smallest = None;
    let mut remedy = None;
    let mut all_totals = Vec::new();
    for index in 0..=gaps {
        let nodes = args.nodes + index * span / gaps.max(1);
        let args = PlanArgs { nodes, ..args.clone() };
        let mesh =
            preflight::mesh(config, nodes.min(config.elastic.max_nodes) * args.gpus_per_node);
        let refused = |why| Row {
            nodes,
            fits: Some(false),
            reason: Some(why),
            must_fail: true,
            ..Row::default()
        };
        let prints_notes = false;
        let planned = match startup::cost::check_pipelines(config, nodes).and(mesh) {
            Ok(mesh) => options.cluster.plan(&args, config, mesh, lengths.clone(), prints_notes)?,
            Err(error) => {
                rows.push(refused(describe(error)));
                continue;
            }
        };
        let verdict = Verdict::of(config, &planned);
        if verdict.fits == Some(false) {
            // With dropout, only batches of long examples lack memory.
            let needs_full_batches = verdict.may_start && verdict.warning.is_some();
            remedy = verdict.warning;
            rows.push(Row {
                may_start: verdict.may_start || may_shrink,
                must_fail: !may_shrink && !needs_full_batches,
                ..refused(verdict.text)
            });
            continue;
        }
        let estimate = planned.step().map(|step| step.total());
        let mesh = planned.layout.mesh;
        let turns = f64::from(planned.costs.model.run.turns(mesh));
        // Without an estimate, time is taken to grow with a rank's micro-batches (turns) per stage.
        let work = estimate.unwrap_or(turns / f64::from(mesh.stages));
        // `--step-seconds` refers to the smallest size that fits, and is scaled for the others.
        let (measured_work, ..) = smallest.get_or_insert_with(|| {
            let assumptions = summary::assumptions(input, options, &planned, max);
            (work, notes(&args, options, config, &planned, &assumptions), assumptions)
        });
        let step_seconds =
            args.step_seconds.map(|measured| measured * work / *measured_work).or(estimate);
        let totals = Totals::of(input, &planned, step_seconds);
        let training_seconds = totals.training_seconds;
        let node_hours = training_seconds.map(|seconds| f64::from(nodes) * seconds / 3600.0);
        let zone_bytes = planned.layout.bytes_between_zones() as u64;
        rows.push(Row {
            nodes,
            fits: verdict.fits,
            reason: verdict.fits.is_none().then_some(verdict.text),
            idle_nodes: Some(nodes - planned.layout.order.len() as u32),
            step_seconds,
            training_seconds,
            validation_seconds: totals.validation.and_then(|it| it.seconds),
            node_hours,
            gpu_hours: planned
                .gpu
                .and(node_hours)
                .map(|hours| hours * f64::from(args.gpus_per_node)),
            bytes_between_zones_per_step: (planned.costs.machine.zones > 1).then_some(zone_bytes),
            cost: options.prices.cost(&args, &planned, &totals),
            may_start: true,
            must_fail: false,
        });
        all_totals.push(totals);
    }
    let lacks_gpu_memory = remedy.is_some();
    if smallest.is_none()
        && let Some(remedy) = remedy
    {
        eprintln!("elastic: warning: {remedy}");
    }
    if smallest.is_none() && options.cluster.chosen_gpu().is_none() {
        eprintln!("elastic: note: to plan for another machine's GPUs, pass --gpu");
    }
    let (_, mut notes, assumptions) = smallest.unwrap_or_default();
    let share = |totals: &Totals| totals.validation.map_or(0.0, |it| it.share);
    if let Some(worst) = all_totals.iter().max_by(|a, b| share(a).total_cmp(&share(b))) {
        super::warn_of_waste(config, worst);
        let mut table = Table::default();
        all_totals[0].add_rows(&mut table);
        if worst.validation.is_some() {
            let percent = 100.0 * share(worst);
            table.row("validation", format!("up to {percent:.1}% of these times and costs"));
        }
        notes += &format!("\n{}", table.0);
    }
    Ok(Sizes { steps, rows, assumptions, notes, lacks_gpu_memory })
}

/// Leaves out the columns that have no value.
fn table(rows: &[Row]) -> String {
    type Cell = fn(&Row) -> Option<String>;
    let columns: [(&str, Cell); 11] = [
        ("nodes", |row| Some(row.nodes.to_string())),
        ("idle", |row| Some(row.idle_nodes?.to_string())),
        ("step", |row| Some(format!("{} s", amount(row.step_seconds?)))),
        ("time", |row| row.training_seconds.map(summary::duration)),
        ("node hours", |row| row.node_hours.map(amount)),
        ("GPU hours", |row| row.gpu_hours.map(amount)),
        ("traffic/step", |row| Some(size(row.bytes_between_zones_per_step? as f64))),
        ("rent/hour", |row| Some(dollars(row.cost?.nodes_per_hour))),
        ("traffic cost", |row| {
            row.bytes_between_zones_per_step.and(row.cost?.traffic).map(dollars)
        }),
        ("total cost", |row| row.cost?.total.map(dollars)),
        ("on demand", |row| row.cost?.on_demand_total.map(dollars)),
    ];
    let mut lines = vec![String::new(); rows.len() + 1];
    for (title, cell) in columns {
        let Some(widest) = rows.iter().filter_map(cell).map(|text| text.len()).max() else {
            continue;
        };
        let width = widest.max(title.len());
        let cells = [Some(title.to_owned())].into_iter().chain(rows.iter().map(cell));
        for (line, cell) in lines.iter_mut().zip(cells) {
            line.extend(cell.map(|text| format!("{text:>width$}  ")));
        }
    }
    for (line, row) in lines[1..].iter_mut().zip(rows) {
        let verdict = if row.fits.is_none() { "may not fit" } else { "does not fit" };
        line.extend(row.reason.as_ref().map(|why| format!("{verdict}: {why}")));
    }
    lines.iter().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// The lines below the table. `args` and `planned` are those of the smallest size that fits.
fn notes(
    args: &PlanArgs,
    options: &Options,
    config: &Config,
    planned: &Planned,
    assumptions: &[String],
) -> String {
    let devices = summary::devices(args, planned);
    let mut text =
        format!("\nEstimates for nodes of {devices}, without start-up, failures and storage.\n");
    let nodes = counted(args.nodes as usize, "node");
    text += &match (args.step_seconds, planned.step()) {
        (Some(_), Some(_)) => format!("Times are scaled from --step-seconds on {nodes}.\n"),
        (Some(_), None) => {
            format!("Times are scaled from --step-seconds on {nodes}, and ignore the network.\n")
        }
        (None, Some(_)) => String::new(),
        (None, None) => format!(
            "For times, measure a step on {nodes}, and give `elastic plan` --step-seconds.\n"
        ),
    };
    text.extend(assumptions.iter().map(|assumption| format!("They assume {assumption}.\n")));
    if config.script_sizes().is_ok_and(|sizes| sizes.activations.is_none()) {
        text += "The memory check leaves out the script's activations.\n";
    }
    if summary::steps(config).is_none() {
        text += "The steps are unknown until the data is read. For totals, set training.steps instead of epochs.\n";
    }
    if planned.costs.machine.zones == 1 {
        text += "All nodes are in one zone. Clouds bill the traffic between zones (--zones).\n";
    } else if options.prices.price.is_some() {
        text += &format!("The cost includes {}.\n", options.prices.describe_traffic());
    }
    text
}
