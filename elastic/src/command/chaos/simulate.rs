//! `elastic chaos --simulate`: a whole trace or a series of pauses in the simulator, for each tier and interval.

use std::{collections::BTreeMap, sync::Arc};

use chaos::{
    Scenario, ScenarioExt,
    scenario::{Fault, FaultExt, Kind, KindExt, Time},
};
use config::{
    Config, Resolved,
    schema::{AsyncMode, PeerCopies},
};
use job::{mesh::Parallel, spec::Sharding};
use rayon::prelude::*;
use serde_json::json;
use world::{
    Micros, Settings,
    replay::{Change, MAX_NODES, Options, Pause, Replay, Replayed},
};

use super::{
    Failure, INCONCLUSIVE, hardware, inconclusive, print_line, schedule, tiers, usage, write_json,
};
use crate::{cli::ChaosArgs, exit::Exit};

/// Where lost shards come from: name, sharding and peer copies.
const TIERS: [(&str, Sharding, bool); 3] = [
    ("checkpoint", Sharding::Zero3, false),
    ("peer", Sharding::Zero3, true),
    ("replica", Sharding::Replicated, false),
];

pub(super) fn run(args: &ChaosArgs, resolved: &Resolved) -> Result<Exit, Failure> {
    let config = &resolved.config;
    hardware::unused(args, resolved).iter().for_each(|note| eprintln!("elastic: note: {note}"));
    if args.trace.is_none() && (args.faults.is_empty() || args.duration.is_none()) {
        return Err(usage("--simulate needs --trace, or --faults and --duration".into()));
    }
    let schedule = schedule::choose(args, config).map_err(usage)?;
    let pauses = pauses(args, config, &schedule).map_err(usage)?;
    let faults = schedule.faults.iter().map(FaultExt::closest).collect();
    let scenario = Scenario { faults, ..schedule.base() };
    let mut base = replay(args, config, &scenario).map_err(usage)?;
    let peak = base.settings.max_nodes;
    let hardware = hardware::of(args, config, peak).map_err(usage)?.map(Arc::new);
    let seconds = |micros: Micros| micros as f64 / 1e6;
    let mut compute = seconds(base.settings.step_micros);
    let times = match hardware.as_ref().and_then(|of| Some((&of.costs, of.step(peak)?))) {
        Some((costs, [step, alone])) => {
            let settings = &mut base.settings;
            (settings.micro_batches, settings.parallel) = (costs.micro_batches, costs.parallel);
            (settings.step_micros, compute) = ((step * 1e6) as Micros, alone);
            format!("step {step:.1} s at the peak, {compute:.1} s of it compute")
        }
        None => format!(
            "step {compute} s in {} turns, save or load {} s, transfer {} s",
            args.simulation.micro_batches,
            seconds(base.save),
            seconds(base.transfer),
        ),
    };
    // The seed also chooses the victims, where a trace has only counts.
    let seeded = |offset: u32| {
        let mut args = args.clone();
        args.seed = Some((scenario.seed as u32).wrapping_add(offset));
        replay(&args, config, &schedule::choose(&args, config)?.base())
    };
    let runs: Vec<Replay> =
        (0..args.simulation.seeds).map(seeded).collect::<Result<_, _>>().map_err(usage)?;
    let mut intervals = args.simulation.intervals.clone();
    if intervals.is_empty() {
        intervals.extend([1, 5, 25].map(|part| config.checkpoint.interval.div_ceil(part)));
        intervals.dedup();
    }
    let removals = scenario.faults.iter().filter(|fault| fault.kind == Kind::RemoveNode);
    let faults = match pauses.len() {
        0 => format!("{} removals", removals.count()),
        count => format!("{count} pauses"),
    };
    print_line(&format!(
        "simulating {:.1} h with up to {} nodes and {faults}, seed {}, mean of {} runs\n{times}, connect {} s, start-up {} s\n",
        seconds(base.length) / 3600.0,
        scenario.capacity(),
        scenario.seed,
        runs.len(),
        args.simulation.connect_time.0.as_secs_f64(),
        seconds(base.startup),
    ));
    let own = match config.sharding() {
        Sharding::Replicated => "replica",
        _ if config.elastic.peer_copies == PeerCopies::Off => "checkpoint",
        _ => "peer",
    };
    let asked = &args.simulation.tiers;
    let mut chosen = TIERS.to_vec();
    chosen.retain(|tier| asked.is_empty() || asked.iter().any(|it| it == tier.0));
    if hardware.is_some() {
        chosen = vec![(own, config.sharding(), own == "peer")];
    }
    let cases: Vec<_> =
        chosen.iter().flat_map(|tier| intervals.iter().map(move |i| (*tier, *i))).collect();
    let results = cases.par_iter().map(|&((tier, sharding, peer_copies), save_every)| {
        let mut options = Options::default();
        options.connect = args.simulation.connect_time.0.as_micros() as Micros;
        // As an alternative, that tier stands for plain restarts from checkpoints.
        let is_plain = tier == "checkpoint" && tier != own;
        options.recovery_checkpoints = config.checkpoint.recovery && !is_plain;
        options.background_connect = config.elastic.background_connect && !is_plain;
        options.max_peer_copies = Some(config.elastic.max_peer_copies);
        let run = |seeded: &Replay| {
            let settings = Settings { sharding, save_every, ..base.settings.clone() };
            let replay = Replay { settings, peer_copies, ..seeded.clone() };
            replay.run_with_pauses(hardware.clone(), options, &pauses)
        };
        runs.par_iter().map(run).collect::<Result<Vec<_>, _>>()
    });
    print_line("tier        interval  goodput     steps    redone  restores");
    let mut rows = Vec::new();
    for (((tier, ..), interval), result) in cases.iter().zip(results.collect::<Vec<_>>()) {
        let error = result.as_ref().err().cloned();
        let runs = result.unwrap_or_default();
        let Replayed { goodput, steps, steps_redone, recoveries } = mean(&runs);
        let (percent, mut note) =
            (100.0 * goodput, error.clone().unwrap_or_else(|| tiers(&recoveries)));
        let busy = hardware.as_ref().map(|_| base.goodput(steps, compute));
        note.extend(busy.map(|busy| format!("; {:.1}% against an instant network", 100.0 * busy)));
        print_line(&format!(
            "{tier:<10} {interval:>9} {percent:>7.1}% {steps:>9} {steps_redone:>9}  {note}"
        ));
        rows.push(json!({
            "tier": tier,
            "checkpoint_interval": interval,
            "goodput": goodput,
            "goodput_by_seed": runs.iter().map(|run| run.goodput).collect::<Vec<_>>(),
            "goodput_against_instant_network": busy,
            "steps": steps,
            "steps_redone": steps_redone,
            "recoveries": recoveries,
            "error": error,
        }));
    }
    // The other rows are alternatives, which may well fail.
    let own = rows.iter().find(|row| row["tier"] == own).or(rows.first());
    let passed = own.is_some_and(|row| row["error"].is_null());
    let untested = match own.map(|row| &row["steps"]) {
        _ if !passed => None,
        _ if scenario.faults.is_empty() => {
            Some("no node comes or goes in the scaled trace: raise --nodes, or use another trace")
        }
        Some(steps) if *steps == 0 => {
            Some("the trace ends before the first step: raise --duration, or lower the times")
        }
        _ => None,
    };
    let json = json!({
        "verdict": if untested.is_some() { INCONCLUSIVE } else if passed { "pass" } else { "fail" },
        "goodput": own.map(|row| &row["goodput"]),
        "faults": scenario.faults,
        "seed": scenario.seed,
        "simulations": rows,
    });
    write_json(args, &json)?;
    if let Some(why) = untested {
        return Err(inconclusive(why));
    }
    Ok(if passed { Exit::Finished } else { Exit::Failed })
}

