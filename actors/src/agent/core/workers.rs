//! The node's device slots: starting workers, relaying plans to them, and supervising them.

mod eras;
mod faults;
mod messages;
mod suspicion;

use std::{collections::BTreeMap, time::Duration};

use job::{
    Generation, Step, WorkerId,
    activity::{Activity, Phase},
    failure::FailureKind,
    health::NodeHealth,
    report::{WorkerReport, WorkerState},
    supervised::{Lost, Supervised, Urgency},
    unstable::{
        AgentMessage, Deadline, FinalChecksums, FromWorker, ToWorker,
        cost::Meter,
        links::Diagnosis,
        supervised::{catch_up, prune_lost},
    },
};
use transport::collective::unstable::NCCL_START_ADVICE;

use super::{
    Context,
    deadline::Pace,
    findings::Findings,
    io::{Effect, Record, WorkerEvent},
    watchdog::{Health, Watchdog},
};
use crate::observer::stacks::Cause;
use suspicion::Suspicion;

/// Workers in a row that may exit before they are ready.
const MAX_FAILED_STARTS: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct Workers {
    slots: Vec<Slot>,
    running: BTreeMap<WorkerId, Worker>,
    lost: Lost,
    faults: faults::Faults,
    last_id: u64,
    /// Workers up to this id were started for an era whose settings may no longer apply.
    last_obsolete: u64,
    pace: Pace,
    /// Shard indexes of uncommitted saves, and whether each was sent. They are large, so only one
    /// heartbeat carries them, unless the leader asks again.
    indexes: BTreeMap<(WorkerId, Generation, Step), (Vec<u8>, bool)>,
    /// The latest recovery checkpoints that workers began in this era.
    recovery_saves: Vec<(Generation, Step)>,
    /// The latest that workers have reported, for the heartbeat.
    pub(super) checksums: Option<FinalChecksums>,
    pub(super) stops_after_save: Option<(Generation, Step)>,
    pub(super) diagnosis: Option<Diagnosis>,
    pub(super) meter: Meter,
    /// The highest step in the node's records.
    recorded: Step,
    /// The step that a worker applied last.
    reached: Step,
    /// A rank was at work since the leader was last told so.
    worked: bool,
    next_work_report: Duration,
}

#[derive(Debug, Default)]
struct Slot {
    /// From the request to spawn it until it is reaped.
    worker: Option<WorkerId>,
    restart_at: Duration,
    backoff: Backoff,
    failed_starts: u32,
    /// The latest fatal error that a worker reported from it.
    failure: Option<(WorkerId, FailureKind)>,
}

#[derive(Debug)]
struct Worker {
    known: Supervised,
    log: String,
    born: Duration,
    suspicion: Suspicion,
    watchdog: Watchdog,
    findings: Findings,
    /// It has sent [`FromWorker::HandsOver`], which workers of older releases do not.
    hands_over: bool,
    /// The same for [`FromWorker::ProbesLinks`].
    probes_links: bool,
    /// The newest checkpoint in its latest [`ToWorker::Outlook`], once it has asked for one.
    outlook: Option<Step>,
    /// The plan that it has yet to answer.
    unanswered: Option<Generation>,
    /// Its `Ready` message, held back until it has left the previous era.
    rejoining: Option<FromWorker>,
    timed_out: Generation,
    /// Why it is ending, where the exit status does not tell.
    cause: Option<String>,
}

