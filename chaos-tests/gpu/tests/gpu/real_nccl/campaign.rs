//! Workers die, freeze, stall and get errors at random calls inside NCCL.

use chaos_tests::harness::{Random, Run, Setup};
use gpu_tests::real_nccl::{Action, CREATE, IMPORT, LAUNCH, Nccl, PIN};
use tempfile::TempDir;

use super::job::{NVLINK, SOCKETS, assert_continued_from_memory, setup, wait_for_mesh};
use crate::support::{LIMIT, python_environment, read};

const NODES: usize = 3;
const ACTIONS: [Action; 4] = [Action::Kill, Action::Stop, Action::Stall, Action::Fail];
/// Shorter than the default, and longer than a stall.
const TIMEOUT: &str = "elastic.step_timeout_s=15";

/// When a fault happens. Except for `Step`, another worker is killed first.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Step,
    /// While the survivors create their first communicator.
    Initialization,
    /// While they split it.
    Split,
    /// While their first operations connect to peers.
    LazyConnection,
    /// In the restarted worker, while it connects and the others train.
    JoinerInBackground,
    /// In a survivor, at the same time.
    MemberInBackground,
}

const PHASES: [Phase; 6] = [
    Phase::Step,
    Phase::Initialization,
    Phase::Split,
    Phase::LazyConnection,
    Phase::JoinerInBackground,
    Phase::MemberInBackground,
];

struct Campaign<'a> {
    run: Run,
    nccl: &'a Nccl,
    random: Random,
    has_nvlink: bool,
    /// Of one mesh, on each rank.
    communicators: usize,
}

impl Campaign<'_> {
    /// Which of NCCL's calls from now on falls into the phase.
    fn call(&mut self, phase: Phase) -> (&'static str, usize) {
        let (random, communicators) = (&mut self.random, self.communicators);
        match phase {
            Phase::Step => (LAUNCH, 1 + random.below(20)),
            Phase::Initialization => (CREATE, 1),
            Phase::Split => (CREATE, 2 + random.below(communicators - 1)),
            Phase::LazyConnection if self.has_nvlink => (IMPORT, 1 + random.below(8)),
            Phase::LazyConnection => (PIN, 1 + random.below(4)),
            Phase::JoinerInBackground => (CREATE, 1 + random.below(communicators)),
            Phase::MemberInBackground => (CREATE, communicators + 1 + random.below(communicators)),
        }
    }

    fn workers(&self) -> Vec<i32> {
        let workers = (1..=NODES).filter_map(|node| self.run.worker(&format!("n{node}")));
        workers.map(|worker| worker.pid.as_raw()).collect()
    }

    /// Arms a fault, and waits until it has happened.
    fn inject(&mut self, gpu: usize, (call, nth): (&str, usize), action: Action) {
        let before = self.nccl.victims().len();
        self.nccl.fault(gpu, call, nth, action);
        self.run.wait("the fault", LIMIT, |_| (self.nccl.victims().len() > before).then_some(()));
    }

    /// Returns whether the fault has happened: a joiner can arrive before its phase begins.
    fn round(&mut self, phase: Phase, action: Action) -> bool {
        let (workers, earlier, began) = (self.workers(), self.nccl.victims().len(), self.run.age());
        let (gpu, (call, nth)) = (self.random.below(NODES), self.call(phase));
        eprintln!("{phase:?}: {action:?} on GPU {gpu} at {call} {nth}");
        let launch = (LAUNCH, 1 + self.random.below(20));
        match phase {
            Phase::Step => self.inject(gpu, (call, nth), action),
            Phase::JoinerInBackground => {
                self.inject(gpu, launch, Action::Kill);
                self.nccl.fault(gpu, call, nth, action);
            }
            _ => {
                self.nccl.fault(gpu, call, nth, action);
                self.inject((gpu + 1) % NODES, launch, Action::Kill);
            }
        }
        // The second time, a fault that came during the first has had its effect.
        for _ in 0..2 {
            self.run.wait_step(self.run.step() + 3, LIMIT);
            wait_for_mesh(&mut self.run, NODES, 0);
            self.nccl.disarm(gpu);
        }

        let (victims, alive) = (self.nccl.victims().split_off(earlier), self.workers());
        let is_lost = |pid: &&i32| !alive.contains(pid) && !victims.contains(pid);
        assert_eq!(workers.iter().find(is_lost), None, "a bystander died\n{}", self.run.report());
        let happened = victims.len() > usize::from(phase != Phase::Step);
        eprintln!("  happened: {happened}; all train again after {:.0} s", self.run.age() - began);
        happened
    }
}

/// One fault in each phase. No other worker is lost, and no step.
fn check(nccl: &Nccl, setup: Setup, gpus_per_host: usize, phases: &[Phase]) {
    let mut run = Run::start(setup);
    wait_for_mesh(&mut run, NODES, 0);
    let count = |line: &str| line.split_once("communicators=")?.1.split(' ').next()?.parse().ok();
    let communicators = nccl.log().lines().rev().find_map(count).expect("a communicator");
    let has_nvlink = gpus_per_host == NVLINK;
    let mut campaign = Campaign { run, nccl, random: Random::seeded(), has_nvlink, communicators };
    let first = campaign.random.below(ACTIONS.len());
    let rounds = phases.iter().copied().zip(ACTIONS.into_iter().cycle().skip(first));
    let happened = rounds.filter(|(phase, action)| campaign.round(*phase, *action)).count();
    assert!(happened > phases.len() / 2, "only {happened} faults happened");
    assert_continued_from_memory(&campaign.run);
    let mut logs = (1..=NODES).map(|node| read(&campaign.run, &format!("nodes/n{node}/agent.log")));
    assert!(logs.any(|log| log.contains("were created in the background")));
}

fn check_engine(gpus_per_host: usize) {
    let nccl = Nccl::default();
    check(&nccl, setup(&nccl, NODES as u32, gpus_per_host, TIMEOUT), gpus_per_host, &PHASES);
}

fn check_sharded_python(gpus_per_host: usize, phases: &[Phase]) {
    const CRATE: &str = env!("CARGO_MANIFEST_DIR");
    let (nccl, site) = (Nccl::default(), TempDir::new().expect("a folder"));
    let mut setup = setup(&nccl, NODES as u32, gpus_per_host, "");
    setup.arguments =
        vec![format!("--{TIMEOUT}"), format!("{CRATE}/tests/gpu/real_nccl/sharded_job.py")];
    setup.environment.extend(python_environment(site.path()));
    check(&nccl, setup, gpus_per_host, phases);
}

#[test]
#[ignore = "campaign: 11 faults"]
fn campaign_the_engine_over_nvlink() {
    check_engine(NVLINK);
}

#[test]
#[ignore = "campaign: 11 faults"]
fn campaign_the_engine_over_sockets() {
    check_engine(SOCKETS);
}

#[test]
#[ignore = "campaign: 11 faults"]
fn campaign_sharded_python_over_nvlink() {
    check_sharded_python(NVLINK, &PHASES);
}

#[test]
#[ignore = "campaign: 5 faults"]
fn campaign_sharded_python_over_sockets() {
    // NCCL creates and splits communicators in the same way for both kinds of links.
    check_sharded_python(SOCKETS, &[Phase::Step, Phase::LazyConnection, Phase::LazyConnection]);
}
