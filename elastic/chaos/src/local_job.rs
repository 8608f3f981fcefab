//! One run of the user's job on this machine. Like a cluster scheduler, it starts, restarts and
//! replaces nodes, which are given by index. It follows the job's progress in the nodes' logs.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actors::{agent::Request, observer::LogReader};
use job::vocabulary::Event;
use job_types::finish::FinalReport;
use report::Events;
use serde::Deserialize;

use crate::{
    Cluster, Error, Experiment, Nodes, Place,
    cluster::OUTPUT,
    disk::Disk,
    nodes::{node_index, node_name},
    outputs,
    pauses::{self, Conditions},
    proxy::Network,
    subnet::Subnet,
};

/// Files in a node's fault folder.
pub(crate) const FLIP: &str = "flip-gradient";
pub(crate) const NOTICE: &str = "preemption-notice";

const FAULTS: &str = "faults";
const POLL: Duration = Duration::from_millis(20);
const REQUEUE_DELAY: Duration = Duration::from_secs(1);
const EXIT_USAGE: i32 = 2;
const EXIT_DO_NOT_REQUEUE: i32 = 3;

/// A line of `metrics.jsonl`.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(crate) struct Step {
    #[serde(skip)]
    pub(crate) node: usize,
    /// When the step was logged, in microseconds since the Unix epoch. `micros` is its duration.
    pub(crate) seen: u64,
    pub(crate) generation: u64,
    pub(crate) step: u64,
    pub(crate) loss: Option<f32>,
    pub(crate) micros: u64,
}

/// Runs after each poll, with its new events.
pub(crate) type Tick<'a> = dyn FnMut(&mut LocalJob, &[Event]) -> Result<(), String> + 'a;

struct Machine {
    /// Whether the machine is allocated to the job. It may still be down.
    present: bool,
    /// The number of faults that keep the node from starting.
    holds: u32,
    exited: Option<Instant>,
    metrics: LogReader,
    log: LogReader,
    /// By how much its agent has stretched its timeouts (GRAY-2).
    timeout_factor: u32,
}

enum Addresses {
    Direct(Subnet),
    Proxied(Network),
}

pub(crate) struct LocalJob<'a> {
    pub(crate) experiment: &'a Experiment,
    pub(crate) cluster: Cluster,
    pub(crate) events: Events,
    pub(crate) steps: Vec<Step>,
    pub(crate) latest: Step,
    pub(crate) max_step: u64,
    pub(crate) result: Option<FinalReport>,
    /// The step at which [`Self::finish_early`] stopped the job.
    pub(crate) stopped_early: Option<u64>,
    /// The start of the current wait for a step, which [`Experiment::timeout`] limits.
    pub(crate) waiting_since: Instant,
    /// When a disk or a bucket last had an outage.
    pub(crate) outage_at: Option<Instant>,
    /// Intercepts I/O in the dump folder, if the scenario has disk faults.
    pub(crate) disk: Option<Arc<Disk>>,
    /// The URL of the checkpoint folder, unless that is in the dump folder.
    pub(crate) bucket: Option<String>,
    pub(crate) conditions: Conditions,
    /// Whether a script records its [`outputs`].
    pub(crate) is_rehearsal: bool,
    nodes: Option<Nodes>,
    machines: Vec<Machine>,
    /// How often each machine was replaced.
    replacements: Arc<[AtomicU32]>,
    addresses: Addresses,
}

