//! Keeps one worker process running in each device slot, relays the committed plans and seals to
//! the workers, and collects their reports for the heartbeat.
//!
//! `messages` handles what a worker sends. `watchdog` detects hangs, and `suspicion` acts on hangs
//! and silence. `faults` and `findings` keep failures and health. `eras` handles a change of era,
//! and `transfers` follows loads and saves.

mod eras;
mod faults;
mod findings;
mod messages;
mod suspicion;
mod transfers;
mod watchdog;

use std::{collections::BTreeMap, time::Duration};

use job::{
    activity::{Activity, Phase},
    deadlines::Deadline,
    failure::FailureKind,
    gpu_reports::NCCL_SLOW,
    measurements::{Meter, Shortage},
    probe::{Diagnosis, is_one_machine},
    report::{WorkerReport, WorkerState},
    supervised::{Lost, Supervised, Urgency, catch_up, prune_lost},
    vocabulary::{AgentMessage, FinalChecksums, FromWorker, ToWorker},
};
use job_types::{Generation, Step, WorkerId, health::NodeHealth};
use transport::collective::nccl_start_advice;

use super::{
    Context,
    io::{Effect, Record, WorkerEvent},
    leaving::Pace,
};
use crate::observer::stacks::Cause;
use findings::Findings;
use suspicion::Suspicion;
use watchdog::{Verdict, Watchdog};

/// A slot reports a fatal error when this many workers in a row exit before they are ready.
const MAX_FAILED_STARTS: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct Workers {
    slots: Vec<Slot>,
    running: BTreeMap<WorkerId, Worker>,
    /// The last reports of workers that have exited, while the job may need those reports.
    lost: Lost,
    faults: faults::Faults,
    last_id: u64,
    /// Workers up to this id were started for an era whose settings may no longer apply.
    last_obsolete: u64,
    pub(super) pace: Pace,
    indexes: BTreeMap<(WorkerId, Generation, Step), ShardIndex>,
    /// The latest recovery checkpoints that workers began in this era.
    pub(super) recovery_saves: Vec<(Generation, Step)>,
    /// These five fields keep workers' reports for the heartbeat.
    pub(super) checksums: Option<FinalChecksums>,
    pub(super) stops_after_save: Option<(Generation, Step)>,
    pub(super) shortage: Option<Shortage>,
    pub(super) failed_growth: Option<(u32, u32)>,
    pub(super) diagnosis: Option<Diagnosis>,
    pub(super) meter: Meter,
    /// The highest step in the node's metrics file.
    pub(super) recorded: Step,
    /// The step that a worker applied last.
    pub(super) reached: Step,
    /// A rank was at work since the leader was last told so.
    worked: bool,
    next_work_report: Duration,
}

/// The index of a shard of an uncommitted save. Indexes are large, so only one heartbeat carries
/// each, unless the leader asks again.
#[derive(Debug)]
struct ShardIndex {
    bytes: Vec<u8>,
    is_sent: bool,
}

#[derive(Debug, Default)]
struct Slot {
    /// The slot's worker, from the request to spawn the process until the process is reaped.
    worker: Option<WorkerId>,
    restart_at: Duration,
    backoff: Backoff,
    failed_starts: u32,
    /// The latest fatal error that a worker in this slot has reported.
    failure: Option<(WorkerId, FailureKind)>,
}

#[derive(Debug)]
struct Worker {
    /// The worker's report, and the plan and the seal that the worker has been sent.
    supervised: Supervised,
    log_path: String,
    spawned_at: Duration,
    suspicion: Suspicion,
    watchdog: Watchdog,
    findings: Findings,
    read_stall: Duration,
    upload: Option<transfers::ShardWrite>,
    /// The checkpoint named in the latest [`ToWorker::Outlook`], if the worker has asked for one.
    outlook: Option<Step>,
    /// The plan that the worker has yet to answer with [`FromWorker::Sealed`].
    pending_plan: Option<Generation>,
    /// The worker's `Ready` message, held back until the worker has left the previous era.
    rejoining: Option<FromWorker>,
    /// The newest generation that the worker was told to abort.
    timed_out: Generation,
    /// Why the worker is ending, where the exit status does not tell.
    cause: Option<String>,
}

