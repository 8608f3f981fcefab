//! Builds the scenario (the faults and their times) of `elastic chaos` from its arguments.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use chaos::{
    Scenario,
    scenario::{Fault, Kind, MAX_FAULTS, Node, Phase},
    trace::Trace,
};
use settings::{Config, schema::Reduction};

use crate::cli::ChaosArgs;

/// One of each default fault.
const DEFAULT_COUNT: usize = 16;
/// The most steps over which a rehearsal spreads its faults.
const REHEARSED_STEPS: u64 = 50;

pub(super) fn choose(args: &ChaosArgs, config: &Config) -> Result<Scenario> {
    let nodes = args.nodes.map(usize::from);
    if let Some(path) = &args.scenario {
        let mut scenario = Scenario::read(path, nodes).map_err(anyhow::Error::msg)?;
        scenario.seed = args.seed.map_or(scenario.seed, u64::from);
        scenario.duration = args.duration.or(scenario.duration);
        return Ok(scenario);
    }
    let seed = args.seed.unwrap_or_else(|| uuid::Uuid::new_v4().as_fields().0).into();
    if let Some(path) = &args.trace {
        let trace = Trace::read(path).map_err(anyhow::Error::msg)?;
        let duration = args.duration.map_or(trace.length, |time| time.0);
        let nodes = nodes.unwrap_or(trace.peak);
        let mut scenario = Scenario::from_trace(&trace, nodes, duration, args.notice, seed);
        // A reclaimed machine often closes no connection.
        scenario.faults.iter_mut().for_each(|fault| fault.silent = fault.kind == Kind::RemoveNode);
        return Ok(scenario);
    }
    let names_faults = !args.faults.is_empty() || !args.outages.is_empty();
    let rehearses =
        config.is_script() && !names_faults && args.count.is_none() && args.duration.is_none();
    if rehearses && nodes.is_none() {
        let nodes = config.elastic.min_nodes as usize + 1;
        let mut scenario = Scenario::random(nodes, seed, &[], args.every.0, /* count */ 0);
        scenario.faults = rehearsal(config, nodes);
        return Ok(scenario);
    }
    let nodes = nodes.context("--nodes is missing: add it, as in --nodes 3")?;
    let every = args.every.0;
    let count = match args.duration {
        Some(duration) => ((duration.0.as_nanos() - 1) / every.as_nanos()) as usize,
        None => args.count.map_or(DEFAULT_COUNT, |count| count as usize),
    };
    ensure!(
        (1..=MAX_FAULTS).contains(&count),
        "--every {every:?} puts {count} faults within --duration: change one, for 1 to {MAX_FAULTS}"
    );
    let mut kinds = args.faults.clone();
    kinds.extend(args.outages.iter().cloned());
    if kinds.is_empty() {
        kinds = defaults(config, nodes, asks_for_bucket(args, config));
    }
    let mut scenario = Scenario::random(nodes, seed, &kinds, every, count);
    scenario.duration = args.duration;
    if rehearses {
        scenario.faults.splice(..0, rehearsal(config, nodes));
    }
    Ok(scenario)
}

/// The default faults for a script. They test what its own code can get wrong: a restart within an
/// epoch, another number of ranks, and another main rank. Two stops, as one may end an epoch.
fn rehearsal(config: &Config, nodes: usize) -> Vec<Fault> {
    let steps = config.training.steps.min(REHEARSED_STEPS);
    let fault = |kind, fifths: u64| {
        let mut fault = Fault::new(kind, None);
        fault.step = Some((steps * fifths / 5).max(1));
        fault
    };
    // After a restart, the first node has the main rank. The others train on until it is back.
    let mut preemption = fault(Kind::Preempt, 2);
    preemption.node = Some(Node(0));
    let can_shrink = nodes > config.elastic.min_nodes as usize;
    let stop = |fifths| config.checkpoint.enable.then(|| fault(Kind::Stop, fifths));
    [stop(1), can_shrink.then_some(preemption), stop(3)].into_iter().flatten().collect()
}

/// The URL below which the run keeps its checkpoints, if it uses a bucket. A configuration file
/// alone does not send a test to the real job's bucket.
pub(super) fn bucket(
    args: &ChaosArgs,
    config: &Config,
    scenario: &Scenario,
) -> Result<Option<String>> {
    let folder = &config.checkpoint.folder;
    let mut kinds = scenario.faults.iter().map(|fault| fault.kind);
    match kinds.clone().find(|kind| kind.is_bucket()) {
        None if !asks_for_bucket(args, config) => return Ok(None),
        Some(kind) if !dcp::storage::is_url(Path::new(folder)) => bail!(
            "{kind} needs a bucket, but checkpoint.folder = {folder:?}: \
                 add --checkpoint.folder s3://BUCKET/PREFIX"
        ),
        _ => {}
    }
    let local_only = [Kind::StorageFull, Kind::StorageError, Kind::DamageShard];
    match kinds.find(|kind| local_only.contains(kind)) {
        None => Ok(Some(folder.trim_end_matches('/').into())),
        Some(kind) => bail!(
            "{kind} needs a local checkpoint folder, but checkpoint.folder = {folder:?}: \
             remove that fault, or add --checkpoint.folder checkpoint"
        ),
    }
}

/// Whether the command line itself names the bucket.
fn asks_for_bucket(args: &ChaosArgs, config: &Config) -> bool {
    let folder = &config.checkpoint.folder;
    dcp::storage::is_url(Path::new(folder)) && args.overrides.iter().any(|it| it.ends_with(folder))
}

/// The faults that can affect this job, and that it is meant to survive.
fn defaults(config: &Config, nodes: usize, in_bucket: bool) -> Vec<Fault> {
    let finds_flips =
        config.elastic.sdc_check_interval > 0 && config.elastic.reduction == Reduction::Ordered;
    let ranks = config.elastic.max_nodes.min(nodes as u32) * config.elastic.nproc_per_node;
    let mesh = config.parallel().fit(config.sharding(), ranks, config.micro_batches());
    let has_majority = || nodes > 2 && mesh.is_some_and(|mesh| mesh.degree() > 2);
    let groups: [(bool, &[Kind]); 6] = [
        (true, &[Kind::KillWorker, Kind::KillNode, Kind::KillLeader, Kind::KillAll]),
        (true, &[Kind::Preempt, Kind::Pause, Kind::Slow]),
        (nodes > 1, &[Kind::Partition, Kind::PartitionIn, Kind::PartitionOut, Kind::Delay]),
        (
            config.checkpoint.enable && !in_bucket,
            &[Kind::StorageFull, Kind::StorageError, Kind::DamageShard],
        ),
        // It takes a majority to tell which node is wrong.
        (finds_flips && has_majority(), &[Kind::FlipGradient]),
        // An added node might find no free GPU.
        (!config.uses_gpus(), &[Kind::AddNode]),
    ];
    let fault = |&kind| {
        let phase = matches!(kind, Kind::StorageFull | Kind::StorageError).then_some(Phase::Saving);
        Fault::new(kind, phase)
    };
    let outages = [Kind::BucketDenied, Kind::BucketError, Kind::BucketHang]
        .map(|kind| Fault::new(kind, Some(Phase::Saving)));
    let outages = outages.into_iter().filter(|_| config.checkpoint.enable && in_bucket);
    let enabled = groups.iter().filter(|(applies, _)| *applies).flat_map(|(_, kinds)| *kinds);
    enabled.map(fault).chain(outages).collect()
}
