//! The worker's side of the protocol, without I/O: plans, seals, votes and leases.
//!
//! A driver (the worker process or the simulator, for which this module is public) passes each
//! `io::Input` to `Protocol::on_input` and performs the effects in order. One [`Operation`] runs at
//! a time. On a new plan, the worker stops and reports the state that it holds. The leader's *seal*
//! then says which state to restore (`restore`). Each step is `Prepare`, `Vote` and `Apply`,
//! perhaps followed by a save and a validation (`steps`).

mod background;
pub mod io;
mod memory;
mod operation;
mod restore;
mod save_timer;
mod step_times;
mod steps;

use std::{sync::Arc, time::Duration};

use job::{
    activity::{Activity, Phase},
    failure::FailureKind,
    plan::{Plan, Purpose, Restore, Stop},
    report::{Position, ResumeTiming, Sealed},
    spec::{JobSpec, SELF_MANAGED},
    state::PlanCause,
    storage::Retry,
    vocabulary::{Broken, FromWorker, ToWorker},
};
use job_types::{Era, Generation, Step, shard::Shard};
use settings::Config;

use super::{STUCK, Settings};
pub use operation::{Failure, Operation, Output, SaveId};

/// Heartbeat intervals between two samples.
pub const BEATS_PER_SAMPLE: u32 = 3;
const UNKNOWN_RANK: u32 = u32::MAX;

/// What the driver sees of the running operation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// Changes when compute or communication advances.
    pub compute: u64,
    /// Changes when a checkpoint is read or written.
    pub storage: u64,
    pub in_collective: bool,
    /// The backend connects peers on first use and takes long to abort, as NCCL does.
    pub lazy_backend: bool,
}

#[derive(Debug)]
enum State {
    Starting,
    /// Waiting for a plan or for its seal.
    Idle,
    Running(Operation),
    /// The operation starts once the lease is valid (LS-1).
    AwaitingLease(Operation),
    /// The sealed generation's communicators are still being created in the background.
    AwaitingBackground,
    /// A save waits for the previous one, since this time.
    AwaitingWriter(Duration),
    /// Waiting for the write of a save that is synchronous, or that no later step can replace.
    Flushing,
    /// That write failed, and is repeated at this time (STORE-1).
    AwaitingRetry(Duration),
    /// The last save is written, and [`Operation::Finish`] waits for its commit until this time.
    AwaitingCommit(Duration),
    /// The rank cannot read its data. It stays connected until the plan for its node's departure.
    OutOfData,
    /// After a fatal error or an exit.
    Halted,
}

/// This worker's part in a generation.
#[derive(Debug)]
struct Membership {
    plan: Arc<Plan>,
    rank: u32,
    timing: ResumeTiming,
    /// The source of the state, once the seal has arrived.
    restore: Option<Arc<Restore>>,
    /// The ranks whose shards get a copy on the others, because they leave or cannot write.
    leavers: Vec<u32>,
    lap_began: Duration,
    /// The rank has computed a whole gradient, so its memory use has reached its peak.
    has_prepared: bool,
    has_stepped: bool,
    question: Option<restore::Question>,
    /// A newer plan, or a timeout, aborted the generation.
    aborted: bool,
    timed_out: bool,
    /// A node is leaving, so the step in progress is abandoned at the first safe point.
    hurried: bool,
    /// The restored step's validation has not been reported, and is repeated.
    revalidates: bool,
    /// Set once the generation's last save has failed.
    retry: Option<Retry>,
    /// The step of the generation's latest save.
    saved: Option<Step>,
    /// The step that the trainer has last asked to save.
    wanted: Option<Step>,
    /// The trainer has ended training at the step that it holds.
    stopped_early: bool,
    /// That step was saved before the stop, and a callback may have changed the state since.
    saved_before_stop: bool,
}