impl Workers {
    pub(super) fn new(slots: u32, recorded: Step) -> Self {
        Self { slots: (0..slots).map(|_| Slot::default()).collect(), recorded, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn recorded(&self) -> Step {
        self.recorded
    }

    pub(super) fn reached(&self) -> Step {
        self.reached
    }

    /// The latest step that they have made in the newest sealed generation.
    pub(super) fn latest_step(&self, job: &job::unstable::JobState) -> Option<Step> {
        let link = job.chain.last().filter(|link| link.era == job.era)?;
        let progress = self.running.values().filter_map(|worker| worker.known.report.progress);
        progress
            .filter(|progress| progress.generation == link.generation)
            .map(|progress| progress.step)
            .max()
    }

    pub(super) fn pace(&self) -> &Pace {
        &self.pace
    }

    pub(super) fn ranks(
        &self,
        generation: Generation,
    ) -> impl Iterator<Item = (&WorkerReport, Option<u32>)> {
        let workers = self.slots.iter().filter_map(|slot| self.running.get(&slot.worker?));
        workers.map(move |worker| (&worker.known.report, worker.known.rank_in(generation)))
    }

    /// Describes a suspect, or the worker that has gone noticeably long without progress.
    pub(super) fn slowest(&self, cx: &Context) -> Option<String> {
        let mut workers = self.running.values();
        if let Some((of, why)) = workers.find_map(|of| Some((of, of.suspicion.why()?))) {
            return Some(format!("worker {} is unresponsive: {why}", of.known.report.pid));
        }
        let watchdogs = self.running.values().map(|worker| &worker.watchdog);
        let slowest = watchdogs.max_by_key(|watchdog| watchdog.stuck_for())?;
        (slowest.stuck_for()? > Deadline::RankIsSlow.of(&cx.timeouts)).then(|| slowest.describe())
    }

    /// What the first rank is doing, or else any worker.
    pub(super) fn activity(&self) -> Option<&Activity> {
        let all = self.running.values().filter_map(|worker| worker.watchdog.activity());
        all.min_by_key(|activity| activity.place.map_or(u32::MAX, |(_, rank)| rank))
    }

    pub(super) fn tell_all(&self, cx: &mut Context, message: &ToWorker) {
        self.running.keys().for_each(|id| cx.tell(*id, message.clone()));
    }

    pub(super) fn renew_leases(&self, cx: &mut Context, lease: &ToWorker) {
        let listening = self.running.iter().filter(|(_, worker)| worker.suspicion.listens());
        listening.for_each(|(id, _)| cx.tell(*id, lease.clone()));
    }

    pub(super) fn kill_all(&self, cx: &mut Context) {
        self.running.keys().for_each(|id| cx.emit(Effect::Kill(*id)));
    }

    /// The workers' part of a heartbeat.
    pub(super) fn reports(&mut self, to_leader: bool) -> Vec<WorkerReport> {
        let running = self.ranks(Generation(0)).map(|(report, _)| report);
        let mut reports: Vec<WorkerReport> = running.chain(self.lost.reports()).cloned().collect();
        reports.extend(self.faults.report().cloned());
        let mut indexes = std::mem::take(&mut self.indexes);
        for report in &mut reports {
            let suspect = self.running.get(&report.worker).and_then(|of| of.suspicion.why());
            if let Some(why) = suspect.filter(|_| report.state == WorkerState::Ready) {
                report.state = WorkerState::Dying(why.clone());
            }
            for shard in &mut report.saved {
                let key = (report.worker, shard.generation, shard.step);
                let Some((index, sent)) = indexes.remove(&key) else { continue };
                if to_leader && !sent {
                    shard.index.clone_from(&index);
                }
                self.indexes.insert(key, (index, sent || to_leader));
            }
        }
        reports
    }

    /// The kind of each fatal error, crash, hang and failed health check in `reports`.
    pub(super) fn failures(&self, reports: &[WorkerReport]) -> Vec<(WorkerId, FailureKind)> {
        let fatal = reports.iter().filter(|report| matches!(report.state, WorkerState::Fatal(_)));
        let kind = |report: &WorkerReport| {
            let mut failures = self.slots.iter().filter_map(|slot| slot.failure);
            failures
                .find(|(id, _)| *id == report.worker)
                .unwrap_or((report.worker, FailureKind::Other))
        };
        let hung = self.running.iter().filter(|(_, worker)| worker.suspicion.is_hung());
        let hung = hung.map(|(id, _)| (*id, FailureKind::Crashed));
        let others = reports.iter().filter_map(|report| self.faults.kind(report));
        fatal.map(kind).chain(others).chain(hung).collect()
    }

    pub(super) fn health(&self) -> NodeHealth {
        self.running
            .iter()
            .filter_map(|(id, worker)| Some((*id, worker.findings.health.clone()?)))
            .collect()
    }

    /// The live workers, each with the shards that it reports.
    pub(super) fn holdings(&self) -> impl Iterator<Item = (&WorkerReport, &[job::plan::Shard])> {
        self.running.values().filter(|worker| worker.may_hold_state()).map(|worker| {
            (&worker.known.report, worker.findings.health.as_ref().map_or(&[][..], |of| &of.shards))
        })
    }

    pub(super) fn rises(&self) -> job::explosion::NodeRises {
        self.running.iter().filter_map(|(id, of)| Some((*id, of.findings.rise?))).collect()
    }

    pub(super) fn recovery_saves(&self) -> Vec<(Generation, Step)> {
        self.recovery_saves.clone()
    }

    /// Whether every shard of their mesh is on more than one node.
    pub(super) fn are_protected(&self) -> bool {
        self.running.values().any(|worker| worker.findings.tolerance() > Some(0))
    }

    pub(super) fn resend_indexes(&mut self) {
        self.indexes.values_mut().for_each(|(_, sent)| *sent = false);
    }

    pub(super) fn fill(&mut self, cx: &mut Context) {
        for (number, slot) in (0..).zip(&mut self.slots) {
            if slot.worker.is_none() && cx.now() >= slot.restart_at && self.faults.allows_start(cx)
            {
                self.last_id += 1;
                let worker = *slot.worker.insert(WorkerId(self.last_id));
                cx.emit(Effect::Spawn { worker, slot: number });
            }
        }
    }

    /// Relays the committed plan and seal, and forgets what the job no longer needs.
    pub(super) fn reconcile(&mut self, cx: &mut Context) {
        for (id, worker) in self.running.iter_mut().filter(|(_, of)| of.suspicion.listens()) {
            let Some(name) = cx.worker_ref(*id) else { continue };
            for mut order in catch_up(&mut worker.known, &cx.job, &name) {
                match &mut order {
                    ToWorker::Plan(assignment) => {
                        worker.unanswered = Some(assignment.plan.generation);
                        assignment.probes_links &= worker.probes_links;
                    }
                    ToWorker::Seal { leavers, .. } if !worker.hands_over => *leavers = None,
                    _ => {}
                }
                cx.tell(*id, order);
            }
            if worker.outlook.is_some_and(|saved| saved != newest_checkpoint(cx)) {
                worker.tell_outlook(cx);
            }
            worker.check_return(cx);
        }
        self.faults.reconcile(cx);
        prune_lost(&mut self.lost, &cx.job, |id| cx.worker_ref(id));
    }

    pub(super) fn tick(&mut self, cx: &mut Context, late: bool) {
        let mut sealing = None;
        for (id, worker) in &mut self.running {
            // STORE-2: a write that hangs must not keep the others from going on without this rank.
            let is_saving =
                worker.watchdog.activity().is_some_and(|now| now.phase == Phase::Saving);
            if is_saving && worker.unanswered.is_some() && cx.is_non_writer() {
                cx.tell(*id, ToWorker::Hurry);
            }
            worker.check_silence(cx, late);
            worker.findings.tick(cx, worker.known.rank_in(cx.job.generation()));
            let watched = worker.known.report.state == WorkerState::Ready
                && worker.watchdog.has_samples()
                && worker.suspicion.why().is_none();
            sealing = sealing.max(worker.unanswered.filter(|_| watched));
        }
        if let Some(generation) = sealing {
            cx.send_to_leader(AgentMessage::Sealing(generation));
        }
        if cx.now() >= self.next_work_report && std::mem::take(&mut self.worked) {
            self.next_work_report = cx.now() + Deadline::RankIsSlow.of(&cx.timeouts);
            cx.send_to_leader(AgentMessage::Working);
        }
    }

    /// STOP-1: a step may outlast a preemption notice.
    pub(super) fn hurry(&self, cx: &mut Context, generation: Generation) {
        for (id, worker) in &self.running {
            if worker.unanswered == Some(generation) && worker.watchdog.has_samples() {
                cx.tell(*id, ToWorker::Hurry);
            }
        }
    }

    pub(super) fn time_out(&mut self, cx: &mut Context, generation: Generation) {
        for (id, worker) in &mut self.running {
            if worker.timed_out < generation && worker.watchdog.stuck_for() > Some(cx.timeouts.step)
            {
                worker.timed_out = generation;
                let stall = worker.watchdog.describe();
                cx.warn(format!(
                    "{stall}, and no rank is making progress (elastic.step_timeout_s): reconnecting"
                ));
                worker.watchdog.record_sample(cx, *id, Cause::TimedOut);
                cx.tell(*id, ToWorker::TimedOut(generation));
            }
        }
    }

    /// Returns whether the leader should hear of it at once.
    pub(super) fn on_event(
        &mut self,
        cx: &mut Context,
        id: WorkerId,
        event: WorkerEvent,
    ) -> Urgency {
        let Some(slot) = self.slots.iter().position(|slot| slot.worker == Some(id)) else {
            return Urgency::Routine;
        };
        let state = self.running.get(&id).map(|worker| &worker.known.report.state);
        self.faults.on_event(cx, (id, slot as u32), state, &event);
        match event {
            WorkerEvent::Message(message) => return self.on_message(cx, id, message),
            WorkerEvent::Spawned { pid, log } => {
                let mut worker = Worker {
                    known: Supervised::new(id, slot as u32, pid),
                    log,
                    born: cx.now(),
                    suspicion: Suspicion::new(cx.now()),
                    watchdog: Watchdog::default(),
                    findings: Findings::default(),
                    hands_over: false,
                    probes_links: false,
                    outlook: None,
                    unanswered: None,
                    rejoining: None,
                    timed_out: Generation(0),
                    cause: None,
                };
                if id.0 <= self.last_obsolete {
                    worker.kill(cx, eras::OBSOLETE.into());
                }
                self.running.insert(id, worker);
            }
            WorkerEvent::NotSpawned(why) => {
                cx.warn_rarely(why);
                self.running.remove(&id);
                self.slots[slot].worker = None;
                self.slots[slot].restart_at = cx.now() + cx.timeouts.budget;
            }
            WorkerEvent::Dying(death) => {
                if let Some(worker) = self.running.get_mut(&id) {
                    let why = worker.explain(death.status);
                    tracing::info!(pid = worker.known.report.pid, why, "worker is dying");
                    worker.known.dying(why);
                }
            }
            WorkerEvent::Exited(death) => self.on_exit(cx, slot, death.status, false),
            WorkerEvent::NotLoaded(why) => self.on_exit(cx, slot, why, true),
        }
        Urgency::Now
    }

    fn on_exit(&mut self, cx: &mut Context, slot: usize, status: String, not_loaded: bool) {
        let slot = &mut self.slots[slot];
        let Some(mut worker) = slot.worker.take().and_then(|id| self.running.remove(&id)) else {
            return;
        };
        let why = worker.explain(status);
        let was_ready = worker.known.report.address.is_some();
        slot.failed_starts = if was_ready { 0 } else { slot.failed_starts + 1 };
        let fatal = match slot.failed_starts {
            1.. if not_loaded => Some(why.clone()),
            failed @ MAX_FAILED_STARTS.. => Some(format!(
                "its process exited {failed} times in a row before it was ready, the last time \
                 with {why}: see {}",
                worker.log
            )),
            _ => None,
        };
        if let Some(fatal) = fatal {
            cx.warn(format!("worker cannot run: {fatal}"));
            worker.known.report.state = WorkerState::Fatal(fatal);
        }
        let report = worker.known.exited(why);
        tracing::info!(pid = report.pid, state = ?report.state, "worker ended");
        slot.restart_at = match report.state {
            WorkerState::Fatal(_) => Duration::MAX,
            _ => cx.now() + slot.backoff.after(cx.since(worker.born)),
        };
        self.lost.push(report);
    }
}

impl Worker {
    fn tell_outlook(&mut self, cx: &mut Context) {
        let saved = *self.outlook.insert(newest_checkpoint(cx));
        let between_rollbacks = cx.job.time_between_rollbacks(cx.at.clock);
        cx.tell(self.known.report.worker, ToWorker::Outlook { saved, between_rollbacks });
    }

    /// Returns whether the worker is a rank at work.
    fn watch(&mut self, cx: &mut Context, activity: Activity) -> bool {
        self.suspicion.sample(&activity);
        let health = self.watchdog.sample(activity.clone(), &cx.timeouts, cx.now());
        self.watchdog.sample_stacks(cx, self.known.report.worker);
        match health {
            Health::Slow => cx.warn(format!(
                "{}; the limit is {} s (10 × elastic.step_timeout_s)",
                self.watchdog.describe(),
                cx.timeouts.long_phase().as_secs()
            )),
            Health::SlowToConnect if cx.settings.uses_gpus => {
                let seconds = cx.timeouts.step.as_secs();
                cx.warn_rarely(format!(
                    "NCCL has not connected the ranks after {seconds} s; {NCCL_START_ADVICE}"
                ));
            }
            Health::Stalled(generation) => cx.send_to_leader(AgentMessage::Stalled(generation)),
            Health::Hung(limit) if self.cause.is_none() => {
                let hang = format!("{}, more than {limit}", self.watchdog.describe());
                self.on_hang(cx, activity, hang);
            }
            Health::Hung(_) | Health::SlowToConnect | Health::Waiting | Health::Working => {}
        }
        matches!(health, Health::Working | Health::SlowToConnect)
    }

    fn is_alive(&self) -> bool {
        matches!(self.known.report.state, WorkerState::Starting | WorkerState::Ready)
    }

    /// Records the worker's stacks, and kills it.
    fn kill_hung(&mut self, cx: &mut Context, cause: String) {
        if self.is_alive() {
            cx.emit(Effect::Record(Record::Stacks(self.known.report.worker, Cause::Hung)));
        }
        self.kill(cx, cause);
    }

    /// The job does not wait for the exit: a process in a hung system call may outlive SIGKILL.
    fn kill(&mut self, cx: &mut Context, cause: String) {
        if self.is_alive() {
            self.cause = Some(cause);
            self.known.dying(self.explain("SIGKILL".into()));
        }
        cx.emit(Effect::Kill(self.known.report.worker));
    }

    fn explain(&self, status: String) -> String {
        match &self.cause {
            Some(cause) => format!("{status}: {cause}"),
            None => status,
        }
    }
}

fn newest_checkpoint(cx: &Context) -> Step {
    cx.job.checkpoints.keys().next_back().copied().unwrap_or_default()
}

/// Restarts of a worker: at once after a long life, later and later after short
/// ones.
#[derive(Clone, Copy, Debug, Default)]
struct Backoff {
    short_lives: u32,
}

impl Backoff {
    const LONG_LIFE: Duration = Duration::from_secs(10);
    const LONGEST_PAUSE: Duration = Duration::from_secs(30);

    /// How long to wait before the next start.
    fn after(&mut self, life: Duration) -> Duration {
        self.short_lives = if life < Self::LONG_LIFE { self.short_lives + 1 } else { 0 };
        let Some(retry) = self.short_lives.checked_sub(3) else { return Duration::ZERO };
        job::unstable::backoff(Duration::from_millis(250), Self::LONGEST_PAUSE, retry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_that_keeps_dying_is_started_more_and_more_rarely() {
        let mut policy = Backoff::default();
        let short = Duration::from_secs(1);
        let pauses: Vec<u64> = (0..6).map(|_| policy.after(short).as_millis() as u64).collect();
        assert_eq!(pauses, [0, 0, 250, 500, 1000, 2000]);
        assert_eq!(policy.after(Duration::from_secs(60)), Duration::ZERO);
        assert_eq!(policy.after(short), Duration::ZERO);
    }
}
