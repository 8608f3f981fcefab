//! BLAME-1: worlds in which workers report a fatal error or crash. One bad node never ends the job, and an
//! error that is not a node's ends the job and blames no node.

use job::{state::Phase, vocabulary::Event};
use job_types::Step;
use layouts::{Sharding, mesh::Parallel};
use world::{ErrorScope, Random, Settings, WorkerError};

use crate::{
    scripted::{SECOND, Script, endless},
    seeds,
};

/// The default of `elastic.max_failures`.
const MAX_FAILURES: u32 = 10;

/// When the error first occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Onset {
    BeforeReady,
    FirstStep,
    Later,
    /// The job is stopped, and its new workers fail before they are ready.
    ResumeBeforeReady,
    /// The same, but they fail in their first step.
    ResumeFirstStep,
}

struct Case {
    job: Script,
    random: Random,
    settings: Settings,
    onset: Onset,
    crashes: bool,
    about: String,
}

impl Case {
    fn new(seed: u64, onsets: &[Onset]) -> Self {
        let mut random = Random::new(seed);
        let nodes = random.range(2, 6) as u32;
        let spare_nodes = if random.percent(50) { 0 } else { random.range(0, 4) as u32 };
        let sharding = if random.percent(50) { Sharding::Replicated } else { Sharding::Zero3 };
        let settings = Settings {
            min_nodes: nodes.saturating_sub(spare_nodes).max(2),
            save_every: random.range(3, 8),
            parallel: Parallel::default(),
            ..endless(nodes as usize, sharding)
        };
        let onset = onsets[seed as usize % onsets.len()];
        let about = format!("seed={seed}: {onset:?}, {settings:?}");
        let mut job = Script::new(seed, settings.clone());
        job.world.set_max_failures(MAX_FAILURES);
        let is_in_step = !matches!(onset, Onset::BeforeReady | Onset::ResumeBeforeReady);
        let crashes = is_in_step && (seed as usize / onsets.len()) % 2 == 1;
        Self { job, random, settings, onset, crashes, about }
    }

    /// Runs the job up to the onset, and injects the error.
    fn inject(&mut self, scope: ErrorScope, is_transient: bool) {
        let from = match self.onset {
            Onset::BeforeReady => None,
            Onset::FirstStep => Some(0),
            Onset::Later => {
                self.job.train(self.random.range(2, 20));
                Some(self.job.applied + 1)
            }
            Onset::ResumeBeforeReady | Onset::ResumeFirstStep => {
                self.job.train(5);
                self.job.world.stop_job(0);
                self.job.event(|event| matches!(event, Event::JobStopped { .. }).then_some(()));
                (self.onset == Onset::ResumeFirstStep).then_some(0)
            }
        };
        let error =
            WorkerError { scope, from: from.map(Step), is_transient, crashes: self.crashes };
        self.about += &format!(", {error:?}");
        println!("{}", self.about);
        self.job.events.clear();
        self.job.world.set_worker_error(error);
    }

    /// The nodes that were refused or excluded.
    fn blamed(&self) -> Vec<usize> {
        let world = &self.job.world;
        let is_blamed = |number: &usize| {
            self.job.events.iter().any(|event| match event {
                Event::NodeRefused { node, .. } | Event::NodeExcluded { node, .. } => {
                    node == world.name(*number)
                }
                _ => false,
            })
        };
        (0..world.nodes()).filter(is_blamed).collect()
    }

    fn count(&self, select: impl Fn(&Event) -> bool) -> usize {
        self.job.events.iter().filter(|event| select(event)).count()
    }
}

fn failure(job: &Script) -> Option<&str> {
    match &job.world.state()?.phase {
        Phase::Failed { why, final_: true } => Some(why),
        _ => None,
    }
}

const ALL_ONSETS: [Onset; 5] = [
    Onset::BeforeReady,
    Onset::FirstStep,
    Onset::Later,
    Onset::ResumeBeforeReady,
    Onset::ResumeFirstStep,
];

