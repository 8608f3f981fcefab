//! `elastic plan --nodes MIN:MAX`: a row for each number of nodes.

use anyhow::{Result, bail};
use common::error::describe;
use config::Config;
use serde::Serialize;
use serde_json::json;

use super::{
    FormatArgs, Planned,
    cost::{Cost, amount, dollars},
    size,
    summary::{self, Verdict},
};
use crate::{
    cli::{self, PlanArgs},
    command::{counted, preflight, run::lengths::Lengths},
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
    node_hours: Option<f64>,
    gpu_hours: Option<f64>,
    bytes_between_zones_per_step: Option<u64>,
    cost: Option<Cost>,
}

/// Plans the sizes from `args.nodes` to `max`.
pub(super) fn text(
    args: &PlanArgs,
    max: u32,
    format: &FormatArgs,
    config: &Config,
    lengths: Option<&Lengths>,
) -> Result<String> {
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
    let mut rows = Vec::new();
    let mut smallest = None;
    for index in 0..=gaps {
        let nodes = args.nodes + index * span / gaps.max(1);
        let args = PlanArgs { nodes, ..args.clone() };
        let mesh =
            preflight::mesh(config, nodes.min(config.elastic.max_nodes) * args.gpus_per_node);
        let refused = |why| Row { nodes, fits: Some(false), reason: Some(why), ..Row::default() };
        let prints_notes = false;
        let planned = match config.check_pipelines(nodes).and(mesh) {
            Ok(mesh) => format.cluster.plan(&args, config, mesh, lengths.cloned(), prints_notes)?,
            Err(error) => {
                rows.push(refused(describe(error)));
                continue;
            }
        };
        let verdict = Verdict::of(config, &planned);
        if verdict.fits == Some(false) {
            rows.push(refused(verdict.text));
            continue;
        }
        let estimate = planned.step().map(|step| step.total());
        let mesh = planned.layout.mesh;
        let turns = f64::from(planned.costs.model.run.turns(mesh));
        // Without an estimate, time is taken to grow with a rank's micro-batches (turns) per stage.
        let work = estimate.unwrap_or(turns / f64::from(mesh.stages));
        // `--step-seconds` refers to the smallest size that fits, and is scaled for the others.
        let (measured_work, _) =
            smallest.get_or_insert_with(|| (work, assumptions(&args, format, config, &planned)));
        let step_seconds =
            args.step_seconds.map(|measured| measured * work / *measured_work).or(estimate);
        let training_seconds = step_seconds.zip(steps).map(|(step, steps)| step * steps as f64);
        let node_hours = training_seconds.map(|seconds| f64::from(nodes) * seconds / 3600.0);
        let zone_bytes = planned.layout.bytes_between_zones() as u64;
        rows.push(Row {
            nodes,
            fits: verdict.fits,
            reason: verdict.fits.is_none().then_some(verdict.text),
            idle_nodes: Some(nodes - planned.layout.order.len() as u32),
            step_seconds,
            training_seconds,
            node_hours,
            gpu_hours: planned
                .gpu
                .and(node_hours)
                .map(|hours| hours * f64::from(args.gpus_per_node)),
            bytes_between_zones_per_step: (planned.costs.machine.zones > 1).then_some(zone_bytes),
            cost: format.prices.cost(&args, &planned, steps, step_seconds),
        });
    }
    if smallest.is_none() && format.cluster.gpu.is_none() {
        eprintln!("elastic: note: to plan for another machine's GPUs, pass --gpu");
    }
    if format.json {
        return Ok(format!("{:#}\n", json!({"steps": steps, "sizes": rows})));
    }
    Ok(table(&rows) + &smallest.map(|(_, assumptions)| assumptions).unwrap_or_default())
}

/// Leaves out the columns that have no value.
fn table(rows: &[Row]) -> String {
    type Cell = fn(&Row) -> Option<String>;
    let columns: [(&str, Cell); 10] = [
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
fn assumptions(args: &PlanArgs, format: &FormatArgs, config: &Config, planned: &Planned) -> String {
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
        (None, None) => format!("For times, measure a step on {nodes}, and pass --step-seconds.\n"),
    };
    if planned.step().is_some() && planned.assumes_link {
        text += &format!("The network has {}.\n", summary::assumed_link(planned));
    }
    if config.is_script() {
        text += "The memory check leaves out the script's activations.\n";
    } else if config.sft.enable && planned.lengths.is_none() {
        text += "The examples were not read, so each is assumed to fill training.seq_len.\n";
    }
    if summary::steps(config).is_none() {
        text += "The steps are unknown until the data is read. For totals, set training.steps instead of epochs.\n";
    }
    if planned.costs.machine.zones == 1 {
        text += "All nodes are in one zone. Clouds bill the traffic between zones (--zones).\n";
    } else if format.prices.price.is_some() {
        text += &format!("The cost includes {}.\n", format.prices.describe_traffic());
    }
    text
}