/// Counts are rounded up, so that what happened in one run shows.
fn mean(runs: &[Replayed]) -> Replayed {
    let count = runs.len().max(1);
    let mut recoveries = BTreeMap::<String, usize>::new();
    for (tier, restores) in runs.iter().flat_map(|run| &run.recoveries) {
        *recoveries.entry(tier.clone()).or_default() += restores;
    }
    recoveries.values_mut().for_each(|restores| *restores = restores.div_ceil(count));
    let mean = |of: fn(&Replayed) -> u64| runs.iter().map(of).sum::<u64>().div_ceil(count as u64);
    Replayed {
        goodput: runs.iter().map(|run| run.goodput).sum::<f64>() / count as f64,
        steps: mean(|run| run.steps),
        steps_redone: mean(|run| run.steps_redone),
        recoveries,
    }
}

/// The faults of `--faults`.
fn pauses(args: &ChaosArgs, config: &Config, schedule: &ScenarioExt) -> Result<Vec<Pause>, String> {
    if args.trace.is_some() {
        return Ok(Vec::new());
    }
    let default = config.timeouts().map_err(|error| error.to_string())?.budget * 2;
    let pause = |fault: &FaultExt| {
        let whole_node = fault.kind == Kind::Pause;
        if !(whole_node || fault.kind == KindExt::PauseWorker) || fault.phase.is_some() {
            return Err(format!(
                "--simulate cannot inject this {} fault: --faults takes only pause and \
                 pause-worker there, without a phase",
                fault.kind
            ));
        }
        let at = fault.at.map_or(0, |at| at.0.as_micros() as Micros);
        let length = fault.lasts.map_or(default, |lasts| lasts.0).as_micros() as Micros;
        Ok(Pause { at, length, whole_node })
    };
    schedule.faults.iter().map(pause).collect()
}

