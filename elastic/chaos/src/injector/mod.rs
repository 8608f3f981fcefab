//! Decides when each fault of a scenario fires, and on which node. A fault, given by its index in
//! the scenario, goes from `pending` to `armed` to `active`. An outage is a disk or bucket fault.
//! It is one-off if its phase does not recur. A paced scenario awaits progress between faults.

mod effect;
mod injected;
mod starvation;

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use job::vocabulary::Event;

use crate::{
    Random, Scenario,
    local_job::LocalJob,
    outputs,
    scenario::{Fault, Kind, Node, Phase},
};
use effect::{Effect, latest_shard};
pub use injected::Injected;
pub(crate) use injected::Progress;

pub(crate) struct Injector<'a> {
    scenario: &'a Scenario,
    /// The time of the first step.
    began: Option<Instant>,
    pub(crate) results: Vec<Injected>,
    /// Faults whose time or step has not come.
    pending: Vec<usize>,
    /// Faults that are due, and wait for a phase or a checkpoint.
    armed: Vec<Armed>,
    active: Vec<(usize, Effect)>,
    last_fired: Instant,
    /// The job has recovered from the last fault once it reaches this step.
    recovery_step: u64,
}

struct Armed {
    index: usize,
    since: Instant,
    /// For each node, a file that makes its processes wait at the start of the fault's phase.
    breakpoints: Vec<(usize, PathBuf)>,
}

impl<'a> Injector<'a> {
    pub(crate) fn new(scenario: &'a Scenario) -> Self {
        // An outage whose only trigger is a phase is armed from the launch on.
        let (armed, pending): (Vec<_>, _) = (0..scenario.faults.len()).partition(|index| {
            let fault = &scenario.faults[*index];
            fault.kind.is_outage() && fault.at.is_none() && fault.step.is_none()
        });
        Self {
            scenario,
            began: None,
            results: scenario.faults.iter().map(Injected::new).collect(),
            pending,
            armed: armed.into_iter().map(Armed::new).collect(),
            active: Vec::new(),
            last_fired: Instant::now(),
            recovery_step: 0,
        }
    }

