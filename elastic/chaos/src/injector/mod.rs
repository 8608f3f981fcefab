//! Decides when each fault of a scenario fires, and on which node.

mod effect;

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    time::Instant,
};

use job::command::Event;
use serde::Serialize;

use crate::{
    Random, Scenario,
    local_job::LocalJob,
    scenario::{Fault, Kind, Node, Phase},
};
use effect::{Effect, latest_shard};

/// What became of a fault.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Injected {
    /// Its kind.
    pub kind: Kind,
    /// The node that it hit.
    pub node: Option<Node>,
    /// The phase that it waited for.
    pub phase: Option<Phase>,
    /// When it fired, in seconds since the first step.
    pub at_s: Option<f64>,
    /// The same in microseconds since the Unix epoch, as in the nodes' logs.
    pub timestamp: Option<u64>,
    /// Steps completed by then.
    pub step: Option<u64>,
    /// Whether there is evidence that it reached the job.
    pub took_effect: bool,
    /// That evidence, or why there is none.
    pub detail: String,
    #[serde(skip)]
    pub(crate) ended: u64,
    /// The step of a checkpoint that it damaged and the job did not reject.
    #[serde(skip)]
    pub(crate) damaged: Option<u64>,
}

pub(crate) struct Injector<'a> {
    scenario: &'a Scenario,
    pub(crate) began: Instant,
    results: Vec<Injected>,
    /// Faults whose time or step has not come.
    pending: Vec<usize>,
    /// Faults that are due, and wait for a phase or a checkpoint.
    armed: Vec<Armed>,
    active: Vec<(usize, Effect)>,
    last_fired: Instant,
    /// Reaching this step shows a recovery from the last fault.
    recovered_at: u64,
}

struct Armed {
    index: usize,
    since: Instant,
    /// Its breakpoints, by node.
    breakpoints: Vec<(usize, PathBuf)>,
}

impl<'a> Injector<'a> {
    pub(crate) fn new(scenario: &'a Scenario) -> Self {
        let result = |&Fault { kind, node, phase, .. }: &Fault| {
            let detail = "the run ended before it was due".into();
            Injected { kind, node, phase, detail, ..Injected::default() }
        };
        Self {
            scenario,
            began: Instant::now(),
            results: scenario.faults.iter().map(result).collect(),
            pending: (0..scenario.faults.len()).collect(),
            armed: Vec::new(),
            active: Vec::new(),
            last_fired: Instant::now(),
            recovered_at: 0,
        }
    }

    /// Ends the faults that are over, and fires those that are due.
    pub(crate) fn tick(&mut self, job: &mut LocalJob, events: &[Event]) -> Result<(), String> {
        let before = self.active.len();
        for (index, mut effect) in std::mem::take(&mut self.active) {
            match effect.is_over(job, events, &mut self.results[index]) {
                true => self.end(job, index, effect),
                false => self.active.push((index, effect)),
            }
        }
        if self.active.len() < before {
            self.active.iter().for_each(|(_, effect)| effect.impair(job));
        }
        let candidates = if self.scenario.paced { 1 } else { usize::MAX };
        let due = self.pending.iter().copied().take(candidates);
        for index in due.filter(|index| self.is_due(job, *index)).collect::<Vec<_>>() {
            self.pending.retain(|other| *other != index);
            self.armed.push(Armed { index, since: Instant::now(), breakpoints: Vec::new() });
        }
        for mut armed in std::mem::take(&mut self.armed) {
            if !self.try_fire(job, &mut armed)? {
                self.armed.push(armed);
            }
        }
        // LIVE-1 promises nothing during a fault, or while the scenario withholds nodes.
        let last = self.pending.iter().filter_map(|index| self.scenario.faults[*index].at);
        let withheld = job.wanted().count() < job.experiment.min_nodes
            && last.chain(self.scenario.duration).any(|time| self.began.elapsed() < time.0);
        if withheld || self.active.iter().any(|(_, effect)| effect.is_timed()) {
            job.waiting_since = Instant::now();
        }
        Ok(())
    }

