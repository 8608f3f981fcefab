//! `elastic bench resilience`: what peer copies and integrity checks cost, and what rebalancing
//! gains when one rank is slow.

use anyhow::Result;
use clap::Args;
use serde::Serialize;

use super::{Failure, Job, group::Group, keys::ENGINE, median, throttle::throttled};

/// Arguments of `elastic bench resilience`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    job: Job,
    /// Timed steps of each variant.
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

#[derive(Debug, Serialize)]
struct Row {
    variant: String,
    step_seconds: f64,
    /// The median, over the rounds, of its step time divided by that of its table's first variant.
    ratio: f64,
}

/// Each rank's share of a CPU. Two CPUs are enough, and a waiting rank's time goes to nobody else.
const QUOTAS: [f64; 4] = [0.4, 0.4, 0.4, 0.2];
/// A slow rank has been detected once both of these have passed.
const DETECTION_SECONDS: f64 = 10.0;
const DETECTION_STEPS: u32 = 5;

pub(super) fn run(arguments: &Arguments, overrides: &[String]) -> Result<(), Failure> {
    let Arguments { job, rounds } = arguments;
    // Starts a variant's processes, with all features off except the one that `key` sets, if any.
    let start =
        |name: &str, ranks, sharding: &str, key: &str, flags: &[&str]| -> Result<Group, Failure> {
            let sharding = format!("--parallelism.sharding={sharding}");
            let off = [
                "--elastic.peer_copies=off",
                "--elastic.stragglers=off",
                "--elastic.sdc_check_interval=0",
            ];
            let keys = off
                .map(|off| if off.split('=').next() == key.split('=').next() { key } else { off });
            let config = job.load(overrides, &[&keys[..], &[&sharding]].concat(), &[ENGINE])?;
            let mut group = Group::ours(name, &config, ranks, &[&["--resilient"], flags].concat())?;
            group.steps(1)?; // This step warms up.
            Ok(group)
        };
    let copies = "--elastic.peer_copies=on";
    let costs = vec![
        start("FULL_SHARD on 2 ranks", 2, "zero3", "", &[])?,
        start("  with peer copies", 2, "zero3", copies, &[])?,
        start("  with a snapshot each step", 2, "zero3", copies, &["--snapshots"])?,
        start("  with a check each step", 2, "zero3", "--elastic.sdc_check_interval=1", &[])?,
    ];
    println!("{:<44}{:>8}{:>8}", "variant", "step s", "ratio");
    let mut rows = compare(costs, *rounds, |group| Ok(group.steps(1)?.0))?;
    for (name, sharding) in [("DDP", "none"), ("FULL_SHARD", "zero3")] {
        let equal = start(&format!("{name}, 1 of 4 ranks at half speed"), 4, sharding, "", &[])?;
        let mut balanced =
            start("  rebalanced", 4, sharding, "--elastic.stragglers=rebalance", &[])?;
        let (mut seconds, mut steps) = (0.0, 0);
        while seconds < DETECTION_SECONDS || steps < DETECTION_STEPS {
            (seconds, steps) = (seconds + throttled_step(&mut balanced)?, steps + 1);
        }
        rows.extend(compare(vec![equal, balanced], *rounds, throttled_step)?);
    }
    job.write(&rows)
}

/// Steps the variants in turn, and prints a row for each. `step` returns the seconds of one step.
fn compare(
    mut groups: Vec<Group>,
    rounds: u32,
    step: fn(&mut Group) -> Result<f64>,
) -> Result<Vec<Row>> {
    let rounds = (0..rounds).map(|_| groups.iter_mut().map(step).collect());
    let rounds: Vec<Vec<f64>> = rounds.collect::<Result<_, _>>()?;
    let row = |(at, group): (usize, &Group)| {
        let step_seconds = median(rounds.iter().map(|times| times[at]).collect());
        let ratio = median(rounds.iter().map(|times| times[at] / times[0]).collect());
        println!("{:<44}{step_seconds:>8.3}{ratio:>8.3}", group.name);
        Row { variant: group.name.clone(), step_seconds, ratio }
    };
    Ok(groups.iter().enumerate().map(row).collect())
}

fn throttled_step(group: &mut Group) -> Result<f64> {
    throttled(&group.processes(), &QUOTAS, || Ok(group.steps(1)?.0))
}