    /// Starts the scenario's clock, at the job's first step.
    pub(crate) fn begin(&mut self) {
        (self.began, self.last_fired) = (Some(Instant::now()), Instant::now());
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.map_or(Duration::ZERO, |began| began.elapsed())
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
            self.armed.push(Armed::new(index));
        }
        for mut armed in std::mem::take(&mut self.armed) {
            if !self.try_fire(job, &mut armed)? {
                self.armed.push(armed);
            }
        }
        // The job need not make progress (LIVE-1) during a fault, or while it lacks nodes.
        let fault_times = self.pending.iter().filter_map(|index| self.scenario.faults[*index].at);
        let awaits_nodes = job.wanted().count() < job.experiment.min_nodes
            && fault_times.chain(self.scenario.duration).any(|time| self.elapsed() < time.0);
        if awaits_nodes || self.active.iter().any(|(_, effect)| effect.is_timed()) {
            job.waiting_since = Instant::now();
        }
        if self.has_outage() {
            job.outage_at = Some(Instant::now());
        }
        Ok(())
    }

    pub(crate) fn is_done(&self, job: &LocalJob) -> bool {
        if let Some(duration) = self.scenario.duration {
            return self.elapsed() > duration.0;
        }
        let given_up = |armed: &Armed| {
            self.scenario.faults[armed.index].is_one_off()
                || armed.since.elapsed() > job.experiment.timeout
        };
        self.pending.is_empty() && self.active.is_empty() && self.armed.iter().all(given_up)
    }

    /// Ends the faults that have a fixed length, and cancels those that have not fired, except for
    /// outages in a phase that may still come, such as the final save.
    pub(crate) fn wind_down(&mut self, job: &mut LocalJob) {
        for index in self.pending.drain(..) {
            self.results[index].progress = Progress::CutOff;
        }
        self.armed.retain(|armed| self.scenario.faults[armed.index].is_one_off());
        let timed: Vec<_> = self.active.extract_if(.., |(_, effect)| effect.is_timed()).collect();
        timed.into_iter().for_each(|(index, effect)| self.end(job, index, effect));
    }

    pub(crate) fn has_recovered(&self, job: &LocalJob) -> bool {
        self.active.is_empty() && job.max_step >= self.recovery_step
    }

    /// Ends the measured period. Only outages go on, into the last save and the export.
    pub(crate) fn keep_only_outages(&mut self, job: &mut LocalJob) {
        let is_outage = |index: usize| self.scenario.faults[index].kind.is_outage();
        self.pending.clear();
        self.armed.retain(|armed| is_outage(armed.index));
        let others: Vec<_> = self.active.extract_if(.., |(index, _)| !is_outage(*index)).collect();
        others.into_iter().for_each(|(index, effect)| self.end(job, index, effect));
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
        if self.began.is_none()
            || fault.at.is_some_and(|at| self.elapsed() < at.0)
            || fault.step.is_some_and(|step| job.max_step < step)
        {
            return false;
        }
        let has_target = || match fault.node {
            // Corruption is found by comparing ranks, so all nodes must be training.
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

    /// Whether a paced scenario may fire its next fault. Faults may overlap, except with one that
    /// waits for an event, or with an outage: overlapping outages would never let storage recover.
    fn may_continue(&self, job: &LocalJob) -> bool {
        let too_few = job.all().filter(|n| job.is_present(*n)).count() < job.experiment.min_nodes;
        (job.max_step >= self.recovery_step || too_few)
            && self.active.iter().all(|(_, effect)| effect.is_timed())
            && !self.has_outage()
    }

    fn has_outage(&self) -> bool {
        self.active.iter().any(|(index, _)| self.scenario.faults[*index].kind.is_outage())
    }

    fn is_healthy(&self, job: &LocalJob, node: usize) -> bool {
        let hit = |(index, _): &(usize, Effect)| self.results[*index].node == Some(Node(node));
        job.is_wanted(node) && job.is_training(node) && !self.active.iter().any(hit)
    }

    /// Why a fault that is due cannot fire yet.
    fn obstacle(&self, job: &LocalJob, fault: &Fault) -> Option<&'static str> {
        let flips = |(index, _): &(usize, Effect)| self.results[*index].kind == Kind::FlipGradient;
        let is_storage = |(index, _): &(usize, Effect)| self.results[*index].kind.is_storage();
        match fault.kind {
            Kind::DamageShard if latest_shard(job).is_none() => Some("the job had no checkpoint"),
            _ if !self.scenario.paced => None,
            // A check finds corruption only while the faulty node trains.
            _ if self.active.iter().any(flips) => Some("a node was flipping bits"),
            kind if kind.waits_for_outage() && !fault.is_one_off() && self.has_outage() => {
                Some("another outage had not ended")
            }
            // An operation fails only once, so the earlier fault would hide this one.
            kind if kind.is_storage()
                && !fault.is_one_off()
                && self.active.iter().any(is_storage) =>
            {
                Some("another storage fault had not ended")
            }
            Kind::DamageShard if !self.may_continue(job) => Some("the job had not recovered"),
            _ => None,
        }
    }

    /// Returns false if the fault has to wait.
    fn try_fire(&mut self, job: &mut LocalJob, armed: &mut Armed) -> Result<bool, String> {
        let (index, fault) = (armed.index, &self.scenario.faults[armed.index]);
        self.results[index].progress = Progress::Due;
        if let Some(why) = self.obstacle(job, fault) {
            self.results[index].detail = why.into();
            armed.release();
            return Ok(false);
        }
        let mut node = fault.node.map(|node| node.0);
        if let Some(phase) = fault.phase.filter(|phase| *phase != Phase::Launching) {
            let is_agent_phase = matches!(phase, Phase::Committing | Phase::Exporting);
            let who = if is_agent_phase { "node" } else { "worker" };
            self.results[index].detail = format!("no {who} entered the phase {phase}");
            let joins = fault.kind == Kind::AddNode;
            let Some(reached) = armed.reached(job, node.filter(|_| !joins), phase)? else {
                return Ok(false);
            };
            node = if joins || fault.kind.hits_all() { node } else { Some(reached) };
        }
        // Unless the node is already chosen, take a random one, preferably a healthy one.
        let mut order: Vec<usize> = job.all().collect();
        Random::from(self.scenario.seed.rotate_left(32) ^ index as u64).shuffle(&mut order);
        order.sort_by_key(|node| (!self.is_healthy(job, *node), !job.is_wanted(*node)));
        let node = match fault.kind {
            _ if fault.kind.hits_all() => node.filter(|_| fault.kind.has_node()),
            Kind::KillLeader => order.iter().find_map(|node| job.leader(*node)),
            Kind::AddNode => node.or_else(|| job.all().find(|node| !job.is_present(*node))),
            _ => node.or(order.first().copied()).filter(|_| fault.kind.has_node()),
        };
        if job.is_rehearsal && fault.kind == Kind::Preempt {
            outputs::treat_new_processes_as_late(job)?;
        }
        let now = actors::clock::timestamp().0;
        let at_s = self.elapsed().as_secs_f64();
        let result = &mut self.results[index];
        (result.node, result.step) = (node.map(Node), Some(job.latest.step));
        (result.at_s, result.timestamp) = (Some(at_s), Some(now));
        self.active.push((index, Effect::begin(job, fault, node, result)?));
        // The step in flight may complete without a recovery.
        (self.last_fired, self.recovery_step) = (Instant::now(), job.max_step + 2);
        Ok(true)
    }

    fn end(&mut self, job: &mut LocalJob, index: usize, effect: Effect) {
        let result = &mut self.results[index];
        effect.end(job, result);
        // After a fault that stalled the whole job, the next one waits for new steps.
        if result.kind.hits_all() {
            self.recovery_step = job.max_step + 2;
        }
        result.ended = actors::clock::timestamp().0;
        (job.experiment.log)(&result.to_string());
    }
}

