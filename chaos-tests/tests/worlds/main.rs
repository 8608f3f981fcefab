//! Simulated worlds: hundreds of jobs in seconds, each out of one seed, in which
//! everything that can go wrong does, and then nothing more. Each seed also makes a world with
//! [`long`] phases.
//!
//! The crate `world` is the world; [`faults`] is what goes wrong, [`chronicle`] the
//! official history by the seals, and [`invariants`] what must hold, one promise a
//! file. A failure prints `seed=`: put it into [`PINNED`] with its story and it stays
//! found. `ELASTIC_WORLDS=FROM..TO` runs other seeds (`make worlds` runs 10,000).
//! `ELASTIC_WORLDS_TRACE=events` prints all events, and `=all` the processes' messages too.
//! `ELASTIC_WORLDS_KEEP_GOING=1` counts every failing seed instead of stopping at the first.
//! `ELASTIC_WORLDS_JUDGE=STOP-3` ignores all invariants with another label.
//! A low seed may lose steps only if [`lost_steps`] lists it. A run also counts the
//! [excuses](Excuse) for lost steps, and fails if one is too frequent.

mod adoption;
mod aging;
mod alerts;
mod background;
mod broken_rules;
mod chronicle;
mod churn;
mod commands;
mod endings;
mod failing_storage;
mod faults;
mod gray;
mod history;
mod invariants;
mod layouts;
mod living_state;
mod loads;
mod long;
mod lost_data;
mod lost_steps;
mod memory;
mod notices;
mod peers;
mod preemption;
mod recovery_checkpoints;
mod restarts;
mod scripted;
mod sized_fleet;
mod slow_storage;
mod spot;
mod storage_views;
mod unfit_mesh;
mod waiting;
mod waves;
mod worker_errors;

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use world::{Micros, Random, Seen, Settings, World};

use ::layouts::{Sharding, mesh::Parallel};
use chronicle::Chronicle;
use faults::Faults;
use invariants::Excuse;
use lost_steps::LostSteps;
use settings::timeouts::Timeouts;

/// Worlds that once showed a mistake. 108: the group forgot an old checkpoint, which the
/// folder kept because the newest was damaged, and began anew with initial weights. 109: a
/// save was committed after a newer one, which had cleared its shards away. Worlds draw
/// more than they did then, so that tests of `job::planner` keep both rules as well. 2520: an
/// era whose founder was lost with its store was followed by none, for its job had been stopped;
/// 633: for nobody knew yet that all share the folder. 2022 and 2937: a save that was not
/// committed hid the next one of its step, the last. 316: a checkpoint was damaged between its
/// verification and the deletion of the one before. 588: a commit was proposed again after its
/// checkpoint had been quarantined.
const PINNED: [u64; 8] = [108, 109, 316, 588, 633, 2022, 2520, 2937];

/// Every limit follows from it.
const BUDGET: Duration = Duration::from_millis(1200);
/// Of that budget.
const LEASE: Micros = 700_000;
/// Between two looks at what only time shows.
const WATCH: Micros = 20_000;
/// Longest life of a world.
const END: Micros = 240_000_000;

fn settings(random: &mut Random) -> Settings {
    let nodes = match random.range(0, 99) {
        0..=64 => random.range(3, 7),
        65..=91 => random.range(8, 16),
        92..=98 => random.range(17, 40),
        _ => 64,
    };
    let (sharding, parallel) = layout(random);
    Settings {
        nodes: nodes as usize,
        min_nodes: parallel.tensor.max(random.range(1, 2) as u32),
        max_nodes: random.range(nodes.min(3), nodes) as u32,
        micro_batches: random.percent(70).then_some(64),
        steps: random.range(40, 120),
        save_every: random.range(5, 25),
        keep_latest_k: random.range(0, 3) as u32,
        sharding,
        parallel,
        step_micros: random.range(40_000, 160_000),
    }
}

/// Every sharding, with and without tensor parallelism, pipelines and replicated shard groups.
fn layout(random: &mut Random) -> (Sharding, Parallel) {
    use Sharding::*;
    let sharding = random
        .pick(&[Replicated, Replicated, Replicated, Zero1, Zero2, Zero3])
        .unwrap_or(Replicated);
    let mut degree = |percent| 1 + u32::from(random.percent(percent));
    let (tensor, stages) = (degree(25), degree(15));
    let shards = if sharding.cuts_gradients() && random.percent(40) { 2 } else { 0 };
    (sharding, Parallel { tensor, stages, shards, ..Parallel::default() })
}

/// Injects the fault that is due, and describes it.
type Injector = Box<dyn FnMut(&mut World) -> Option<String>>;

/// A world, what happens to it, and what must hold in it.
struct Scenario {
    world: World,
    about: String,
    faults: Injector,
    invariants: Vec<Box<dyn invariants::Invariant>>,
    /// The job must have finished by then.
    end: Micros,
}

fn timeouts() -> Timeouts {
    Timeouts::derive(BUDGET, Duration::from_secs(5)).expect("consistent timeouts")
}