#[derive(Debug)]
pub struct Protocol {
    spec: JobSpec,
    job: Config,
    settings: Option<Settings>,
    state: State,
    member: Option<Membership>,
    /// The newest plan and this worker's rank in it, until the worker has stopped for it.
    unanswered: Option<(Box<Plan>, Option<u32>)>,
    lease_until: Duration,
    held: Held,
    /// The running checkpoint write, even if it has been cancelled.
    writing: Option<SaveId>,
    /// The running write and its plan, until it is cancelled.
    upload: Option<(SaveId, Arc<Plan>)>,
    unwritten_percent: u32,
    /// The count of the latest [`io::Input::Unwritten`].
    write_count: u64,
    /// The latest write failed and will be retried, so it has not been reported as a failed save.
    interrupted: bool,
    /// The step of the job's newest checkpoint, once the agent has told it.
    committed: Option<Step>,
    /// A saved step, and how often the rank has since run out of memory and asked for a save.
    save_requests: (Step, u32),
    /// The size of the largest new mesh that has run out of memory here since the latest step.
    /// `None` until the worker has made a step, or had such a mesh.
    unfit_ranks: Option<u32>,
    /// The step that the job held when an allocation last failed here.
    ran_out_at: Option<Step>,
    background: background::Background,
    save_timer: save_timer::SaveTimer,
    save_kind: save_timer::Kind,
    step_times: step_times::StepTimes,
    operations: u64,
    now: Duration,
    effects: Vec<io::Effect>,
}

/// The training state, as far as the protocol has to know it.
#[derive(Debug)]
struct Held {
    step: Step,
    shard: Shard,
    /// A complete gradient for `step` exists (ST-1).
    prepared: bool,
    /// The generation in which the state was reached.
    lineage: Option<(Era, Generation)>,
    /// The step of the latest restore from a checkpoint or from initial weights.
    loaded: Step,
    /// The vote's result for the newest applied step. A rank that missed it catches up with this.
    verdict: Option<Vec<u8>>,
    /// The highest step whose validation this worker has reported.
    validated: Option<Step>,
}

impl Protocol {
    #[must_use]
    pub fn new(spec: JobSpec) -> Self {
        let job = Config::of_job(&spec.config);
        Self {
            background: background::Background::default(),
            save_timer: save_timer::SaveTimer::new(&job, spec.checkpoints),
            save_kind: save_timer::Kind::Regular,
            step_times: step_times::StepTimes::new(job.rollout_steps()),
            spec,
            job,
            settings: None,
            state: State::Starting,
            member: None,
            unanswered: None,
            lease_until: Duration::ZERO,
            held: Held {
                step: Step(0),
                shard: Shard::WHOLE,
                prepared: false,
                lineage: None,
                loaded: Step(0),
                verdict: None,
                validated: None,
            },
            writing: None,
            upload: None,
            unwritten_percent: 0,
            write_count: 0,
            interrupted: false,
            committed: None,
            save_requests: (Step(0), 0),
            unfit_ranks: None,
            ran_out_at: None,
            operations: 0,
            now: Duration::ZERO,
            effects: Vec::new(),
        }
    }

    /// Returns the effects that the driver is to perform. `now` is on the clock that leases use.
    pub fn on_input(&mut self, input: io::Input, now: Duration) -> Vec<io::Effect> {
        use io::Input;
        self.now = now;
        match input {
            Input::Built(settings, address) => {
                (self.settings, self.state) = (Some(settings), State::Idle);
                self.report(FromWorker::Ready { address, digests: settings.digests });
            }
            Input::Agent(message) => self.on_message(message),
            Input::Done(Ok(output)) => self.on_output(output),
            Input::Done(Err(failure)) => self.on_failure(failure, FailureKind::Other),
            Input::Failed(kind @ FailureKind::Data, why) => {
                self.on_failure(Failure::Data(why), kind)
            }
            Input::Failed(kind, why) => self.on_failure(Failure::Fatal(why), kind),
            Input::OutOfMemory(retreat, kind, why) => self.on_out_of_memory(retreat, kind, why),
            Input::WantsSave => {
                self.member.iter_mut().for_each(|member| member.wanted = Some(self.held.step));
            }
            Input::Written(report) => {
                self.on_written(report);
                self.end_upload();
            }
            Input::Sample(sample) => self.report(FromWorker::Activity(self.activity(sample))),
            Input::Unwritten(percent, count) => self.on_unwritten(percent, count),
            Input::ReadStall(time) => {
                if matches!(&self.state, State::Running(it) if it.phase() == Phase::Loading) {
                    self.report(FromWorker::ReadStall(time));
                }
            }
            Input::PeerLeft => self.on_peer_left(),
            Input::ConnectsInBackground => {
                self.background.enabled = self.job.elastic.background_connect
            }
            Input::Connected(era, generation, succeeded) => {
                self.background.on_end((era, generation), succeeded, now)
            }
        }
        self.advance();
        std::mem::take(&mut self.effects)
    }

