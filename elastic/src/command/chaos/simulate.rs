//! `elastic chaos --simulate`: replays a spot trace or a series of pauses in the simulator (the
//! `world` crate), and prints the goodput for each recovery tier and checkpoint interval.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use anyhow::{Result, bail};
use chaos::{
    Scenario,
    scenario::{Fault, Kind, Time},
};
use common::exit::Exit;
use layouts::{Sharding, mesh::Parallel};
use rayon::prelude::*;
use serde::Serialize;
use serde_json::json;
use settings::{
    Config,
    schema::{AsyncMode, PeerCopies},
};
use startup::Resolved;
use world::{
    Hardware, Micros, Settings,
    replay::{Change, MAX_NODES, Options, Pause, Replay, Replayed},
};

use super::{INCONCLUSIVE, hardware, inconclusive, print_line, schedule, tiers, write_json};
use crate::{cli::ChaosArgs, command::ExitError};

/// A recovery tier (where a lost shard is restored from), and the settings that select it.
#[derive(Clone, Copy)]
struct Tier {
    name: &'static str,
    sharding: Sharding,
    peer_copies: bool,
}

const TIERS: [Tier; 3] = [
    Tier { name: "checkpoint", sharding: Sharding::Zero3, peer_copies: false },
    Tier { name: "peer", sharding: Sharding::Zero3, peer_copies: true },
    Tier { name: "replica", sharding: Sharding::Replicated, peer_copies: false },
];

/// What all rows of the table have in common.
struct Simulation<'a> {
    args: &'a ChaosArgs,
    config: &'a Config,
    scenario: Scenario,
    pauses: Vec<Pause>,
    hardware: Option<Arc<Hardware>>,
    /// The replay whose settings all runs share.
    base: Replay,
    estimate: Option<Estimate>,
    /// One replay for each seed.
    runs: Vec<Replay>,
}

/// The estimated seconds of a step at the peak size, and the part of them that is compute.
#[derive(Clone, Copy)]
struct Estimate {
    step: f64,
    compute: f64,
}

/// The mean result of one tier and checkpoint interval.
#[derive(Serialize)]
struct Row {
    tier: &'static str,
    checkpoint_interval: u64,
    goodput: f64,
    goodput_by_seed: Vec<f64>,
    goodput_against_instant_network: Option<f64>,
    steps: u64,
    steps_redone: u64,
    recoveries: BTreeMap<String, usize>,
    error: Option<String>,
}

pub(super) fn run(args: &ChaosArgs, resolved: &Resolved) -> Result<Exit, ExitError> {
    hardware::unused(args, resolved).iter().for_each(|note| eprintln!("elastic: note: {note}"));
    let simulation = Simulation::new(args, &resolved.config)?;
    print_line(&simulation.heading());
    let cases = simulation.cases();
    let started = AtomicUsize::new(0);
    let row = |&(tier, interval): &(Tier, u64)| {
        simulation.row(tier, interval, || {
            let run = started.fetch_add(1, Ordering::Relaxed) + 1;
            let runs = cases.len() * simulation.runs.len();
            eprintln!("run {run} of {runs}: tier {}, interval {interval}", tier.name);
        })
    };
    let rows: Vec<_> = cases.par_iter().map(row).collect();
    print_line("tier        interval  goodput     steps    redone  restores");
    rows.iter().for_each(|row| print_line(&row.line()));
    simulation.conclude(&rows)
}

impl<'a> Simulation<'a> {
    fn new(args: &'a ChaosArgs, config: &'a Config) -> Result<Self> {
        if args.trace.is_none() && (args.faults.is_empty() || args.duration.is_none()) {
            bail!("--simulate needs --trace, or --faults and --duration");
        }
        let scenario = schedule::choose(args, config)?;
        let pauses = pauses(args, config, &scenario)?;
        let mut base = replay(args, config, &scenario)?;
        let peak = base.settings.max_nodes;
        let hardware = hardware::of(args, config, peak)?.map(Arc::new);
        let mut estimate = None;
        if let Some(hardware) = &hardware
            && let Some([step, compute]) = hardware.step(peak)
        {
            base.settings.micro_batches = hardware.costs.micro_batches;
            base.settings.parallel = hardware.costs.parallel;
            base.settings.step_micros = (step * 1e6) as Micros;
            estimate = Some(Estimate { step, compute });
        }
        // The seed also chooses the victims, where a trace has only counts.
        let seeded = |offset: u32| {
            let mut args = args.clone();
            args.seed = Some((scenario.seed as u32).wrapping_add(offset));
            replay(&args, config, &schedule::choose(&args, config)?)
        };
        let runs = (0..args.simulation.seeds).map(seeded).collect::<Result<_, _>>()?;
        Ok(Self { args, config, scenario, pauses, hardware, base, estimate, runs })
    }