    pub(crate) fn is_done(&self, job: &LocalJob) -> bool {
        if let Some(duration) = self.scenario.duration {
            return self.began.elapsed() > duration.0;
        }
        let given_up = |armed: &Armed| armed.since.elapsed() > job.experiment.timeout;
        self.pending.is_empty() && self.active.is_empty() && self.armed.iter().all(given_up)
    }

    /// Fires nothing more, and ends the faults that only wait for their time.
    pub(crate) fn wind_down(&mut self, job: &mut LocalJob) {
        self.pending.clear();
        self.armed.clear();
        let timed: Vec<_> = self.active.extract_if(.., |(_, effect)| effect.is_timed()).collect();
        timed.into_iter().for_each(|(index, effect)| self.end(job, index, effect));
    }

    pub(crate) fn has_recovered(&self, job: &LocalJob) -> bool {
        self.active.is_empty() && job.furthest >= self.recovered_at
    }

    /// Ends all faults.
    pub(crate) fn finish(mut self, job: &mut LocalJob) -> Vec<Injected> {
        for (index, effect) in std::mem::take(&mut self.active) {
            self.end(job, index, effect);
        }
        let mut unfired = self.results.iter().filter(|result| result.at_s.is_none());
        unfired.by_ref().take(10).for_each(|result| (job.experiment.log)(&result.to_string()));
        if let more @ 1.. = unfired.count() {
            (job.experiment.log)(&format!("and {more} more that did not fire"));
        }
        self.results
    }

    fn is_due(&self, job: &LocalJob, index: usize) -> bool {
        let fault = &self.scenario.faults[index];
        if fault.at.is_some_and(|at| self.began.elapsed() < at.0)
            || fault.step.is_some_and(|step| job.furthest < step)
        {
            return false;
        }
        let has_target = || match fault.node {
            // It takes the other nodes to outvote it.
            _ if fault.kind == Kind::FlipGradient => {
                self.active.is_empty() && job.wanted().all(|node| job.is_training(node))
            }
            Some(Node(node)) => !job.is_present(node) || self.is_healthy(job, node),
            None => job.all().any(|node| self.is_healthy(job, node)),
        };
        // A spare never trains, so the wait for a target is bounded.
        let overdue = self.last_fired.elapsed() > job.experiment.timeouts.join;
        !self.scenario.paced || (self.may_continue(job) && (has_target() || overdue))
    }

    /// Whether a paced scenario may go on. Lasting faults overlap, unless one awaits evidence.
    fn may_continue(&self, job: &LocalJob) -> bool {
        let is_short = job.all().filter(|n| job.is_present(*n)).count() < job.experiment.min_nodes;
        (job.furthest >= self.recovered_at || is_short)
            && self.active.iter().all(|(_, effect)| effect.is_timed())
    }

    fn is_healthy(&self, job: &LocalJob, node: usize) -> bool {
        let hit = |(index, _): &(usize, Effect)| self.results[*index].node == Some(Node(node));
        job.is_wanted(node) && job.is_training(node) && !self.active.iter().any(hit)
    }