    fn on_unwritten(&mut self, percent: u32, count: u64) {
        self.unwritten_percent = percent;
        let has_moved = std::mem::replace(&mut self.write_count, count) != count;
        // Until the snapshot has begun, the percentage is that of the previous write.
        let takes_snapshot = matches!(self.state, State::Running(Operation::Snapshot { .. }));
        if has_moved && self.upload.is_some() && !takes_snapshot {
            self.report(FromWorker::Unwritten(percent));
        }
    }

    /// Ranks learn of a plan at different times, so a peer may stop at a step boundary that this
    /// rank has just passed. That step can never be voted on, so abort it. Without a new plan, wait
    /// for the collective's own error, which names the peer.
    fn on_peer_left(&mut self) {
        if self.unanswered.is_some() && matches!(self.state, State::Running(Operation::Prepare)) {
            self.abort("another rank has stopped for the next generation".into());
        }
    }

    fn on_message(&mut self, message: ToWorker) {
        match message {
            ToWorker::Lease { until_micros } => {
                self.lease_until = self.lease_until.max(Duration::from_micros(until_micros));
                self.report(FromWorker::Beat);
            }
            ToWorker::Plan { plan, rank } => self.on_plan(plan, rank),
            ToWorker::Seal { seal, leavers } => {
                self.effects.push(io::Effect::Leavers(leavers.clone()));
                self.on_seal(*seal, leavers);
            }
            ToWorker::Hurry => {
                if let Some(member) = &mut self.member {
                    member.hurried = self.unanswered.is_some();
                }
            }
            ToWorker::TimedOut(generation) => {
                if let Some(member) = &mut self.member
                    && member.plan.generation == generation
                    && !member.aborted
                {
                    member.timed_out = true;
                    self.abort("no rank made progress within elastic.step_timeout_s".into());
                    self.on_timeout_beside_background();
                }
            }
            ToWorker::End => {
                self.abort("the worker is exiting".into());
                self.exit(0);
            }
            ToWorker::Outlook { saved, between_rollbacks } => {
                self.committed = Some(saved);
                if let Some(member) = &self.member {
                    self.save_timer.on_outlook(saved, between_rollbacks, &member.plan);
                }
            }
            ToWorker::CancelSave(save) => self.cancel_save(save),
            ToWorker::Start { .. } => {}
        }
    }

    fn on_plan(&mut self, mut plan: Box<Plan>, rank: Option<u32>) {
        if plan.cause == Some(PlanCause::BrokenCollective) {
            self.effects.push(io::Effect::ProbeLinks(plan.era, plan.generation));
        }
        // Trainers get the shard degree with their shares.
        if let Some(shares) = &mut plan.shares {
            shares.set_shards(plan.shards);
        }
        if plan.stop == Stop::Now {
            self.abort(format!("generation {} was planned", plan.generation));
        }
        self.connect_in_background(&plan, rank);
        self.unanswered = Some((plan, rank));
    }