/// Short steps, and every kind of fault.
fn storm(seed: u64) -> Scenario {
    let mut random = Random::new(seed);
    let settings = settings(&mut random);
    let quiet = random.range(6, 18) * 1_000_000;
    let mut faults = Faults::new(seed, quiet);
    Scenario {
        about: format!("{settings:?}"),
        world: World::new(seed, settings, timeouts()),
        faults: Box::new(move |world| faults.turn(world)),
        invariants: invariants::of_storm(quiet),
        end: END,
    }
}

/// How a world ended that has broken no invariant.
#[derive(Debug, PartialEq)]
struct Ending {
    seed: u64,
    at: Micros,
    history: String,
    excuses: BTreeSet<Excuse>,
}

/// Lives through one world.
fn live(scenario: &impl Fn(u64) -> Scenario, seed: u64) -> Result<Ending, String> {
    let lost_steps = LostSteps::of(scenario);
    let Scenario { mut world, about, mut faults, mut invariants, end } = scenario(seed);
    let (mut chronicle, mut next_watch) = (Chronicle::default(), 0);
    let mut trace: VecDeque<String> = VecDeque::new();
    let prints = std::env::var("ELASTIC_WORLDS_TRACE").ok();
    if prints.as_deref() == Some("all") {
        world.enable_trace();
    }
    if prints.is_some() {
        eprintln!("seed={seed}: {about}");
    }
    let mut note = |now: Micros, what: String| {
        let line = format!("{:>7} {what}", now / 1000);
        if prints.is_some() {
            eprintln!("{line}");
        }
        trace.push_back(line);
        if trace.len() > TRACE {
            trace.pop_front();
        }
    };
    let mut simultaneous = 0;
    let broken = 'life: loop {
        let before = world.now();
        world.step();
        simultaneous = if world.now() == before { simultaneous + 1 } else { 0 };
        if simultaneous > 1_000_000 {
            break "LIVE-1: a process is in a busy loop".into();
        }
        if let Some(fault) = faults(&mut world) {
            note(world.now(), format!("! {fault}"));
        }
        for seen in world.observe() {
            chronicle.see(world.now(), &seen);
            match &seen {
                Seen::Fact { era, event, .. } => note(world.now(), format!("{era} {event:?}")),
                Seen::EraBegun { era, node } => {
                    note(world.now(), format!("{} begins era {era}", world.name(*node)));
                }
                Seen::WorkerExited { worker, how } => {
                    let node = &world.worker(*worker).id.node;
                    note(world.now(), format!("worker {worker} on {node} {how}"));
                }
                Seen::AgentExited { node, outcome } => {
                    note(world.now(), format!("{} exits: {outcome:?}", world.name(*node)));
                }
                Seen::Command(node, event) => {
                    note(world.now(), format!("command on {}: {event:?}", world.name(*node)));
                }
                Seen::Alert(node, alert) => {
                    note(world.now(), format!("{} sends {alert:?}", world.name(*node)));
                }
                Seen::Announced { event, message } => {
                    note(world.now(), format!("{event}: {message}"))
                }
                Seen::Warning(node, line) => {
                    note(world.now(), format!("{} warns: {line}", world.name(*node)))
                }
                Seen::Trace(what) => note(world.now(), format!("  {what:.400}")),
                Seen::Broken(what) => break 'life what.clone(),
                Seen::Began { .. } | Seen::Applied { .. } => {}
            }
            for invariant in &mut invariants {
                if let Err(why) = invariant.see(&world, &chronicle, &seen)
                    && judges(invariant.label())
                {
                    break 'life format!("{}: {why}", invariant.label());
                }
            }
        }
        let watches = world.now() >= next_watch;
        let ends = world.is_finished() && !world.awaits_commands();
        for invariant in invariants.iter_mut().filter(|_| watches || ends) {
            let ended = if ends { invariant.end(&world, &chronicle) } else { Ok(()) };
            if let Err(why) = invariant.watch(&world).and(ended)
                && judges(invariant.label())
            {
                break 'life format!("{}: {why}", invariant.label());
            }
        }
        if ends || (watches && invariants.iter().any(|invariant| invariant.is_settled(&world))) {
            for invariant in invariants.iter().filter(|invariant| judges(invariant.label())) {
                if let Err(why) = lost_steps.check(seed, &invariant.excuses()) {
                    break 'life format!("{}: {why}", invariant.label());
                }
            }
            let era = world.state().map_or_else(Default::default, |state| state.era);
            let last = world.last_step();
            let history = chronicle.line(era).at(era, last).to_string();
            let excuses = invariants.iter().flat_map(|invariant| invariant.excuses()).collect();
            return Ok(Ending { seed, at: world.now(), history, excuses });
        }
        if watches {
            next_watch = world.now() + WATCH;
        }
        if world.now() > end {
            break "LIVE-1: the job does not end".into();
        }
    };
    let trace = trace.into_iter().collect::<Vec<_>>().join("\n");
    let (at, standing) = (world.now() / 1000, world.standing());
    Err(format!("seed={seed} at {at} ms: {broken}\n{about}\n{trace}\n{standing}"))
}

/// Whether the failures of the invariant with this label count.
fn judges(label: &str) -> bool {
    std::env::var("ELASTIC_WORLDS_JUDGE").map_or(true, |only| only.is_empty() || only == label)
}