    /// Why a fault that is due cannot fire yet.
    fn obstacle(&self, job: &LocalJob, fault: &Fault) -> Option<&'static str> {
        let flips = |(index, _): &(usize, Effect)| self.results[*index].kind == Kind::FlipGradient;
        match fault.kind {
            Kind::DamageShard if latest_shard(job).is_none() => Some("the job had no checkpoint"),
            _ if !self.scenario.paced => None,
            // A check finds corruption only while the faulty node trains.
            _ if self.active.iter().any(flips) => Some("a node was flipping bits"),
            Kind::DamageShard if !self.may_continue(job) => Some("the job had not recovered"),
            _ => None,
        }
    }

    /// Returns false if the fault has to wait.
    fn try_fire(&mut self, job: &mut LocalJob, armed: &mut Armed) -> Result<bool, String> {
        let (index, fault) = (armed.index, &self.scenario.faults[armed.index]);
        if let Some(why) = self.obstacle(job, fault) {
            self.results[index].detail = why.into();
            armed.release();
            return Ok(false);
        }
        let mut node = fault.node.map(|node| node.0);
        if let Some(phase) = fault.phase {
            self.results[index].detail = format!("no worker entered the phase {phase}");
            let joins = fault.kind == Kind::AddNode;
            let Some(reached) = armed.reached(job, node.filter(|_| !joins), phase)? else {
                return Ok(false);
            };
            node = if joins { node } else { Some(reached) };
        }
        let mut order: Vec<usize> = job.all().collect();
        Random::from(self.scenario.seed.rotate_left(32) ^ index as u64).shuffle(&mut order);
        order.sort_by_key(|node| (!self.is_healthy(job, *node), !job.is_wanted(*node)));
        let node = match fault.kind {
            Kind::KillLeader => order.iter().find_map(|node| job.leader(*node)),
            Kind::AddNode => node.or_else(|| job.all().find(|node| !job.is_present(*node))),
            kind => node.or(order.first().copied()).filter(|_| kind.has_node()),
        };
        let now = actors::clock::timestamp().0;
        let result = &mut self.results[index];
        (result.node, result.step) = (node.map(Node), Some(job.latest.step));
        (result.at_s, result.timestamp) = (Some(self.began.elapsed().as_secs_f64()), Some(now));
        self.active.push((index, Effect::begin(job, fault, node, result)?));
        // The step in flight may complete without a recovery.
        (self.last_fired, self.recovered_at) = (Instant::now(), job.furthest + 2);
        Ok(true)
    }

    fn end(&mut self, job: &mut LocalJob, index: usize, effect: Effect) {
        let result = &mut self.results[index];
        effect.end(job, result);
        result.ended = actors::clock::timestamp().0;
        (job.experiment.log)(&result.to_string());
    }
}

impl Armed {
    fn release(&mut self) {
        self.breakpoints.drain(..).for_each(|(_, path)| _ = fs::remove_file(path));
    }

    /// The node of a worker that waits at the start of `phase`, until this is dropped.
    fn reached(
        &mut self,
        job: &LocalJob,
        node: Option<usize>,
        phase: Phase,
    ) -> Result<Option<usize>, String> {
        if self.breakpoints.is_empty() {
            let nodes = node.map_or(job.all(), |node| node..node + 1);
            let paths: Vec<_> =
                nodes.map(|n| (n, job.switch(Some(n), &phase.to_string()))).collect();
            // Faults that wait for the same phase take turns.
            if !paths.iter().any(|(_, path)| path.exists()) {
                paths.iter().try_for_each(|(_, path)| create(path))?;
                self.breakpoints = paths;
            }
        }
        let reached: Vec<_> = self.breakpoints.iter().filter(|(_, path)| hits(path) > 0).collect();
        Ok(Random::from(self.index as u64).pick(&reached).map(|(node, _)| *node))
    }
}

impl Drop for Armed {
    fn drop(&mut self) {
        self.release();
    }
}

impl Injected {
    fn set(&mut self, took_effect: bool, detail: impl Into<String>) {
        (self.took_effect, self.detail) = (took_effect, detail.into());
    }
}

impl fmt::Display for Injected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.at_s.zip(self.step) {
            Some((seconds, step)) => write!(f, "{seconds:7.1} s  step {step:<6} {}", self.kind)?,
            None => write!(f, "{:<22} {}", "not fired", self.kind)?,
        }
        self.phase.iter().try_for_each(|phase| write!(f, "@{phase}"))?;
        self.node.iter().try_for_each(|node| write!(f, " {node}"))?;
        write!(f, ": {}{}", if self.took_effect { "" } else { "no effect: " }, self.detail)
    }
}

/// Switches a fault on.
fn create(path: &Path) -> Result<(), String> {
    let file = fs::File::options().create(true).append(true).open(path);
    file.map(drop).map_err(|error| format!("cannot create {}: {error}", path.display()))
}

/// Processes append to a fault's file when they act on it.
fn hits(path: &Path) -> u64 {
    path.metadata().map_or(0, |file| file.len())
}