    fn on_output(&mut self, output: Output) {
        let State::Running(operation) = std::mem::replace(&mut self.state, State::Halted) else {
            return;
        };
        self.state = State::Idle;
        match (operation, output) {
            (Operation::Inspect, Output::Holding(step, shard)) => self.answer_plan(step, shard),
            (Operation::Connect { .. }, _) => self.on_connected(),
            (Operation::CatchUp(verdict), Output::Applied(applied, _)) => {
                self.held.apply(applied.step, verdict);
                self.enter();
            }
            (Operation::Enter { .. }, _) => self.on_entered(),
            (Operation::Agree(_), Output::Agreed(all)) => self.on_agreed(all),
            (Operation::StartBackend, _) => self.restore(),
            (Operation::Restore(from), Output::Restored(step)) => {
                self.on_restored(step, matches!(*from, Restore::Live { .. }));
            }
            (Operation::Barrier, _) => self.on_transferred(),
            (Operation::Prepare, Output::Ballot(ballot)) => {
                self.held.prepared = true;
                self.member.iter_mut().for_each(|member| member.has_prepared = true);
                // ST-2: the vote depends on every rank, and only prepared ranks enter it.
                let save_vote = match self.is_leaver() {
                    // STORE-4: a write that fails or hangs here must not decide when the others save.
                    true => crate::clock::micros(self.save_timer.own_age(self.now)),
                    false => {
                        self.save_timer.vote(self.writing.is_some(), self.steps_to_save(), self.now)
                    }
                };
                self.state = State::AwaitingLease(Operation::Vote(ballot, save_vote));
            }
            (Operation::Prepare, Output::Done) => self.stop_early(),
            // ST-3: the optimizer starts only after the vote has passed.
            (Operation::Vote(..), Output::Verdict(verdict, save_vote)) => {
                self.save_timer.on_vote(save_vote, self.now);
                self.state = State::AwaitingLease(Operation::Apply(verdict));
            }
            (Operation::Apply(verdict), Output::Applied(applied, communication)) => {
                self.held.apply(applied.step, verdict);
                self.unfit_ranks = Some(0);
                self.on_applied(&applied, communication);
            }
            (Operation::CheckIntegrity, _) => self.on_integrity_checked(),
            (Operation::Snapshot { .. }, _) => self.on_snapshot(),
            (Operation::Validate, Output::Validated(loss)) => {
                if let Some(loss) = loss {
                    self.held.validated = self.held.validated.max(Some(self.held.step));
                    self.report(FromWorker::Validated { step: self.held.step, loss });
                }
                self.after_validation();
            }
            (Operation::Finish, Output::Finished(report)) => {
                self.report(FromWorker::Finished(report));
                self.leave();
            }
            (Operation::Leave, _) => self.member = None,
            (operation, _) => {
                let phase = operation.phase();
                self.halt(format!("internal error: unexpected result in phase {phase:?}"));
            }
        }
    }

    /// `kind` only applies to a [`Failure::Fatal`].
    fn on_failure(&mut self, failure: Failure, kind: FailureKind) {
        match self.state {
            State::Halted => return,
            State::Running(Operation::Snapshot { .. }) => self.end_upload(),
            _ => {}
        }
        let (generation, rank) = self.place().unwrap_or_default();
        match failure {
            // STOP-1: steps that may be unsaved are handed over. Without any, the error counts as a
            // failure, which bounds the restarts of a job whose data is damaged.
            Failure::Data(why) if self.held.step != self.held.loaded => {
                self.state = State::OutOfData;
                return self.report(FromWorker::OutOfData(why));
            }
            Failure::Data(why) => return self.halt_as(FailureKind::Data, why),
            Failure::Fatal(why) => return self.halt_as(kind, why),
            Failure::Damaged(why) => self.report(FromWorker::Unloadable { generation, why }),
            Failure::Aborted => self.accuse(None, "the step was aborted"),
            Failure::Collective { peer, blamed, reason, operations, stuck } => {
                self.accuse(peer, &reason);
                self.report(FromWorker::Broke(Broken {
                    generation,
                    rank,
                    reason,
                    blamed,
                    operations,
                }));
                if stuck {
                    // GN-2: the GPU may still write to this generation's buffers.
                    return self.exit(STUCK);
                }
            }
        }
        self.run(Operation::Leave);
    }

