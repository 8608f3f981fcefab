//! What a seed decides: the job, and its faults.

use std::time::Duration;

use chaos_tests::harness::Random;
use gpu_tests::real_nccl::SeenBy;

/// The tutorial's `min_nodes`.
pub(super) const MIN_NODES: usize = 3;

/// A step that is cheap to repeat, and one that is worth waiting for.
const SHORT_STEP: Duration = Duration::from_secs(2);
pub(super) const LONG_STEP: Duration = Duration::from_secs(20);

/// The shortest notice of the three clouds.
pub(super) const NOTICE: Duration = Duration::from_secs(30);

/// More than the heartbeat timeout, and a tenth of a long step.
pub(super) const SHORT_PAUSE: Duration = Duration::from_secs(2);
pub(super) const SHORT_PAUSES: [Kind; 2] =
    [Kind::PauseWorker(SHORT_PAUSE), Kind::PauseNode(SHORT_PAUSE)];

#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) job: Job,
    pub(super) faults: Vec<Fault>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    pub(super) trainer: Trainer,
    /// Whose socket settings NCCL chooses: a value of `REAL_NCCL_CLOUD`.
    pub(super) cloud: &'static str,
    /// At the start.
    pub(super) nodes: usize,
    pub(super) gpus_per_node: usize,
    /// About how long a step takes on [`MIN_NODES`].
    pub(super) step: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trainer {
    Engine,
    ShardedScript,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    pub(super) phase: Phase,
    /// Counts through the nodes that train, and then through their GPUs.
    pub(super) victim: usize,
    /// How far into its step a fault of `FirstStep` or `Compute` comes.
    pub(super) percent: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The node's link goes down for good, and its processes freeze.
    Freeze,
    /// The node's link goes down for good, and its processes are killed.
    PowerOff,
    /// All machines but the victim get a [`NOTICE`] at once, which leaves fewer than [`MIN_NODES`].
    /// Their replacements come only after they are gone.
    MassNotice,
    PauseWorker(Duration),
    PauseNode(Duration),
    /// A sticky error in one worker.
    GpuError(SeenBy),
    /// The same in all later workers of that GPU. Only launches and matmuls fail its canary.
    BadGpu(SeenBy),
    /// A sticky error in every worker.
    SharedGpuError(SeenBy),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Before the worker is ready.
    Start,
    /// While NCCL creates the job's first communicator.
    FirstInit,
    FirstStep,
    /// While NCCL creates a communicator for a node that comes or goes.
    LaterInit,
    Compute,
    /// Half of a message has left the victim's socket.
    Transfer,
    /// While state moves for a node that comes or goes.
    Reshard,
    Save,
}

impl Phase {
    const EARLY: [Self; 3] = [Self::Start, Self::FirstInit, Self::FirstStep];
    const LATER: [Self; 6] =
        [Self::LaterInit, Self::Compute, Self::Transfer, Self::Transfer, Self::Reshard, Self::Save];

    /// Whether it comes only once, before the first step is complete.
    pub(super) fn is_early(self) -> bool {
        Self::EARLY.contains(&self)
    }
}

impl Scenario {
    /// Each start of a Python worker takes seconds of CPU time, so scripts get fewer GPUs and faults.
    /// Every scenario ends with a mass notice.
    pub(super) fn from_seed(seed: u64) -> Self {
        let random = &mut Random::from(seed);
        let is_script = random.below(4) == 0;
        let has_long_steps = random.below(6) == 0;
        let job = Job {
            trainer: if is_script { Trainer::ShardedScript } else { Trainer::Engine },
            cloud: pick(random, &["aws", "gcp"]),
            nodes: MIN_NODES + random.below(2),
            gpus_per_node: if random.below(if is_script { 8 } else { 3 }) == 0 { 2 } else { 1 },
            step: if has_long_steps { LONG_STEP } else { SHORT_STEP },
        };
        let mut faults = Vec::new();
        if has_long_steps {
            let kind = pick(random, &SHORT_PAUSES);
            faults.push(Fault { kind, ..Fault::draw(random, &[Phase::Compute]) });
        } else if random.below(3) > 0 {
            faults.push(Fault::draw(random, &Phase::EARLY));
        }
        let count = if is_script || has_long_steps { 2 } else { 3 };
        faults.resize_with(count, || Fault::draw(random, &Phase::LATER));
        faults.push(Fault { kind: Kind::MassNotice, ..Fault::draw(random, &[Phase::Compute]) });
        Self { job, faults }
    }
}

impl Fault {
    fn draw(random: &mut Random, phases: &[Phase]) -> Self {
        let pause = random.pause(1000, 8000);
        let seen_by = pick(
            random,
            &[SeenBy::Launch, SeenBy::Cublas, SeenBy::Query, SeenBy::Synchronize, SeenBy::Nccl],
        );
        let kinds = [
            Kind::Freeze,
            Kind::Freeze,
            Kind::PowerOff,
            Kind::PauseWorker(pause),
            Kind::PauseNode(pause),
            Kind::GpuError(seen_by),
            Kind::GpuError(seen_by),
            Kind::BadGpu(seen_by),
            Kind::SharedGpuError(seen_by),
        ];
        Self {
            kind: pick(random, &kinds),
            phase: pick(random, phases),
            victim: random.below(24),
            percent: 10 + random.below(60) as u32,
        }
    }
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len())]
}