impl<'a> LocalJob<'a> {
    /// `nodes` of `capacity` machines are present at first.
    pub(crate) fn new(
        experiment: &'a Experiment,
        folder: PathBuf,
        (nodes, capacity): (usize, usize),
        proxied: bool,
    ) -> Result<Self, Error> {
        let addresses = match proxied {
            true => {
                Network::with_workers(capacity, experiment.workers, &folder).map(Addresses::Proxied)
            }
            false => Subnet::reserve().map(Addresses::Direct),
        };
        let addresses = addresses.map_err(|error| format!("cannot listen on loopback: {error}"))?;
        let (cluster, mut machines) = (Cluster::new(folder), Vec::new());
        for node in 0..capacity {
            let faults = fault_folder(cluster.folder(), node);
            fs::create_dir_all(&faults)
                .map_err(|error| format!("cannot create {}: {error}", faults.display()))?;
            let [metrics, log] = readers(&cluster.node_folder(&node_name(node)));
            let present = node < nodes;
            machines.push(Machine {
                present,
                holds: 0,
                exited: None,
                metrics,
                log,
                timeout_factor: 1,
            });
        }
        Ok(Self {
            experiment,
            cluster,
            events: Events::default(),
            steps: Vec::new(),
            latest: Step::default(),
            max_step: 0,
            result: None,
            stopped_early: None,
            waiting_since: Instant::now(),
            outage_at: None,
            disk: None,
            bucket: None,
            conditions: Conditions::default(),
            is_rehearsal: false,
            nodes: None,
            machines,
            replacements: (0..capacity).map(|_| AtomicU32::new(0)).collect(),
            addresses,
        })
    }

    /// Lets the dump folder have outages, from the next launch on.
    pub(crate) fn intercept_disk(&mut self) -> Result<(), Error> {
        self.disk = Some(Disk::new(self.cluster.folder(), &[FAULTS, OUTPUT])?);
        Ok(())
    }

    /// Starts all present machines with these further arguments.
    pub(crate) fn launch(&mut self, mut arguments: Vec<String>) -> Result<(), Error> {
        arguments.extend(self.bucket.iter().map(|url| format!("--checkpoint.folder={url}")));
        let places: Vec<Place> = match &self.addresses {
            Addresses::Direct(subnet) => self.all().map(|node| subnet.place(node)).collect(),
            Addresses::Proxied(network) => {
                arguments.push("--elastic.tensor_transport=tcp".into());
                network.places()
            }
        };
        let (base, cluster) = (Arc::clone(&self.experiment.command), self.cluster.clone());
        let (replacements, notices) = (Arc::clone(&self.replacements), self.experiment.notices);
        let script_folder = self.is_rehearsal.then(|| self.script_folder());
        let command = move |node| {
            let (mut command, folder) = (base(node), cluster.folder());
            let faults = fault_folder(folder, node);
            let notice =
                format!("--elastic.preemption_notice=file:{}", faults.join(NOTICE).display());
            command
                .args(notices.then_some(notice))
                .args(["--node-id", &name(&replacements, node)])
                .args(Place::arguments(&places, node))
                .args(&arguments)
                .arg(format!("--job.dump_folder={}", folder.display()))
                .envs(script_folder.iter().map(|folder| (outputs::VARIABLE, folder)))
                .env(dcp::fault::VARIABLE, &faults)
                .env("ELASTIC_FAULT_FLIP_GRADIENT", faults.join(FLIP))
                .env(actors::breakpoint::VARIABLE, faults);
            cluster.adopt(&mut command);
            command
        };
        let count = self.machines.len();
        let initially_running = 0;
        let start = move || Nodes::start(count, initially_running, Box::new(command));
        self.nodes = Some(match &self.disk {
            None => start(),
            Some(disk) => disk.attach(start).map_err(|error| {
                format!(
                    "disk faults need seccomp user notifications, which this system refuses \
                     ({error}): use storage-full and storage-error instead"
                )
            })?,
        });
        self.all().for_each(|node| self.schedule(node));
        self.waiting_since = Instant::now();
        Ok(())
    }