    /// Reports a failed generation and the `peer` at fault, unless there already is a new plan.
    fn accuse(&mut self, peer: Option<u32>, why: &str) {
        if let Some((generation, _)) = self.place().filter(|_| self.unanswered.is_none()) {
            let rank = peer.unwrap_or(UNKNOWN_RANK);
            self.report(FromWorker::Accuses { generation, rank, why: why.into() });
        }
    }

    /// Runs after each input: ends a wait that is over, or aborts an operation that is obsolete.
    fn advance(&mut self) {
        if self.is_fenced() {
            self.member.iter_mut().for_each(|member| member.timed_out = true);
            self.abort("the lease has expired".into());
        }
        let replanned = self.unanswered.is_some();
        let trains_next = self
            .unanswered
            .as_ref()
            .is_some_and(|(plan, _)| plan.purpose == Purpose::Train && !plan.members.is_empty());
        let aborted = self.is_aborted();
        let hurried = self.member.as_ref().is_some_and(|member| member.hurried);
        match &self.state {
            State::Idle if replanned => {
                self.member = None;
                self.run(Operation::Inspect);
            }
            // STOP-1: only a failure interrupts a state transfer or a vote.
            State::Running(Operation::Connect { .. } | Operation::StartBackend) if replanned => {
                self.abort("a newer generation was planned".into());
            }
            State::Running(
                Operation::Prepare
                | Operation::CheckIntegrity
                | Operation::Validate
                | Operation::Finish,
            ) if hurried => {
                self.abort("a node is leaving".into());
            }
            State::Running(Operation::Restore(from))
                if hurried && !matches!(**from, Restore::Live { .. }) =>
            {
                self.abort("a node is leaving".into());
            }
            State::AwaitingBackground if aborted || replanned => self.leave(),
            State::AwaitingBackground if !self.background.is_running() => self.start_backend(),
            State::AwaitingLease(operation) if self.now < self.lease_until => {
                self.run(operation.clone())
            }
            State::AwaitingLease(_) if aborted => self.leave(),
            State::AwaitingWriter(since) if self.writing.is_none() && !hurried => {
                self.snapshot(*since)
            }
            State::AwaitingWriter(_) if aborted || hurried => self.leave(),
            // STOP-3: training resumes without waiting for a slow save that it no longer needs.
            State::AwaitingWriter(_) if trains_next && !self.trains() => self.leave(),
            State::Flushing if self.writing.is_none() => self.on_flushed(),
            // A running write goes on in the background, so leaving does not lose it.
            State::Flushing
            | State::AwaitingRetry(_)
            | State::AwaitingCommit(_)
            | State::OutOfData
                if aborted || replanned =>
            {
                self.leave()
            }
            State::AwaitingRetry(due) if self.now >= *due => self.snapshot(self.now),
            State::AwaitingCommit(limit) if self.now >= *limit || !self.awaits_commit() => {
                self.run(Operation::Finish)
            }
            _ => {}
        }
    }

    /// GN-2: the worker has stopped, and reports its state, from which the leader makes the seal.
    fn answer_plan(&mut self, step: Option<Step>, shard: Shard) {
        let Some((plan, rank)) = self.unanswered.take() else { return };
        (self.held.step, self.held.shard) = (step.unwrap_or_default(), shard);
        let position = match step {
            None => Position::Fresh,
            Some(step) if self.held.prepared => Position::Prepared(step),
            Some(step) => Position::Open(step),
        };
        let (generation, lineage, verdict) =
            (plan.generation, self.held.lineage, self.held.verdict.clone());
        self.report(FromWorker::Sealed(Sealed { generation, position, lineage, verdict, shard }));
        self.member = rank.map(|rank| Membership {
            plan: plan.into(),
            rank,
            timing: ResumeTiming { generation, ..ResumeTiming::default() },
            restore: None,
            leavers: Vec::new(),
            lap_began: self.now,
            has_prepared: false,
            has_stepped: false,
            question: None,
            aborted: false,
            timed_out: false,
            hurried: false,
            revalidates: false,
            retry: None,
            saved: None,
            wanted: None,
            stopped_early: false,
            saved_before_stop: false,
        });
    }