    fn heading(&self) -> String {
        let Self { args, scenario, base, .. } = self;
        let removals = scenario.faults.iter().filter(|fault| fault.kind == Kind::RemoveNode);
        let faults = match self.pauses.len() {
            0 => format!("{} removals", removals.count()),
            count => format!("{count} pauses"),
        };
        let times = match self.estimate {
            Some(Estimate { step, compute }) => {
                format!("step {step:.1} s at the peak, {compute:.1} s of it compute")
            }
            None => format!(
                "step {} s in {} turns, save or load {} s, transfer {} s",
                seconds(base.settings.step_micros),
                args.simulation.micro_batches,
                seconds(base.save),
                seconds(base.transfer),
            ),
        };
        format!(
            "simulating {:.1} h with up to {} nodes and {faults}, seed {}, mean of {} runs\n{times}, connect {} s, start-up {} s\n",
            seconds(base.length) / 3600.0,
            scenario.capacity(),
            scenario.seed,
            self.runs.len(),
            args.simulation.connect_time.0.as_secs_f64(),
            seconds(base.startup),
        )
    }

    fn configured_tier(&self) -> Tier {
        let sharding = self.config.sharding();
        let name = match sharding {
            Sharding::Replicated => "replica",
            _ if self.config.elastic.peer_copies == PeerCopies::Off => "checkpoint",
            _ => "peer",
        };
        Tier { name, sharding, peer_copies: name == "peer" }
    }

    /// The tier and the checkpoint interval of each row.
    fn cases(&self) -> Vec<(Tier, u64)> {
        let mut intervals = self.args.simulation.intervals.clone();
        if intervals.is_empty() {
            intervals.extend([1, 5, 25].map(|by| self.config.checkpoint.interval.div_ceil(by)));
            intervals.dedup();
        }
        let asked = &self.args.simulation.tiers;
        let is_asked = |tier: &Tier| asked.is_empty() || asked.iter().any(|name| name == tier.name);
        let tiers = match self.hardware {
            Some(_) => vec![self.configured_tier()],
            None => TIERS.into_iter().filter(is_asked).collect(),
        };
        let with_intervals = |tier| intervals.iter().map(move |interval| (tier, *interval));
        tiers.into_iter().flat_map(with_intervals).collect()
    }

    fn options(&self, tier: Tier) -> Options {
        // Unless the job uses it, the checkpoint tier is a baseline of plain restarts.
        let is_plain = tier.name == "checkpoint" && tier.name != self.configured_tier().name;
        Options {
            connect: self.args.simulation.connect_time.0.as_micros() as Micros,
            recovery_checkpoints: self.config.checkpoint.recovery && !is_plain,
            background_connect: self.config.elastic.background_connect && !is_plain,
            max_peer_copies: Some(self.config.elastic.max_peer_copies),
        }
    }

    /// Runs one case with every seed.
    fn row(&self, tier: Tier, save_every: u64, on_start: impl Fn() + Sync) -> Row {
        let Tier { name, sharding, peer_copies } = tier;
        let run = |seeded: &Replay| {
            on_start();
            let settings = Settings { sharding, save_every, ..self.base.settings.clone() };
            let replay = Replay { settings, peer_copies, ..seeded.clone() };
            replay.run_on(self.hardware.clone(), self.options(tier), &self.pauses)
        };
        let result = self.runs.par_iter().map(run).collect::<Result<Vec<_>, _>>();
        let error = result.as_ref().err().cloned();
        let runs = result.unwrap_or_default();
        let Replayed { goodput, steps, steps_redone, recoveries } = mean(&runs);
        let compute = match self.estimate {
            Some(estimate) => estimate.compute,
            None => seconds(self.base.settings.step_micros),
        };
        Row {
            tier: name,
            checkpoint_interval: save_every,
            goodput,
            goodput_by_seed: runs.iter().map(|run| run.goodput).collect(),
            goodput_against_instant_network: self
                .hardware
                .is_some()
                .then(|| self.base.goodput(steps, compute)),
            steps,
            steps_redone,
            recoveries,
            error,
        }
    }

