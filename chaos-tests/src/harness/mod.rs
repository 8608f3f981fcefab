//! Runs of `elastic run --standalone N` under faults: real processes, real
//! signals, files as users have them. Start with [`Run::start`]. A run is a [`Fleet`] with a
//! launcher. Tests that start and restart each node themselves use a fleet directly.
//!
//! These are test fixtures around the [`chaos`] library, and panic with what they saw. A run's
//! folder stays when its test fails, and its processes never do. The `limit` of a wait is a period
//! of [`Patience`]: it starts again while the job makes progress.

mod cache;
mod fault;
mod fleet;
mod pacer;
mod patience;
mod programs;

use std::{
    collections::BTreeMap,
    fs,
    ops::Deref,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use actors::breakpoint;
use chaos::{Cluster, Group, Nodes};
use job::activity::Phase;
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use cache::cached;
pub use chaos::{
    Event, History, Line, Place, Process, Random, Resources, Role, SEED, Sockets, processes, send,
    shared_memory, wall_clock,
};
pub use fault::Fault;
pub use fleet::{Fleet, PACE_FILE};
pub use pacer::Pacer;
pub use patience::Patience;
pub use programs::{code_and_output, dataset, elastic, elastic_behind, program, programs};

/// What is trained, and with what.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Name of the run's folder.
    pub name: &'static str,
    /// Nodes on this machine.
    pub nodes: u32,
    /// `--min-nodes`.
    pub min_nodes: u32,
    /// Steps to train.
    pub steps: u64,
    /// Micro-batches of a step.
    pub micro_batches: u32,
    /// Tokens of a micro-batch.
    pub seq_len: u32,
    /// `training.seed`.
    pub seed: u64,
    /// Steps between checkpoints.
    pub checkpoint_interval: u64,
    /// The fake worker's program and the time that its micro-batches take; `None`
    /// is the real engine.
    pub fake: Option<(PathBuf, Duration)>,
    /// Further arguments. The real engine trains a model of width 32 unless they name a config
    /// file or set a `model` key other than `name`. A Python script replaces the engine.
    pub arguments: Vec<String>,
    /// Further environment variables.
    pub environment: Vec<(&'static str, String)>,
}

/// A group of nodes on this machine. Dropping it ends every process of it.
#[derive(Debug)]
pub struct Run {
    /// How it was started last.
    pub setup: Setup,
    group: Group,
    places: Vec<Place>,
    began: Instant,
    pacer: Option<Pacer>,
    // Dropped after the group, which would restart the nodes.
    fleet: Fleet,
    // One at a time under `cargo test`; nextest schedules by `.config/nextest.toml`.
    _alone: Option<MutexGuard<'static, ()>>,
}

/// `--summary` of the first node, as far as tests read it.
#[derive(Clone, Debug, Deserialize)]
pub struct Summary {
    pub outcome: String,
    pub weights_sha256: Option<String>,
    pub state_sha256: Option<String>,
    pub loss_sha256: Option<String>,
    pub weights_checksum: Option<String>,
    pub state_checksum: Option<String>,
    pub final_step: Option<u64>,
    pub accounting: BTreeMap<String, f64>,
    pub incidents: Vec<Value>,
}

/// The three digests that must not depend on placement or faults (TRAJ-1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// Of the weights.
    pub weights: String,
    /// Of the weights, moments and step.
    pub state: String,
    /// Of all losses.
    pub losses: String,
}

static ALONE: Mutex<()> = Mutex::new(());

/// The shortest step of a paced run, and the same while a test waits for its steps. A wait
/// polls at least every 50 ms, so it overshoots by two steps at most.
const SLOW_STEP: Duration = Duration::from_millis(250);
const FAST_STEP: Duration = Duration::from_millis(25);

impl Run {
    /// Starts a group in a new folder: `elastic run --standalone`.
    #[must_use]
    pub fn start(setup: Setup) -> Self {
        let mut run = Self::prepare(setup);
        run.launch();
        run
    }

    /// Starts a real trainer that takes four steps a second, except in [`Self::wait_step`] and
    /// [`Self::end`]. Its breakpoints are in the run's folder.
    #[must_use]
    pub fn start_paced(setup: Setup) -> Self {
        let mut run = Self::prepare(setup);
        run.launch_paced();
        run
    }