#[test]
fn blame_1_one_bad_node_never_ends_the_job() {
    check_one_bad_node(seeds(0..8));
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_blame_1_more_bad_nodes() {
    check_one_bad_node(8..30);
}

fn check_one_bad_node(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut case = Case::new(seed, &ALL_ONSETS);
        let bad = case.random.range(0, case.settings.nodes as u64 - 1) as usize;
        let is_transient = case.random.percent(30);
        case.inject(ErrorScope::Node(bad), is_transient);
        // Its launcher starts it again, whatever the exit code.
        let is_needed = case.settings.min_nodes as usize == case.settings.nodes;
        // With the pauses between restarts, `MAX_FAILURES` crashes take over a minute.
        let seconds = if case.crashes && is_needed && !is_transient { 120 } else { 45 };
        let end = case.job.world.now() + seconds * SECOND;
        case.job.until(|job| {
            job.world.bring_back(bad);
            job.world.now() > end || failure(job).is_some()
        });
        assert_eq!(failure(&case.job), None, "{}", case.about);

        let blamed = case.blamed();
        assert!(blamed.iter().all(|node| *node == bad), "{blamed:?} are blamed: {}", case.about);
        let fails_in_step = matches!(case.onset, Onset::FirstStep | Onset::Later);
        if fails_in_step && (is_transient || is_needed) {
            assert_eq!(blamed.is_empty(), is_transient, "{}", case.about);
        }
        if is_needed && !is_transient {
            case.job.world.destroy(bad);
            case.job.world.add_node();
        }
        case.job.train(3);
    }
}

#[test]
fn blame_1_an_error_of_the_job_ends_it_and_blames_no_node() {
    for seed in seeds(0..30) {
        let onsets = [Onset::BeforeReady, Onset::FirstStep, Onset::Later, Onset::ResumeFirstStep];
        let mut case = Case::new(seed, &onsets);
        let has_ranks = case.onset != Onset::BeforeReady;
        let scope = match has_ranks && case.random.percent(50) {
            true => ErrorScope::Sample(case.random.range(0, 99) as usize),
            false => ErrorScope::All,
        };
        case.inject(scope, false);
        case.job.until(|job| failure(job).is_some());
        let why = failure(&case.job).unwrap_or_default();
        let cause = if case.crashes { "the last one: lost worker" } else { WorkerError::TEXT };
        assert!(why.contains(cause), "{why}: {}", case.about);
        assert_eq!(case.blamed(), [0; 0], "{}", case.about);

        let exits = case.count(|event| match event {
            Event::NodeEvicted { cause, .. } => cause.contains(WorkerError::TEXT),
            _ => false,
        });
        let most = match (case.onset, scope) {
            (Onset::BeforeReady | Onset::FirstStep, ErrorScope::All) => 0,
            (Onset::FirstStep, _) => 2,
            _ => (MAX_FAILURES as usize + 2) * case.settings.nodes,
        };
        assert!(exits <= most, "nodes exited {exits} times: {}", case.about);
    }
}

#[test]
fn blame_1_a_resumed_job_outlasts_an_outage_in_which_no_worker_starts() {
    check_outage(seeds(0..2));
}

#[test]
#[ignore = "campaign: more seeds"]
fn campaign_blame_1_more_outages_in_which_no_worker_starts() {
    check_outage(2..6);
}

fn check_outage(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut case = Case::new(seed, &[Onset::ResumeBeforeReady]);
        case.inject(ErrorScope::All, false);
        let end = case.job.world.now() + 90 * SECOND;
        case.job.until(|job| job.world.now() > end || failure(job).is_some());
        assert_eq!(failure(&case.job), None, "{}", case.about);
        assert_eq!(case.blamed(), [0; 0], "{}", case.about);
        case.job.world.clear_worker_error();
        case.job.train(3);
    }
}