    /// Judges by the row of the job's own tier. The others are alternatives, which may well fail.
    fn conclude(&self, rows: &[Row]) -> Result<Exit, ExitError> {
        let own = rows.iter().find(|row| row.tier == self.configured_tier().name).or(rows.first());
        let passed = own.is_some_and(|row| row.error.is_none());
        let untested = if !passed {
            None
        } else if self.scenario.faults.is_empty() {
            Some("no node comes or goes in the scaled trace: raise --nodes, or use another trace")
        } else if own.is_some_and(|row| row.steps == 0) {
            Some("the trace ends before the first step: raise --duration, or lower the times")
        } else {
            None
        };
        let json = json!({
            "verdict": if untested.is_some() { INCONCLUSIVE } else if passed { "pass" } else { "fail" },
            "goodput": own.map(|row| row.goodput),
            "faults": self.scenario.faults,
            "seed": self.scenario.seed,
            "simulations": rows,
        });
        write_json(self.args, &json)?;
        if let Some(why) = untested {
            return Err(inconclusive(why));
        }
        Ok(if passed { Exit::Finished } else { Exit::Failed })
    }
}

impl Row {
    fn line(&self) -> String {
        let Self { tier, checkpoint_interval: interval, steps, steps_redone, .. } = self;
        let percent = 100.0 * self.goodput;
        let mut note = self.error.clone().unwrap_or_else(|| tiers(&self.recoveries));
        if let Some(goodput) = self.goodput_against_instant_network {
            note += &format!("; {:.1}% against an instant network", 100.0 * goodput);
        }
        format!("{tier:<10} {interval:>9} {percent:>7.1}% {steps:>9} {steps_redone:>9}  {note}")
    }
}

fn seconds(micros: Micros) -> f64 {
    micros as f64 / 1e6
}

/// Averages `runs`. Counts are rounded up, so that an event of a single run still shows.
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

/// Converts `--faults` to pauses, the only faults that can be simulated without a trace.
fn pauses(args: &ChaosArgs, config: &Config, schedule: &Scenario) -> Result<Vec<Pause>> {
    if args.trace.is_some() {
        return Ok(Vec::new());
    }
    let default = config.timeouts()?.budget * 2;
    let pause = |fault: &Fault| {
        let whole_node = fault.kind == Kind::Pause;
        if !(whole_node || fault.kind == Kind::PauseWorker) || fault.phase.is_some() {
            bail!(
                "--simulate cannot inject this {} fault: --faults takes only pause and \
                 pause-worker there, without a phase",
                fault.kind
            );
        }
        let at = fault.at.map_or(0, |at| at.0.as_micros() as Micros);
        let length = fault.lasts.map_or(default, |lasts| lasts.0).as_micros() as Micros;
        Ok(Pause { at, length, whole_node })
    };
    schedule.faults.iter().map(pause).collect()
}

fn replay(args: &ChaosArgs, config: &Config, scenario: &Scenario) -> Result<Replay> {
    let (peak, min_nodes) = (scenario.capacity(), config.elastic.min_nodes);
    if peak > MAX_NODES {
        bail!("{peak} nodes exceed the simulator's {MAX_NODES}: scale the trace with --nodes");
    }
    if peak < min_nodes as usize {
        bail!("elastic.min_nodes = {min_nodes}, but the trace peaks at {peak}: lower it");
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
        steps: u64::MAX >> 1, // The job must outlast the trace.
        save_every: config.checkpoint.interval,
        keep_latest_k: config.checkpoint.keep_latest_k,
        sharding: config.sharding(),
        parallel: Parallel::default(),
        step_micros: micros(times.step_time),
    };
    Ok(Replay {
        settings,
        timeouts: config.timeouts()?,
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