    /// Waits a moment, and returns the events since the last call.
    pub(crate) fn poll(&mut self) -> Result<Vec<Event>, Error> {
        std::thread::sleep(POLL);
        if self.experiment.interrupted.load(Relaxed) {
            return Err(Error::Interrupted);
        }
        // Check for exits before reading the logs, so that the logs of exited nodes are complete.
        let have_exited = self.nodes.as_ref().is_some_and(|nodes| {
            self.wanted().count() > 0 && self.wanted().all(|node| nodes.exit_code(node) == Some(0))
        });
        let mut events = Vec::new();
        for (node, machine) in self.machines.iter_mut().enumerate() {
            let folder = self.cluster.node_folder(&name(&self.replacements, node));
            events.extend(self.events.read(&folder)?);
            machine.metrics.read(|line| {
                let Ok(step) = serde_json::from_str::<Step>(line) else { return };
                self.steps.push(Step { node, ..step });
                self.max_step = self.max_step.max(step.step);
                self.latest = std::cmp::max_by_key(self.latest, step, |step| step.seen);
                self.waiting_since = Instant::now();
            })?;
        }
        self.record_timeout_factor();
        for event in &events {
            match event {
                Event::JobFinished { report, .. } => self.result = Some(report.clone()),
                Event::NodeRefused { node, .. } if !self.steps.is_empty() => {
                    if let Some(node) = self.all().find(|index| self.name(*index) == node.as_str())
                    {
                        self.replace(node);
                    }
                }
                Event::JobFailed { why, final_: true, .. } => {
                    return Err(Error::Job(format!("the job failed: {why}")));
                }
                _ => {}
            }
        }
        if self.result.is_some() {
            self.all().for_each(|node| self.schedule(node));
            return Ok(events);
        }
        if have_exited && !self.any_running() {
            return Err(self.stuck("all nodes exited with code 0, but none logged the job's end"));
        }
        self.all().try_for_each(|node| self.requeue(node))?;
        if self.waiting_since.elapsed() > self.experiment.timeout {
            let (seconds, step) = (self.experiment.timeout.as_secs_f64(), self.latest.step);
            return Err(self.stuck(&format!("no progress for {seconds} s after step {step}")));
        }
        Ok(events)
    }

    fn record_timeout_factor(&mut self) {
        for node in self.all() {
            let is_running = self.is_running(node);
            let Machine { log, timeout_factor: factor, .. } = &mut self.machines[node];
            _ = log.read(|line| *factor = pauses::timeout_factor(line).unwrap_or(*factor));
            if !is_running {
                *factor = 1;
            }
        }
        let factor = self.machines.iter().map(|machine| machine.timeout_factor).fold(1, u32::max);
        let factors = &mut self.conditions.timeout_factors;
        if factors.last().is_none_or(|(_, last)| *last != factor) {
            factors.push((actors::clock::timestamp().0, factor));
        }
    }

    /// Polls until `done`, or until the job has finished.
    pub(crate) fn wait(
        &mut self,
        tick: &mut Tick,
        done: impl Fn(&Self) -> bool,
    ) -> Result<(), Error> {
        while self.result.is_none() && !done(self) {
            let events = self.poll()?;
            tick(self, &events)?;
        }
        Ok(())
    }

    /// Waits for the nodes of a finished job, one of which may still export its weights.
    pub(crate) fn wait_for_exit(&mut self, tick: &mut Tick) -> Result<(), Error> {
        let began = Instant::now();
        while self.any_running() && self.undisturbed_since(began) < self.experiment.timeout {
            let events = self.poll()?;
            tick(self, &events)?;
        }
        Ok(())
    }