impl Armed {
    fn new(index: usize) -> Self {
        Self { index, since: Instant::now(), breakpoints: Vec::new() }
    }

    fn release(&mut self) {
        self.breakpoints.drain(..).for_each(|(_, path)| _ = fs::remove_file(path));
    }

    /// Sets breakpoints at `phase`, and returns a node that waits at one. It waits until `release`.
    fn reached(
        &mut self,
        job: &LocalJob,
        node: Option<usize>,
        phase: Phase,
    ) -> Result<Option<usize>, String> {
        if self.breakpoints.is_empty() {
            let nodes = node.map_or(job.all(), |node| node..node + 1);
            let paths: Vec<_> = nodes.map(|n| (n, job.fault_file(n, &phase.to_string()))).collect();
            // Faults that wait for the same phase take turns.
            if !paths.iter().any(|(_, path)| path.exists()) {
                paths.iter().try_for_each(|(_, path)| create(path))?;
                self.breakpoints = paths;
            }
        }
        let reached: Vec<_> =
            self.breakpoints.iter().filter(|(_, path)| hit_count(path) > 0).collect();
        Ok(Random::from(self.index as u64).pick(&reached).map(|(node, _)| *node))
    }
}

impl Drop for Armed {
    fn drop(&mut self) {
        self.release();
    }
}

/// Creates the file that switches a fault or a breakpoint on.
fn create(path: &Path) -> Result<(), String> {
    let file = fs::File::options().create(true).append(true).open(path);
    file.map(drop).map_err(|error| format!("cannot create {}: {error}", path.display()))
}

/// Processes append to a fault's file when they act on it.
fn hit_count(path: &Path) -> u64 {
    path.metadata().map_or(0, |file| file.len())
}
