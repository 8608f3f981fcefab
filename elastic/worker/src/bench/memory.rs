//! `elastic bench memory`: the most memory that is a rank's alone, beside what `elastic
//! plan` says.

use clap::Args;
use serde::Serialize;
use startup::cost;

use super::{Failure, Job, group::Group, keys::ENGINE};

/// Arguments of `elastic bench memory`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    job: Job,
    /// Numbers of ranks.
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [1, 2, 4])]
    ranks: Vec<u32>,
}

#[derive(Debug, Serialize)]
struct Row {
    ranks: u32,
    /// Weights and moments of the whole model.
    state_bytes: f64,
    /// Of the rank that has most.
    measured_bytes: f64,
    planned_bytes: f64,
}

/// What a rank needs once, it has after as many.
const STEPS: u64 = 2;

pub(super) fn run(arguments: &Arguments, overrides: &[String]) -> Result<(), Failure> {
    let Arguments { job, ranks } = arguments;
    let config = job.load(overrides, &["--parallelism.sharding=FULL_SHARD"], &[ENGINE])?;
    println!("ranks  state MB  of a rank MB  planned MB  difference");
    let mut rows = Vec::new();
    for &ranks in ranks {
        let mesh = config.parallel().fit(config.sharding(), ranks, config.micro_batches());
        let mesh = mesh.ok_or_else(|| format!("no mesh of {ranks} ranks"))?;
        let (state_bytes, planned_bytes) = cost::planned_bytes(&config, mesh)?;
        let (_, seen) =
            Group::ours("elastic", &config, ranks as usize, &["--watch"])?.steps(STEPS)?;
        let row = Row {
            ranks,
            state_bytes,
            measured_bytes: seen.iter().map(|seen| seen.memory).max().unwrap_or(0) as f64,
            planned_bytes,
        };
        let [state, measured, planned] =
            [row.state_bytes, row.measured_bytes, row.planned_bytes].map(|bytes| bytes / 1e6);
        let difference = 100.0 * (measured / planned - 1.0);
        println!(
            "{ranks:>5}  {state:>8.0}  {measured:>12.0}  {planned:>10.0}  {difference:>+8.1} %"
        );
        rows.push(row);
    }
    job.write(&rows)
}