impl Workers {
    pub(super) fn new(slots: u32, recorded: Step) -> Self {
        Self { slots: (0..slots).map(|_| Slot::default()).collect(), recorded, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// The latest step that a worker has made in the newest sealed generation.
    pub(super) fn latest_step(&self, job: &job::state::JobState) -> Option<Step> {
        let seal = job.chain.last().filter(|seal| seal.era == job.era)?;
        let progress = self.running.values().filter_map(|worker| worker.supervised.report.progress);
        let current = progress.filter(|progress| progress.generation == seal.generation);
        current.map(|progress| progress.step).max()
    }

    pub(super) fn ranks(
        &self,
        generation: Generation,
    ) -> impl Iterator<Item = (&WorkerReport, Option<u32>)> {
        let workers = self.slots.iter().filter_map(|slot| self.running.get(&slot.worker?));
        workers
            .map(move |worker| (&worker.supervised.report, worker.supervised.rank_in(generation)))
    }

    /// Describes a suspect, or the worker that has gone noticeably long without progress.
    pub(super) fn describe_slowest(&self, cx: &Context) -> Option<String> {
        for worker in self.running.values() {
            if let Some(why) = &worker.suspicion.why {
                let pid = worker.supervised.report.pid;
                return Some(format!("worker {pid} is unresponsive: {why}"));
            }
        }
        let watchdogs = self.running.values().map(|worker| &worker.watchdog);
        let slowest = watchdogs.max_by_key(|watchdog| watchdog.stuck_for())?;
        (slowest.stuck_for()? > Deadline::RankIsSlow.of(&cx.timeouts)).then(|| slowest.describe())
    }

    /// What the first rank is doing, or else any worker.
    pub(super) fn activity(&self) -> Option<&Activity> {
        let all = self.running.values().filter_map(|worker| worker.watchdog.activity.as_ref());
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

    /// The workers' part of a heartbeat. Drops the indexes of saves that no worker reports now.
    pub(super) fn reports(&mut self, to_leader: bool) -> Vec<WorkerReport> {
        let any_generation = Generation(0);
        let running = self.ranks(any_generation).map(|(report, _rank)| report);
        let mut reports: Vec<WorkerReport> = running.chain(self.lost.reports()).cloned().collect();
        reports.extend(self.faults.report().cloned());
        let mut indexes = std::mem::take(&mut self.indexes);
        for report in &mut reports {
            if report.state == WorkerState::Ready
                && let Some(worker) = self.running.get(&report.worker)
                && let Some(why) = &worker.suspicion.why
            {
                report.state = WorkerState::Dying(why.clone());
            }
            for shard in &mut report.saved {
                let key = (report.worker, shard.generation, shard.step);
                let Some(mut index) = indexes.remove(&key) else { continue };
                if to_leader && !index.is_sent {
                    shard.index.clone_from(&index.bytes);
                    index.is_sent = true;
                }
                self.indexes.insert(key, index);
            }
        }
        reports
    }

    /// The kind of each fatal error, crash, hang and failed health check in `reports`.
    pub(super) fn failures(&self, reports: &[WorkerReport]) -> Vec<(WorkerId, FailureKind)> {
        let fatal = reports.iter().filter(|report| matches!(report.state, WorkerState::Fatal(_)));
        let kind = |report: &WorkerReport| {
            let mut failures = self.slots.iter().filter_map(|slot| slot.failure);
            let reported = failures.find(|(id, _)| *id == report.worker);
            reported.unwrap_or((report.worker, FailureKind::Other))
        };
        let hung = self.running.iter().filter(|(_, worker)| worker.suspicion.hang.is_some());
        let hung = hung.map(|(id, _)| (*id, FailureKind::Crashed));
        let others = reports.iter().filter_map(|report| self.faults.kind(report));
        fatal.map(kind).chain(others).chain(hung).collect()
    }

    pub(super) fn health(&self) -> NodeHealth {
        let workers = self.running.iter();
        workers.filter_map(|(id, worker)| Some((*id, worker.findings.health.clone()?))).collect()
    }

    /// The live workers, each with the shards that it reports.
    pub(super) fn holdings(
        &self,
    ) -> impl Iterator<Item = (&WorkerReport, &[job_types::shard::Shard])> {
        self.running.values().filter(|worker| worker.may_hold_state()).map(|worker| {
            let shards = worker.findings.health.as_ref().map(|health| health.shards.as_slice());
            (&worker.supervised.report, shards.unwrap_or_default())
        })
    }

    /// The workers whose loss is unusually high (DIV-2).
    pub(super) fn rises(&self) -> job_types::explosion::NodeRises {
        self.running.iter().filter_map(|(id, worker)| Some((*id, worker.findings.rise?))).collect()
    }

    /// Whether every shard of the workers' mesh is on more than one node.
    pub(super) fn are_protected(&self) -> bool {
        self.running.values().any(|worker| worker.findings.tolerance() > Some(0))
    }

    pub(super) fn resend_indexes(&mut self) {
        self.indexes.values_mut().for_each(|index| index.is_sent = false);
    }

    /// Starts a worker in each empty slot whose restart is due.
    pub(super) fn fill_slots(&mut self, cx: &mut Context) {
        for (number, slot) in (0..).zip(&mut self.slots) {
            let is_due = slot.worker.is_none() && cx.now() >= slot.restart_at;
            if is_due && self.faults.allows_start(cx) {
                self.last_id += 1;
                let worker = *slot.worker.insert(WorkerId(self.last_id));
                cx.emit(Effect::Spawn { worker, slot: number });
            }
        }
    }

    /// Sends each worker the plan and the seal that it lacks. Forgets the failures and the lost
    /// workers that the job no longer needs.
    pub(super) fn reconcile(&mut self, cx: &mut Context) {
        for (id, worker) in self.running.iter_mut().filter(|(_, worker)| worker.suspicion.listens())
        {
            let Some(name) = cx.worker_ref(*id) else { continue };
            for order in catch_up(&mut worker.supervised, &cx.job, &name) {
                if let ToWorker::Plan { plan, .. } = &order {
                    worker.pending_plan = Some(plan.generation);
                }
                cx.tell(*id, order);
            }
            if worker.outlook.is_some_and(|saved| saved != cx.newest_checkpoint()) {
                worker.tell_outlook(cx);
            }
            worker.check_return(cx);
        }
        self.faults.reconcile(cx);
        prune_lost(&mut self.lost, &cx.job, |id| cx.worker_ref(id));
    }

    pub(super) fn tick(&mut self, cx: &mut Context, late: bool) {
        // The leader extends the seal timeout while a watched worker has yet to answer a plan.
        let mut sealing = None;
        for (id, worker) in &mut self.running {
            // STORE-2: a write that hangs must not keep the others from going on without this rank.
            let is_saving =
                worker.watchdog.activity.as_ref().is_some_and(|now| now.phase == Phase::Saving);
            if is_saving && worker.pending_plan.is_some() && cx.is_non_writer() {
                cx.tell(*id, ToWorker::Hurry);
            }
            worker.check_silence(cx, late);
            worker.findings.tick(cx, worker.supervised.rank_in(cx.job.generation()));
            let watched = worker.supervised.report.state == WorkerState::Ready
                && worker.suspicion.why.is_none();
            if watched {
                sealing = sealing.max(worker.pending_plan);
            }
        }
        if let Some(generation) = sealing {
            cx.send_to_leader(AgentMessage::Sealing(generation));
        }
        if cx.now() >= self.next_work_report && std::mem::take(&mut self.worked) {
            self.next_work_report = cx.now() + Deadline::RankIsSlow.of(&cx.timeouts);
            cx.send_to_leader(AgentMessage::Working);
        }
    }

    /// Tells the ranks to abandon their step, which may outlast a preemption notice (STOP-1).
    pub(super) fn hurry(&self, cx: &mut Context, generation: Generation) {
        for (id, worker) in &self.running {
            if worker.pending_plan == Some(generation) {
                cx.tell(*id, ToWorker::Hurry);
            }
        }
    }

    /// Aborts the collectives of stuck workers, once the leader has found no rank at work (LIVE-3).
    pub(super) fn time_out(&mut self, cx: &mut Context, generation: Generation) {
        for (id, worker) in &mut self.running {
            let is_stuck = worker.watchdog.stuck_for() > Some(cx.timeouts.step);
            if is_stuck && worker.timed_out < generation {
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

    /// Returns whether the leader should hear of the event at once.
    pub(super) fn on_event(
        &mut self,
        cx: &mut Context,
        id: WorkerId,
        event: WorkerEvent,
    ) -> Urgency {
        let Some(slot) = self.slots.iter().position(|slot| slot.worker == Some(id)) else {
            return Urgency::Routine;
        };
        let state = self.running.get(&id).map(|worker| &worker.supervised.report.state);
        self.faults.on_event(cx, id, slot as u32, state, &event);
        match event {
            WorkerEvent::Message(message) => return self.on_message(cx, id, message),
            WorkerEvent::Spawned { pid, log } => {
                let mut worker = Worker {
                    supervised: Supervised::new(id, slot as u32, pid),
                    log_path: log,
                    spawned_at: cx.now(),
                    suspicion: Suspicion::new(cx.now()),
                    watchdog: Watchdog::default(),
                    findings: Findings::default(),
                    read_stall: Duration::ZERO,
                    upload: None,
                    outlook: None,
                    pending_plan: None,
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
                    tracing::info!(pid = worker.supervised.report.pid, why, "worker is dying");
                    worker.supervised.dying(why);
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
        let was_ready = worker.supervised.report.address.is_some();
        slot.failed_starts = if was_ready { 0 } else { slot.failed_starts + 1 };
        let fatal = match slot.failed_starts {
            1.. if not_loaded => Some(why.clone()),
            failed @ MAX_FAILED_STARTS.. => Some(format!(
                "its process exited {failed} times in a row before it was ready, the last time \
                 with {why}: see {}",
                worker.log_path
            )),
            _ => None,
        };
        if let Some(fatal) = fatal {
            cx.warn(format!("worker cannot run: {fatal}"));
            worker.supervised.report.state = WorkerState::Fatal(fatal);
        }
        let report = worker.supervised.exited(why);
        tracing::info!(pid = report.pid, state = ?report.state, "worker ended");
        slot.restart_at = match report.state {
            WorkerState::Fatal(_) => Duration::MAX,
            _ => cx.now() + slot.backoff.after(cx.since(worker.spawned_at)),
        };
        self.lost.push(report);
    }
}

impl Worker {
    /// Tells the worker the newest checkpoint and how often the job rolls back, to time its saves.
    fn tell_outlook(&mut self, cx: &mut Context) {
        let saved = *self.outlook.insert(cx.newest_checkpoint());
        let between_rollbacks = cx.job.time_between_rollbacks(cx.at.clock);
        cx.tell(self.supervised.report.worker, ToWorker::Outlook { saved, between_rollbacks });
    }

    /// Acts on a sample of the worker's activity. Returns whether the worker is a rank at work.
    fn watch(&mut self, cx: &mut Context, activity: Activity) -> bool {
        self.suspicion.sample(&activity);
        let verdict = self.watchdog.sample(activity.clone(), &cx.timeouts, cx.now());
        self.watchdog.sample_stacks(cx, self.supervised.report.worker);
        match verdict {
            Verdict::Slow => cx.warn(format!(
                "{}; the limit is {} s (10 × elastic.step_timeout_s)",
                self.watchdog.describe(),
                cx.timeouts.long_phase().as_secs()
            )),
            Verdict::SlowToConnect if cx.settings.uses_gpus() => {
                let line = format!(
                    "NCCL has not connected the ranks after {} s; {}",
                    watchdog::connect_patience(&cx.timeouts).as_secs(),
                    nccl_start_advice(cx.job.plan.as_ref().is_some_and(is_one_machine))
                );
                cx.observe(NCCL_SLOW, &serde_json::json!({ "warning": line }));
                cx.warn_rarely(line);
            }
            Verdict::Stalled(generation) => cx.send_to_leader(AgentMessage::Stalled(generation)),
            Verdict::Hung(limit) if self.cause.is_none() => {
                let hang = format!("{}, more than {limit}", self.watchdog.describe());
                self.on_hang(cx, activity, hang);
            }
            Verdict::Hung(_) | Verdict::SlowToConnect | Verdict::Waiting | Verdict::Working => {}
        }
        matches!(verdict, Verdict::Working | Verdict::SlowToConnect)
    }

    fn is_alive(&self) -> bool {
        matches!(self.supervised.report.state, WorkerState::Starting | WorkerState::Ready)
    }

    /// Records the worker's stacks, and kills it.
    fn kill_hung(&mut self, cx: &mut Context, cause: String) {
        if self.is_alive() {
            cx.emit(Effect::Record(Record::Stacks(self.supervised.report.worker, Cause::Hung)));
        }
        self.kill(cx, cause);
    }

    /// The job does not wait for the exit: a process in a hung system call may outlive SIGKILL.
    fn kill(&mut self, cx: &mut Context, cause: String) {
        if self.is_alive() {
            self.cause = Some(cause);
            self.supervised.dying(self.explain("SIGKILL".into()));
        }
        cx.emit(Effect::Kill(self.supervised.report.worker));
    }

    fn explain(&self, status: String) -> String {
        match &self.cause {
            Some(cause) => format!("{status}: {cause}"),
            None => status,
        }
    }
}

/// The pause before a worker's restart: none after a long life, and growing after short lives.
#[derive(Clone, Copy, Debug, Default)]
struct Backoff {
    short_lives: u32,
}

impl Backoff {
    const LONG_LIFE: Duration = Duration::from_secs(10);
    const LONGEST_PAUSE: Duration = Duration::from_secs(30);

    /// The pause after a worker has lived for `life`. The first two short lives cause none.
    fn after(&mut self, life: Duration) -> Duration {
        self.short_lives = if life < Self::LONG_LIFE { self.short_lives + 1 } else { 0 };
        let Some(retry) = self.short_lives.checked_sub(3) else { return Duration::ZERO };
        job_types::backoff(Duration::from_millis(250), Self::LONGEST_PAUSE, retry)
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