    /// The report for the agent's watchdog, which takes any change of `counter` as progress.
    fn activity(&self, sample: Sample) -> Activity {
        let phase = match &self.state {
            State::Starting => Phase::Starting,
            State::Running(operation) => operation.phase(),
            // The other ranks may be in a collective, which must not time out.
            State::AwaitingBackground => Phase::Connecting,
            State::AwaitingRetry(_) => Phase::Saving,
            _ if self.writing.is_some() => Phase::Saving,
            _ => Phase::Idle,
        };
        // A background save must not hide a hung step.
        let storage =
            if matches!(phase, Phase::Loading | Phase::Saving) { sample.storage } else { 0 };
        let steady =
            self.member.as_ref().is_some_and(|member| member.has_stepped && !member.aborted);
        Activity {
            place: self.place(),
            phase,
            step: self.held.step,
            counter: self.operations.wrapping_add(sample.compute).wrapping_add(storage),
            in_collective: sample.in_collective && !self.is_aborted(),
            backend_busy: sample.lazy_backend && !steady,
            stage: None,
        }
    }

    fn place(&self) -> Option<(Generation, u32)> {
        self.member.as_ref().map(|member| (member.plan.generation, member.rank))
    }

    fn trains(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.plan.purpose == Purpose::Train)
    }

    fn is_leaver(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.leavers.contains(&member.rank))
    }

    fn is_aborted(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.aborted)
    }

    /// GEN-2: whether a script under `elastic torchrun` has been without a lease for too long.
    /// Other trainers stop at their next vote, but such a script would run on and keep saving.
    fn is_fenced(&self) -> bool {
        let lapsed = self.now.saturating_sub(self.lease_until);
        self.spec.total_steps == SELF_MANAGED
            && self.member.as_ref().is_some_and(|member| member.has_prepared && !member.aborted)
            && self.settings.is_some_and(|settings| lapsed > settings.fence)
    }

    fn run(&mut self, operation: Operation) {
        self.operations += 1;
        self.effects.push(io::Effect::Run(operation.clone()));
        self.state = State::Running(operation);
    }

    fn run_or_leave(&mut self, operation: Operation) {
        if self.is_over() { self.leave() } else { self.run(operation) }
    }

    fn is_over(&self) -> bool {
        self.unanswered.is_some() || self.is_aborted()
    }

    fn leave(&mut self) {
        if self.member.as_ref().is_some_and(|member| member.timed_out) {
            self.accuse(None, "the generation timed out");
        }
        self.run(Operation::Leave);
    }

    fn abort(&mut self, reason: String) {
        if let Some(member) = self.member.as_mut().filter(|member| !member.aborted) {
            member.aborted = true;
            self.effects.push(io::Effect::Abort(reason));
        }
    }

    fn halt(&mut self, why: String) {
        self.halt_as(FailureKind::Other, why);
    }

    /// Closes the communicators, so that no peer waits for this rank, and does nothing more.
    fn halt_as(&mut self, kind: FailureKind, why: String) {
        self.report(FromWorker::Failed(kind, why));
        self.cancel_background();
        if self.member.take().is_some() {
            self.run(Operation::Leave);
        }
        self.state = State::Halted;
    }

    fn exit(&mut self, code: i32) {
        self.state = State::Halted;
        self.effects.push(io::Effect::Exit(code));
    }

    fn report(&mut self, message: FromWorker) {
        self.effects.push(io::Effect::Report(message));
    }
}

impl Membership {
    /// Returns the microseconds that the phase being timed has taken, and starts timing the next.
    fn lap(&mut self, now: Duration) -> u64 {
        crate::clock::micros(now.saturating_sub(std::mem::replace(&mut self.lap_began, now)))
    }
}

impl Held {
    fn apply(&mut self, step: Step, verdict: Vec<u8>) {
        (self.step, self.prepared, self.verdict) = (step, false, Some(verdict));
    }
}