    /// [`Self::launch`], with the pace of [`Self::start_paced`].
    pub fn launch_paced(&mut self) {
        let file = self.folder().join(breakpoint::name(Phase::Computing));
        self.pacer.get_or_insert_with(|| Pacer::start(file, SLOW_STEP));
        self.launch();
    }

    /// Lets a paced run train faster during `action`.
    pub fn unpaced<T>(&self, action: impl FnOnce() -> T) -> T {
        self.pacer.iter().for_each(|pacer| pacer.set(FAST_STEP));
        let result = action();
        self.pacer.iter().for_each(|pacer| pacer.set(SLOW_STEP));
        result
    }

    /// Starts each node by itself, at places that may depend on the run's folder.
    #[must_use]
    pub fn start_each(setup: Setup, places: impl FnOnce(&Path) -> Vec<Place>) -> Self {
        let mut run = Self::prepare(setup);
        run.places = places(run.folder());
        run.launch();
        run
    }

    /// A run whose programs the caller starts.
    #[must_use]
    pub fn prepare(setup: Setup) -> Self {
        Self::new(setup, Some(ALONE.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    /// The digests of a run without faults. All tests share one such run for each setup.
    ///
    /// # Panics
    /// When it does not finish within `limit`.
    #[must_use]
    pub fn reference(setup: Setup, limit: Duration) -> Digests {
        const FILE: &str = "digests.json";
        let folder = cache::cached(&format!("{setup:?}"), |folder| {
            // The caller may hold a run of its own.
            let mut run = Self::new(setup, None);
            run.launch();
            let digests = serde_json::to_vec(&run.finish(limit)).expect("plain data");
            fs::write(folder.join(FILE), digests).expect("the cache can be written");
        });
        let digests = fs::read(folder.join(FILE)).expect("the cached digests");
        serde_json::from_slice(&digests).expect("the cached digests are JSON")
    }

    fn new(setup: Setup, alone: Option<MutexGuard<'static, ()>>) -> Self {
        let fleet = Fleet::new(setup.name);
        let group = Group::new(fleet.cluster().clone());
        Self {
            setup,
            group,
            places: Vec::new(),
            began: Instant::now(),
            pacer: None,
            fleet,
            _alone: alone,
        }
    }

    /// Gives the same command again, after the group ended.
    ///
    /// # Panics
    /// When the launcher still runs.
    pub fn launch(&mut self) {
        assert!(!self.group.is_launched(), "the launcher still runs");
        if let Some((_, time)) = &self.setup.fake {
            self.pace(*time);
        }
        if self.places.is_empty() {
            let mut command = command(&self.setup, self.folder(), &[]);
            command.arg("--summary").arg(self.folder().join("summary.json"));
            command.envs(self.pacer.as_ref().map(|_| (breakpoint::VARIABLE, self.folder())));
            self.group.launch(command, self.setup.nodes).expect("elastic starts");
        } else {
            let (setup, folder, places) =
                (self.setup.clone(), self.folder().to_owned(), self.places.clone());
            let node = move |index: usize| {
                let mut command = command(&setup, &folder, &places[index].prefix);
                command.args(["--node-id", &format!("n{}", index + 1)]);
                command.args(Place::arguments(&places, index)).args(["--token", TOKEN]);
                command.arg("--summary").arg(folder.join(summary(index)));
                Cluster::new(folder.clone()).adopt(&mut command);
                command
            };
            let count = self.places.len();
            self.group.supervise(Nodes::start(count, count, Box::new(node)));
        }
    }

    /// Every process of this run.
    #[must_use]
    pub fn processes(&self) -> Vec<Process> {
        self.group.cluster().processes()
    }

    /// Dead children of this run's processes that their parents did not wait for.
    #[must_use]
    pub fn zombies(&self) -> Vec<Pid> {
        self.group.cluster().zombies()
    }

    /// What `elastic status --json` prints, if a node answers.
    #[must_use]
    pub fn status(&self) -> Option<Value> {
        let output = self.client(&["status", "--json"]).output().expect("elastic status starts");
        output.status.success().then(|| serde_json::from_slice(&output.stdout).ok())?
    }

    /// The node that leads the control group, when the others and it agree on that.
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        let status = self.status()?;
        let leader = &status["status"]["leader"];
        let mut agents = status["agents"].as_array()?.iter();
        let itself = agents.find(|agent| agent["node"] == *leader)?;
        (itself["leader"] == *leader).then(|| leader.as_str().map(str::to_owned))?
    }

    /// The newest step that any rank applied.
    #[must_use]
    pub fn step(&self) -> u64 {
        self.group.cluster().step()
    }

    /// Waits until `seen` gives something.
    ///
    /// # Panics
    /// When it does not within `limit`, or the launcher ended.
    #[track_caller]
    pub fn wait<T>(&mut self, what: &str, limit: Duration, seen: impl Fn(&Self) -> Option<T>) -> T {
        self.patiently(limit, |limit| self.group.wait(what, limit, || seen(self)))
    }

    /// Waits until some rank applied `step`.
    #[track_caller]
    pub fn wait_step(&mut self, step: u64, limit: Duration) {
        self.patiently(limit, |limit| self.unpaced(|| self.group.wait_step(step, limit)));
    }

    /// SIGKILL to everything, the launcher first, as a power cut does.
    pub fn kill_all(&mut self) {
        assert!(self.group.kill_all(), "processes survive SIGKILL: {:?}", self.processes());
    }

    /// Waits for the launcher's end.
    ///
    /// # Panics
    /// When it does not end within `limit`.
    #[track_caller]
    pub fn end(&mut self, limit: Duration) -> ExitStatus {
        assert!(self.group.is_launched(), "no launcher runs");
        self.pacer = None;
        let status = Patience::new(self.folder(), limit).repeat(|limit| self.group.end(limit));
        self.expect(status)
    }

    /// Waits for a successful end: exit code 0, a summary, every step trained,
    /// and a history without contradictions. Returns the digests.
    ///
    /// # Panics
    /// Otherwise.
    #[track_caller]
    pub fn finish(&mut self, limit: Duration) -> Digests {
        let status = self.end(limit);
        assert!(status.success(), "the run ended with {status}\n{}", self.report());
        self.finished()
    }

    /// What [`Self::finish`] checks and returns, of a run that has ended.
    ///
    /// # Panics
    /// When it did not train every step, or left a history with contradictions.
    #[must_use]
    #[track_caller]
    pub fn finished(&self) -> Digests {
        let summary = self.summary();
        assert_eq!(summary.outcome, "finished", "{summary:?}\n{}", self.report());
        assert_eq!(summary.final_step, Some(self.setup.steps), "{}", self.report());
        self.history().check(self.setup.micro_batches, self.setup.steps);
        let digest = |found: Option<String>| found.expect("a finished run has digests");
        Digests {
            weights: digest(summary.weights_sha256),
            state: digest(summary.state_sha256),
            losses: digest(summary.loss_sha256),
        }
    }

    /// Checks that the seconds by kind add up to the job's time, within one percent (OBS-1).
    /// Nodes record an event some time after it happened, so that time has two bounds.
    ///
    /// # Panics
    /// Otherwise.
    #[track_caller]
    pub fn check_accounting(&self) {
        let (history, accounting) = (self.history(), self.summary().accounting);
        let seen = |line: &Value| line["seen"].as_f64().expect("a time") / 1e6;
        let now = std::time::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_secs_f64();
        let launched = now - self.age();
        let founded = seen(&history.events.first().expect("the founding is recorded").line);
        let last_step = history.steps.iter().filter(|line| line.step == self.setup.steps);
        let trained = last_step.map(|line| line.seen).min().expect("the last step") as f64 / 1e6;
        let finished = seen(history.of("job_finished").next().expect("the end is recorded"));
        let bounds = 0.99 * (trained - founded)..=1.01 * (finished - launched);
        let counted = accounting.values().sum::<f64>();
        eprintln!("{}: {counted:.3} of {bounds:.3?} s are accounted for", self.setup.name);
        assert!(bounds.contains(&counted), "OBS-1: {accounting:?}");
    }

    /// The summary of a node that saw the job finish, or else of any.
    ///
    /// # Panics
    /// When there is none.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let texts = (0..self.setup.nodes as usize)
            .map(summary)
            .filter_map(|name| fs::read(self.folder().join(name)).ok());
        let parse = |text: Vec<u8>| serde_json::from_slice(&text).expect("the summary is JSON");
        let all: Vec<Summary> = texts.map(parse).collect();
        let finished = all.iter().filter(|summary| summary.outcome == "finished");
        let finished = finished.min_by_key(|summary| summary.loss_sha256.is_none());
        let found = finished.or(all.first()).cloned();
        found.unwrap_or_else(|| panic!("no summary\n{}", self.report()))
    }

    /// The pid of the `--standalone` launcher, while it runs.
    #[must_use]
    pub fn launcher(&self) -> Option<Pid> {
        self.group.launcher()
    }

    /// Seconds since the first start.
    #[must_use]
    pub fn age(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    /// Where the run stands, for a panic's message.
    #[must_use]
    pub fn report(&self) -> String {
        format!(
            "after {:.1} s, folder {}\nprocesses {:?}\nrun.log:\n  {}",
            self.age(),
            self.folder().display(),
            self.processes(),
            self.group.cluster().last_output(30),
        )
    }

    #[track_caller]
    fn patiently<T>(&self, limit: Duration, wait: impl FnMut(Duration) -> Result<T, String>) -> T {
        self.expect(Patience::new(self.folder(), limit).repeat(wait))
    }

    #[track_caller]
    fn expect<T>(&self, result: Result<T, String>) -> T {
        match result {
            Ok(value) => value,
            Err(why) => panic!("{why}\n{}", self.report()),
        }
    }
}

/// `elastic run` without what says which nodes there are.
fn command(setup: &Setup, folder: &Path, prefix: &[String]) -> Command {
    let mut command = run_command(setup, folder, prefix);
    command.arg(format!("--job.dump_folder={}", folder.display())).process_group(0);
    command
}

/// `elastic run` with the keys of a setup, but no dump folder. `folder` is that of the [`Fleet`].
#[must_use]
pub fn run_command(setup: &Setup, folder: &Path, prefix: &[String]) -> Command {
    let mut command = elastic_behind(prefix);
    command
        .args(["run", "--min-nodes", &setup.min_nodes.to_string(), "--max-failures", "200"])
        .arg("--training.local_batch_size=1")
        .arg(format!("--training.steps={}", setup.steps))
        .arg(format!("--training.seed={}", setup.seed))
        .arg(format!("--checkpoint.interval={}", setup.checkpoint_interval))
        .args(&setup.arguments)
        .envs(setup.environment.iter().map(|(key, value)| (key, value)));
    let is_given = |key| setup.arguments.iter().any(|argument| argument.starts_with(key));
    if !is_given("--training.global_batch_size=") {
        command.arg(format!("--training.global_batch_size={}", setup.micro_batches));
    }
    // The doubles show more GPUs than a test needs.
    if is_given("--elastic.device=cuda") && !setup.arguments.iter().any(|it| it.contains("nproc")) {
        command.arg("--elastic.nproc_per_node=1");
    }
    if setup.arguments.iter().any(|argument| argument.ends_with(".py")) {
        return command;
    }
    command.arg(format!("--training.seq_len={}", setup.seq_len));
    if !is_given("--training.dataset_path=") {
        command.arg(format!("--training.dataset_path={}", dataset().display()));
    }
    if let Some((program, _)) = &setup.fake {
        command
            .arg(format!("--elastic.worker_bin={}", program.display()))
            .env(crate::fake::PACE, folder.join(PACE_FILE));
    } else if !setup.arguments.iter().any(|argument| chooses_model(argument)) {
        command.args(["--model.dim=32", "--model.hidden_dim=64"]);
    }
    command
}

fn chooses_model(argument: &str) -> bool {
    argument.ends_with(".toml")
        || argument.strip_prefix("--model.").is_some_and(|key| !key.starts_with("name"))
}

/// Where a node writes its summary, as the launcher names it.
fn summary(index: usize) -> String {
    match index {
        0 => "summary.json".into(),
        more => format!("summary.n{}.json", more + 1),
    }
}

/// The join secret of nodes that are started one by one.
const TOKEN: &str = "E1.00112233445566778899aabbccddeeff";

impl Deref for Run {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        &self.fleet
    }
}
