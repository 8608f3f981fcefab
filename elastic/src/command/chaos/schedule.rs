//! The scenario that the arguments ask for.

use chaos::{
    Scenario,
    scenario::{Fault, Kind, MAX_FAULTS, Phase},
    trace::Trace,
};
use config::{Config, schema::Reduction};

use crate::cli::ChaosArgs;

/// One of each default fault.
const DEFAULT_COUNT: usize = 16;

pub(super) fn choose(args: &ChaosArgs, config: &Config) -> Result<Scenario, String> {
    let nodes = args.nodes.map(usize::from);
    if let Some(path) = &args.scenario {
        let scenario = Scenario::read(path, nodes)?;
        let seed = args.seed.map_or(scenario.seed, u64::from);
        return Ok(Scenario { seed, duration: args.duration.or(scenario.duration), ..scenario });
    }
    let seed = args.seed.unwrap_or_else(|| uuid::Uuid::new_v4().as_fields().0).into();
    if let Some(path) = &args.trace {
        let trace = Trace::read(path)?;
        let duration = args.duration.map_or(trace.length, |time| time.0);
        return Ok(trace.scenario(nodes.unwrap_or(trace.peak), duration, args.notice, seed));
    }
    let (nodes, every) = (nodes.ok_or("--nodes is missing")?, args.every.0);
    let count = match args.duration {
        Some(duration) => ((duration.0.as_nanos() - 1) / every.as_nanos()) as usize,
        None => args.count.map_or(DEFAULT_COUNT, |count| count as usize),
    };
    if !(1..=MAX_FAULTS).contains(&count) {
        return Err(format!(
            "--every {every:?} puts {count} faults within --duration: change one, for 1 to {MAX_FAULTS}"
        ));
    }
    let kinds = if args.faults.is_empty() { defaults(config, nodes) } else { args.faults.clone() };
    Ok(Scenario { duration: args.duration, ..Scenario::random(nodes, seed, &kinds, every, count) })
}

/// The faults that can affect this job, and that it is meant to survive.
fn defaults(config: &Config, nodes: usize) -> Vec<Fault> {
    let checks =
        config.elastic.sdc_check_interval > 0 && config.elastic.reduction == Reduction::Ordered;
    let ranks = config.elastic.max_nodes.min(nodes as u32) * config.elastic.nproc_per_node;
    let mesh = config.parallel().fit(config.sharding(), ranks, config.micro_batches());
    let groups: [(bool, &[Kind]); 6] = [
        (true, &[Kind::KillWorker, Kind::KillNode, Kind::KillLeader, Kind::KillAll]),
        (true, &[Kind::Preempt, Kind::Pause, Kind::Slow]),
        (nodes > 1, &[Kind::Partition, Kind::PartitionIn, Kind::PartitionOut, Kind::Delay]),
        (config.checkpoint.enable, &[Kind::StorageFull, Kind::StorageError, Kind::DamageShard]),
        // It takes a majority to tell which node is wrong.
        (checks && nodes > 2 && mesh.is_some_and(|mesh| mesh.degree() > 2), &[Kind::FlipGradient]),
        // There may be no GPU left for it.
        (!config.uses_gpus(), &[Kind::AddNode]),
    ];
    let fault = |&kind| {
        let phase = matches!(kind, Kind::StorageFull | Kind::StorageError).then_some(Phase::Saving);
        Fault { kind, phase, ..Fault::default() }
    };
    groups.iter().filter(|group| group.0).flat_map(|group| group.1).map(fault).collect()
}