/// Lines before a failure.
const TRACE: usize = 60;

/// Failing seeds whose last lines are printed.
const MAX_FAILURES: usize = 4;

/// Fails if a world with a high seed loses a step, even where the invariants would excuse that.
fn check_without_excuses(scenario: fn(u64) -> Scenario, seed: u64) {
    let excuses = live(&scenario, seed).expect("the invariants hold").excuses;
    assert!(excuses.is_empty(), "seed={seed}: {excuses:?}");
}

/// Lives through many worlds on all cores.
fn check(scenario: impl Fn(u64) -> Scenario + Sync, seeds: impl IntoIterator<Item = u64>) {
    let seeds: Vec<u64> = seeds.into_iter().collect();
    let (next, began) = (AtomicUsize::new(0), Instant::now());
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let keeps_going = std::env::var_os("ELASTIC_WORLDS_KEEP_GOING").is_some();
    let work = || {
        let mut results = Vec::new();
        while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            let result = live(&scenario, *seed);
            if result.is_err() && !keeps_going {
                next.store(seeds.len(), Ordering::Relaxed);
            }
            results.push(result);
        }
        results
    };
    let results: Vec<Result<Ending, String>> = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no panic")).collect()
    });
    let failures =
        Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err().cloned()));
    let excuses = Vec::from_iter(results.iter().flatten().flat_map(|end| end.excuses.clone()));
    let spent = began.elapsed().as_secs_f64();
    eprintln!("worlds: {} in {spent:.1} s, {} broken", results.len(), failures.len());
    let lossless = results.iter().flatten().filter(|end| end.excuses.is_empty());
    LostSteps::of(&scenario).print_needless(lossless.map(|end| end.seed));
    let too_frequent = invariants::too_frequent(&excuses, results.len());
    failures.iter().filter_map(|failure| failure.lines().next()).for_each(|why| eprintln!("{why}"));
    assert!(failures.is_empty(), "{}", failures[..failures.len().min(MAX_FAILURES)].join("\n"));
    assert!(too_frequent.is_empty(), "these excuses apply too often: {too_frequent:?}");
}

/// The seeds that `ELASTIC_WORLDS` names, or else `default`.
fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(range) = std::env::var("ELASTIC_WORLDS") else { return default };
    let bounds =
        range.split_once("..").and_then(|(from, to)| from.parse().ok().zip(to.parse().ok()));
    bounds.map(|(from, to)| from..to).expect("ELASTIC_WORLDS=FROM..TO")
}

#[test]
fn worlds_that_were_wrong_once() {
    check(storm, PINNED);
    // GN-4: all ranks are replaced while their nodes still renew their leases.
    check(long::scenario, [1891, 5377, 9930]);
    // GN-4: the only rank hangs after its abort, while its node renews its lease.
    check(long::scenario, [382]);
    // STOP-1: a standby with a stale shard displaces a rank whose first step is not reported yet.
    check(long::scenario, [5785]);
    // LIVE-1: leavers form a generation to save a step that is saved already.
    // LIVE-3: a leaver that is planned out is lost during its last step.
    check(long::scenario, [20992, 21174, 22468]);
    // STORE-1: a disk fills up while the leader still probes its node's log.
    check(failing_storage::scenario, [352, 660]);
}

#[test]
fn worlds() {
    check_worlds(seeds(0..12));
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_more_worlds() {
    check_worlds(12..200);
}

fn check_worlds(seeds: Range<u64>) {
    check(long::scenario, seeds.clone());
    check(storm, seeds.clone());
    check(failing_storage::scenario, seeds.step_by(4));
}

#[test]
fn one_seed_is_one_world() {
    let history = |seed| live(&storm, seed).map(|end| (end.at, end.history));
    assert_eq!(history(7), history(7));
    assert_ne!(history(7), history(8));
}

#[test]
fn long_phases_need_no_other_timeouts() {
    check(long::with_default_timeouts, 0..2);
}

#[test]
fn each_node_sends_its_indexes_once_and_verifies_only_its_own_shards() {
    let settings = Settings {
        nodes: 8,
        min_nodes: 8,
        max_nodes: 8,
        micro_batches: None,
        steps: 6,
        save_every: 1,
        keep_latest_k: 1,
        sharding: Sharding::Zero3,
        parallel: Parallel::default(),
        step_micros: 10_000_000,
    };
    let mut world = World::new(1, settings, timeouts());
    // The first shard of a save waits for the last one through dozens of heartbeats.
    world.set_phase_length(job::activity::Phase::Saving, 4_000_000);
    while !world.is_finished() {
        world.step();
        assert!(world.now() < END, "{}", world.standing());
    }
    for node in 0..8 {
        let costs = world.costs(node);
        let sent = if world.leaders() == [node] { 0 } else { 6 };
        assert_eq!((costs.shards_written, costs.indexes_sent), (6, sent), "node {node}");
        // The first checkpoint retires none, and the job may end before the last is verified.
        assert!((4..=5).contains(&costs.shards_read), "node {node}: {costs:?}");
    }
}