    /// Only a finished job reports digests, so this stops it and restarts it for one last step.
    pub(crate) fn finish_early(&mut self, tick: &mut Tick) -> Result<(), Error> {
        let stops = |job: &Self| {
            job.events.iter().filter(|e| matches!(e, Event::JobStopped { .. })).count()
        };
        let before = stops(self);
        let began = Instant::now();
        let grace = self.experiment.timeouts.join;
        self.wait(tick, |job| job.have_all_joined() || began.elapsed() > grace)?;
        while self.result.is_none() && stops(self) == before {
            self.ask_to_stop();
            let asked = Instant::now();
            self.wait(tick, |job| stops(job) > before || asked.elapsed() > grace)?;
            if self.undisturbed_since(began) > self.experiment.timeout + grace {
                return Err(self.stuck("the job did not stop when asked to"));
            }
        }
        self.all().for_each(|node| self.keep_down(node));
        self.waiting_since = Instant::now();
        let stopped = Instant::now();
        self.wait(tick, |job| !job.any_running() || job.undisturbed_since(stopped) > grace)?;
        if self.result.is_some() {
            return Ok(());
        }
        self.nodes = None; // Dropping the supervisor kills the remaining agents.
        self.poll()?;
        self.all().for_each(|node| self.allow_start(node));
        // A full disk may have kept the last steps out of the metrics.
        let saved = self.events.iter().filter_map(|event| match event {
            Event::CheckpointCommitted { step, .. } => Some(step.0),
            _ => None,
        });
        let last = (saved.fold(self.max_step, u64::max) + 1).min(self.experiment.steps);
        self.stopped_early = Some(last.saturating_sub(1));
        self.launch(vec![format!("--training.steps={last}")])?;
        self.wait(tick, |job| job.max_step > last)?;
        match self.result {
            Some(_) => Ok(()),
            None => Err(self.stuck(&format!("the restarted job ignored training.steps = {last}"))),
        }
    }

    /// An agent that is still joining would start a stopped job again.
    pub(crate) fn have_all_joined(&self) -> bool {
        self.wanted().all(|node| !self.cluster.workers(&self.name(node)).is_empty())
    }

    /// Lets the nodes of a stopped job start again, although they have exited with code 0.
    pub(crate) fn requeue_all(&self) {
        if let Some(nodes) = &self.nodes {
            self.all().for_each(|node| nodes.requeue(node));
        }
    }

    pub(crate) fn ask_to_stop(&self) {
        self.wanted().find_map(|node| self.cluster.ask(&self.name(node), &Request::Stop));
    }

    /// The time since `began`, or since the last outage after it.
    fn undisturbed_since(&self, began: Instant) -> Duration {
        self.outage_at.map_or(began, |at| at.max(began)).elapsed()
    }

    /// Restarts a node that exited with an error, or replaces it if a restart would not help.
    fn requeue(&mut self, node: usize) -> Result<(), Error> {
        let Some(nodes) = &self.nodes else { return Ok(()) };
        let Some(code) = nodes.exit_code(node).filter(|code| *code != 0) else { return Ok(()) };
        let name = self.name(node);
        let excused = self.outage_at.is_some_and(|at| at.elapsed() < self.experiment.timeouts.join);
        if self.steps.is_empty() && !excused {
            return Err(self.stuck(&format!("{name} exited with code {code}")));
        }
        if self.machines[node].exited.get_or_insert_with(Instant::now).elapsed() > REQUEUE_DELAY {
            self.machines[node].exited = None;
            if matches!(code, EXIT_USAGE | EXIT_DO_NOT_REQUEUE) {
                (self.experiment.log)(&format!("{name} exited with code {code}, and is replaced"));
                self.replace(node);
            }
            self.nodes.iter().for_each(|nodes| nodes.requeue(node));
        }
        Ok(())
    }

    fn stuck(&self, what: &str) -> Error {
        Error::Job(format!("{what}; the nodes' last output:\n  {}", self.cluster.last_output(5)))
    }

    pub(crate) fn all(&self) -> std::ops::Range<usize> {
        0..self.machines.len()
    }

    pub(crate) fn is_present(&self, node: usize) -> bool {
        self.machines[node].present
    }

    /// Whether the node should be running.
    pub(crate) fn is_wanted(&self, node: usize) -> bool {
        self.is_present(node) && self.machines[node].holds == 0
    }

    pub(crate) fn wanted(&self) -> impl Iterator<Item = usize> {
        self.all().filter(|node| self.is_wanted(*node))
    }

    pub(crate) fn is_running(&self, node: usize) -> bool {
        self.nodes.as_ref().is_some_and(|nodes| nodes.is_running(node))
    }

    pub(crate) fn any_running(&self) -> bool {
        self.all().any(|node| self.is_running(node))
    }