fn replay(args: &ChaosArgs, config: &Config, scenario: &Scenario) -> Result<Replay, String> {
    let (peak, min_nodes) = (scenario.capacity(), config.elastic.min_nodes);
    if peak > MAX_NODES {
        return Err(format!(
            "{peak} nodes exceed the simulator's {MAX_NODES}: scale the trace with --nodes"
        ));
    }
    if peak < min_nodes as usize {
        return Err(format!(
            "elastic.min_nodes = {min_nodes}, but the trace peaks at {peak}: lower it"
        ));
    }
    let micros = |time: Time| time.0.as_micros() as Micros;
    let mut changes = Vec::new();
    for &Fault { kind, node, at, notice, .. } in &scenario.faults {
        let (Some(node), Some(at)) = (node, at.map(micros)) else { continue };
        let change = if kind == Kind::AddNode { Change::Add } else { Change::Remove };
        changes.extend(notice.map(|notice| (at, node.0, Change::Warn(micros(notice)))));
        changes.push((at + notice.map_or(0, micros), node.0, change));
    }
    changes.sort_by_key(|(at, ..)| *at);
    let times = &args.simulation;
    let max_nodes = config.elastic.max_nodes.min(peak as u32);
    let settings = Settings {
        nodes: scenario.nodes,
        min_nodes,
        max_nodes,
        micro_batches: Some(times.micro_batches * max_nodes),
        steps: u64::MAX >> 1,
        save_every: config.checkpoint.interval,
        keep_latest_k: config.checkpoint.keep_latest_k,
        sharding: config.sharding(),
        parallel: Parallel::default(),
        step_micros: micros(times.step_time),
    };
    Ok(Replay {
        settings,
        timeouts: config.timeouts().map_err(|error| error.to_string())?,
        max_failures: config.elastic.max_failures,
        peer_copies: false,
        async_saves: config.checkpoint.async_mode != AsyncMode::Disabled,
        save: micros(times.save_time),
        transfer: micros(times.transfer_time),
        startup: micros(times.startup_time),
        changes,
        length: scenario.duration.map_or(0, micros),
        seed: scenario.seed,
    })
}
