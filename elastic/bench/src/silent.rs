//! `elastic bench recovery --silent`: the time from the silent death of nodes to the next step.
//!
//! A silent death sends no TCP reset, and is simulated by stopping the node's processes. Each
//! sample has a new job, because a node that returned would extend the others' timeouts (GRAY-2).

use std::time::Duration;

use anyhow::{Context, Error, Result};
use chaos::{Group, History};
use clap::{Args, ValueEnum};
use common::{error::describe, print::print, scratch::Scratch};
use serde::Serialize;

use super::{CONFIG, Failure, RecoveryArgs, failed, launch, record::Micros, round::PATIENCE};

/// Allows for the longest wait for lost state, with the default timeouts.
const LONGEST_PAUSE: Duration = Duration::from_secs(720);

#[derive(Clone, Debug, Default, Args)]
pub struct SilentArgs {
    /// Let nodes vanish without a TCP reset instead of killing them, in these cases or in all.
    #[arg(long, value_name = "CASE,…", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
    silent: Option<Vec<Case>>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Case {
    /// A Raft voter that does not lead.
    Follower,
    /// The Raft leader.
    Leader,
    /// A majority of the voters, with the leader: two of four nodes.
    Quorum,
    /// All nodes but one, voters first.
    AllButOne,
}

#[derive(Serialize)]
struct Row {
    kind: String,
    median_ms: u64,
    min_ms: u64,
    max_ms: u64,
    samples_ms: Vec<u64>,
}

impl SilentArgs {
    pub(super) fn cases(&self) -> Option<&[Case]> {
        let cases = self.silent.as_deref()?;
        Some(if cases.is_empty() { Case::value_variants() } else { cases })
    }
}

pub(super) fn measure(args: &RecoveryArgs, cases: &[Case]) -> Result<(), Failure> {
    let rows = cases.iter().map(|case| row(args, *case)).collect::<Result<Vec<_>, _>>()?;
    print(&format!("From a silent death to the next step, on {} nodes, in ms\n", args.nodes));
    print(&format!("{:<12}{:>8}{:>8}{:>8}\n", "vanished", "median", "min", "max"));
    for Row { kind, median_ms, min_ms, max_ms, .. } in &rows {
        print(&format!("{kind:<12}{median_ms:>8}{min_ms:>8}{max_ms:>8}\n"));
    }
    let Some(path) = &args.json else { return Ok(()) };
    super::write_file(path, format!("{:#}\n", serde_json::json!(rows))).map_err(failed)
}

fn row(args: &RecoveryArgs, case: Case) -> Result<Row, Failure> {
    let kind = super::spelling(case);
    let mut samples_ms = Vec::new();
    for round in 1..=args.rounds {
        let name = format!("round {round}/{}, {kind}", args.rounds);
        let folder = Scratch::new().map_err(failed)?;
        let group = launch(args, CONFIG, &folder)?;
        let pause = sample(&group, args.nodes as usize, case).with_context(|| name.clone());
        let millis = pause.map_err(|error| failed(folder.keep(&describe(error))))? / 1000;
        eprintln!("elastic: {name}: a step after {millis} ms");
        samples_ms.push(millis);
    }
    samples_ms.sort_unstable();
    let [median_ms, max_ms] = [samples_ms.len() / 2, samples_ms.len() - 1].map(|at| samples_ms[at]);
    Ok(Row { kind, median_ms, min_ms: samples_ms[0], max_ms, samples_ms })
}

fn sample(group: &Group, nodes: usize, case: Case) -> Result<Micros> {
    let history = || History::read(group.cluster().folder());
    group.settle(nodes, /* after generation */ 0, PATIENCE).map_err(Error::msg)?;
    let is_automatic =
        || (history().of("reforming_set").last()?["automatic"] == true).then_some(());
    group
        .wait("automatic recovery from quorum loss", PATIENCE, is_automatic)
        .map_err(Error::msg)?;
    let voters = if nodes < 5 { 3 } else { 5 };
    let all_voters = || chaos::voters(group, "n1").filter(|found| found.len() == voters);
    let mut leader_first =
        group.wait("full set of voters", PATIENCE, all_voters).map_err(Error::msg)?;
    let mut others = group.cluster().nodes_with_worker();
    others.retain(|node| !leader_first.contains(node));
    leader_first.extend(others);
    let silent = match case {
        Case::Follower => &leader_first[1..2],
        Case::Leader => &leader_first[..1],
        Case::Quorum => &leader_first[..=voters / 2],
        Case::AllButOne => &leader_first[..leader_first.len() - 1],
    };
    let frozen_at = chaos::freeze(group, silent).map_err(Error::msg)?;
    // The step in progress may still complete, so wait for a step of the next sealed generation.
    let pause = || {
        let history = history();
        let sealed = history
            .of("sealed")
            .filter_map(|seal| seal["seen"].as_u64())
            .find(|at| *at > frozen_at)?;
        let stepped = history.steps.iter().map(|step| step.seen).filter(|at| *at > sealed).min()?;
        Some(stepped - frozen_at)
    };
    group.wait("step of the survivors", LONGEST_PAUSE, pause).map_err(Error::msg)
}