    /// Whether a node is in the latest mesh.
    pub(crate) fn is_training(&self, node: usize) -> bool {
        let mesh = self.events.iter().rev().find_map(|event| match event {
            Event::Planned { mesh, .. } => Some(mesh),
            _ => None,
        });
        mesh.into_iter().flatten().any(|name| name.as_str() == self.name(node))
    }

    /// The leader, as `node` sees it.
    pub(crate) fn leader(&self, node: usize) -> Option<usize> {
        node_index(&self.cluster.leader(&self.name(node))?)
    }

    pub(crate) fn network(&self) -> Option<&Network> {
        match &self.addresses {
            Addresses::Direct(_) => None,
            Addresses::Proxied(network) => Some(network),
        }
    }

    /// Makes the proxy hide the node's coming death: its peers get no TCP reset.
    pub(crate) fn silence(&self, node: usize) {
        if let Some(network) = self.network() {
            network.vanish(node);
        }
    }

    /// The file that switches a fault on for a node.
    pub(crate) fn fault_file(&self, node: usize, name: &str) -> PathBuf {
        fault_folder(self.cluster.folder(), node).join(name)
    }

    /// The folder that is shared with a script's processes. Disk faults do not affect it.
    pub(crate) fn script_folder(&self) -> PathBuf {
        self.cluster.folder().join(FAULTS)
    }

    /// The `NAME=value` that only the processes of this node have in their environment.
    pub(crate) fn env_entry(&self, node: usize) -> String {
        format!("{}={}", dcp::fault::VARIABLE, fault_folder(self.cluster.folder(), node).display())
    }

    pub(crate) fn checkpoints(&self) -> PathBuf {
        self.bucket.as_ref().map_or_else(|| self.cluster.folder().join("checkpoint"), PathBuf::from)
    }

    /// Puts a machine with an empty disk in the place of one that is not present.
    pub(crate) fn add(&mut self, node: usize) {
        if self.cluster.node_folder(&self.name(node)).exists() {
            self.replace(node);
        }
        self.machines[node].present = true;
        self.conditions.arrivals.push(actors::clock::timestamp().0);
        self.schedule(node);
    }

    /// Kills the node, and lets it start again with a new name and an empty disk.
    fn replace(&mut self, node: usize) {
        self.keep_down(node);
        self.cluster.kill_node(&self.name(node));
        self.replacements[node].fetch_add(1, Relaxed);
        let folder = self.cluster.node_folder(&self.name(node));
        let machine = &mut self.machines[node];
        [machine.metrics, machine.log] = readers(&folder);
        self.allow_start(node);
    }

    pub(crate) fn name(&self, node: usize) -> String {
        name(&self.replacements, node)
    }

    pub(crate) fn remove(&mut self, node: usize) {
        self.machines[node].present = false;
        self.schedule(node);
    }

    pub(crate) fn keep_down(&mut self, node: usize) {
        self.machines[node].holds += 1;
        self.schedule(node);
    }

    pub(crate) fn allow_start(&mut self, node: usize) {
        self.machines[node].holds -= 1;
        self.schedule(node);
    }

    /// Lets the node start if it is wanted and the job has not finished, or else holds it back.
    fn schedule(&self, node: usize) {
        if let Some(network) = self.network().filter(|_| self.is_wanted(node)) {
            network.reappear(node);
        }
        if let Some(nodes) = &self.nodes {
            nodes.hold(node, !self.is_wanted(node) || self.result.is_some());
        }
    }

    pub(crate) fn kill(&mut self) {
        self.nodes = None;
        self.cluster.kill_everything();
    }
}

impl Drop for LocalJob<'_> {
    fn drop(&mut self) {
        self.kill();
    }
}

fn readers(node: &Path) -> [LogReader; 2] {
    ["metrics.jsonl", "agent.log"].map(|name| LogReader::new(node.join(name)))
}

fn fault_folder(dump: &Path, node: usize) -> PathBuf {
    dump.join(FAULTS).join(node_name(node))
}

fn name(replacements: &[AtomicU32], node: usize) -> String {
    match replacements[node].load(Relaxed) {
        0 => node_name(node),
        count => format!("{}.{count}", node_name(node)),
    }
}
