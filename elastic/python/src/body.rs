//! Runs the body of the script's `for step in elastic.steps(...)` between two steps.
//!
//! A loop body cannot be rewound, so it outlives generations. It runs until it needs the other
//! ranks, and then waits with a [`Request`] while its thread serves the trainer's calls. The ranks
//! repeatedly exchange their [`Status`] and all take the same [`Action`], so a new generation
//! continues wherever the last one ended.
//!
//! A trainer that generates its own samples gets a second turn, the rollout. It pauses in the same
//! way, but belongs to the next step: it counts as step time, and the training state has its result
//! only once that step is committed.

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use job::{failure::FailureKind, report::SCRIPT_FAILED};
use job_types::{Era, Generation, Step};
use pyo3::{FromPyObject, IntoPyObject, pybacked::PyBackedBytes};
use serde::{Deserialize, Serialize};
use shards::{policy::Context, transfer::all_gather};
use transport::collective::Communicator;

use crate::{
    exceptions::{Task, UNSAVABLE, restart_after_save},
    failure::{Failure, failed},
    replica::Raised,
    strategy::Strategy,
    trainer::{Result, ScriptTrainer, restart},
};

/// The most bytes that one rank may contribute to a gather. Python checks this first.
pub(crate) const GATHER_LIMIT: usize = 1 << 30;
/// An exception that recurs within this time is the script's fault.
const RECURRENCE: Duration = Duration::from_secs(24 * 3600);

/// Whether the training state includes what the body of its step does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    Due,
    /// The body began without this rank, which copies the state again when it has ended.
    Missed,
    #[default]
    Done,
}

/// Why the body has stopped.
#[derive(Clone, Serialize, Deserialize)]
enum Request {
    /// The body can continue as soon as there is a mesh.
    Continue,
    /// The body has a value to exchange with the bodies of the other ranks.
    Gather,
    /// The body needs these tensors of a sharded model: see [`Strategy::export_tensors`].
    Export(Vec<(usize, usize)>),
    /// The script has left its loop for good.
    Raised(Raised),
}

/// The fields of Python's `Turn`: what the body is told each time that it may run.
#[derive(IntoPyObject)]
pub(crate) struct TurnFields {
    rank: usize,
    is_due: bool,
    is_loaded: bool,
    /// The global batches so far, and the next step's batch, which is later if some are skipped.
    batches: (u64, u64),
    is_last: bool,
    is_validated: bool,
    is_rollout: bool,
}

/// Python's `Pause`: the body has ended, or has a `value` to gather, or needs `tensors`, or raised.
#[derive(FromPyObject)]
pub(crate) struct Pause {
    ended: bool,
    value: Option<PyBackedBytes>,
    tensors: Option<Vec<(usize, usize)>>,
    raised: Option<Raised>,
    save: bool,
    validation: Option<f64>,
    changed_slots: u32,
    needs_rollout: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Rollout {
    /// This rank has the samples of the next step.
    #[default]
    NotNeeded,
    Needed,
    /// The rollout has not gathered anything yet, so other ranks can still join it.
    Starting,
    Running,
}

impl Rollout {
    fn has_begun(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }
}

#[derive(Default)]
pub(crate) struct Body {
    /// Whether the script has a loop of its own.
    pub(crate) exists: bool,
    /// All ranks of this generation know that this step's body has ended.
    pub(crate) settled: bool,
    /// All ranks know that the body asked for a checkpoint.
    pub(crate) saves: bool,
    /// The state was replaced, and the script's loop has not been told yet.
    loaded: bool,
    /// How many earlier bodies this process has run. The process with the most is the main rank.
    seniority: u64,
    /// This step's body has begun in this process.
    ran: bool,
    request: Option<Request>,
    /// The script is paused in a body or a rollout. A rollout has a `request` even before that.
    is_inside: bool,
    /// The generation in which this rank last took part in an action.
    acted_in: (Era, Generation),
    /// This rank's value for the next gather, the gathers so far, and the result of the last.
    value: Vec<u8>,
    gathers: u64,
    gathered: Vec<u8>,
    /// A checksum of the names of the script's variables that this step's body has changed.
    changed_slots: Option<u32>,
    rollout: Rollout,
    /// If the body has settled and some rank needs a rollout, the gather count to begin it with.
    next_rollout: Option<u64>,
    /// The signature and time of the last exception for which a worker was restarted.
    suspect: Option<(String, Instant)>,
    /// This rank has been blamed for its exception, and restarts once the job has saved.
    awaits_save: bool,
}

/// What a rank tells the others. [`Body`] and [`crate::trainer::Progress`] explain the fields.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Status {
    stage: Stage,
    request: Option<Request>,
    ran: bool,
    loaded: bool,
    seniority: u64,
    gathers: u64,
    changed_slots: Option<u32>,
    rollout: Rollout,
    acted_in: (Era, Generation),
    stops: bool,
    save: bool,
    validation: Option<f64>,
    /// This process has run the script to its end.
    finished: bool,
}

/// What all ranks do next. Each `Vec<usize>` lists the ranks that the action applies to.
#[derive(Debug, PartialEq)]
enum Action {
    /// These ranks are too far behind to take part, and abandon the body.
    Skip(Vec<usize>),
    /// These ranks join, at this gather count, a rollout that began just as a generation ended.
    BeginRollout(Vec<usize>, u64),
    Run(Vec<usize>),
    Export(usize, Vec<(usize, usize)>),
    /// These ranks lack the result of the last gather, and get it from the rank in the last field.
    Resend(Vec<usize>, usize),
    Gather(Vec<usize>),
    Blame,
    /// These ranks missed the body, and receive the state that it has left.
    Copy(Vec<usize>),
    End,
}

impl Status {
    fn has_raised(&self) -> bool {
        matches!(self.request, Some(Request::Raised(_)))
    }
}

/// Chooses the first action that applies. A rank's lag is how many gathers it is behind. Only the
/// last gather's result is kept, so a rank can make up for a lag of one, but no more.
fn next_action(all: &[Status]) -> Action {
    let ranks = |wanted: &dyn Fn(&Status) -> bool| {
        let found: Vec<_> = (0..all.len()).filter(|rank| wanted(&all[*rank])).collect();
        (!found.is_empty()).then_some(found)
    };
    let ahead = (0..all.len()).max_by_key(|rank| all[*rank].gathers).unwrap_or(0);
    let lag = |of: &Status| all[ahead].gathers - of.gathers;
    let awaits_gather = |of: &Status| matches!(of.request, Some(Request::Gather));
    let is_due = |of: &Status| of.stage == Stage::Due && !of.ran;
    let all_missed = all.iter().all(|of| of.stage == Stage::Missed);
    let export = all.iter().enumerate().find_map(|(rank, of)| match &of.request {
        Some(Request::Export(tensors)) => Some(Action::Export(rank, tensors.clone())),
        _ => None,
    });
    let runs =
        |of: &Status| all_missed || is_due(of) || matches!(of.request, Some(Request::Continue));
    let latest = all.iter().map(|of| of.acted_in).max().unwrap_or_default();
    let is_behind = |of: &Status| {
        // The rank missed a generation: others took over its work, and its last gather may differ.
        let left_rollout = of.rollout.has_begun() && !of.has_raised() && of.acted_in < latest;
        is_due(of) && lag(of) > 0 || awaits_gather(of) && lag(of) > 1 || left_rollout
    };
    let joins_rollout = |of: &Status| {
        let is_idle = of.stage == Stage::Done && of.request.is_none() && !of.loaded;
        is_idle && all[ahead].rollout == Rollout::Starting && !all[ahead].has_raised()
    };
    (all.iter().any(|of| of.finished).then_some(Action::End))
        .or(ranks(&is_behind).map(Action::Skip))
        .or(ranks(&joins_rollout).map(|ranks| Action::BeginRollout(ranks, all[ahead].gathers)))
        .or(ranks(&runs).map(Action::Run))
        .or(export)
        .or(ranks(&|of| awaits_gather(of) && lag(of) == 1).map(|to| Action::Resend(to, ahead)))
        .or(ranks(&awaits_gather).map(Action::Gather))
        .or(ranks(&Status::has_raised).map(|_| Action::Blame))
        .or(ranks(&|of| of.stage == Stage::Missed).map(Action::Copy))
        .or(ranks(&|of| of.loaded).map(Action::Run))
        .unwrap_or(Action::End)
}

impl Body {
    /// Forgets the last body, and returns the stage of a new step.
    pub(crate) fn reset(&mut self) -> Stage {
        let (seniority, suspect) = (self.runs(), self.suspect.take());
        *self = Self { exists: self.exists, seniority, suspect, ..Self::default() };
        if self.exists { Stage::Due } else { Stage::Done }
    }

    /// After a join, the ranks that already have the samples only pass them on.
    fn begin_rollout(&mut self, gathers: u64) {
        self.rollout = Rollout::Starting;
        self.request = Some(Request::Continue);
        self.gathers = gathers;
        self.changed_slots = None;
        self.settled = false;
    }

    /// How many bodies this process has begun.
    pub(crate) fn runs(&self) -> u64 {
        self.seniority + u64::from(self.ran)
    }

    /// The stage of a rank that receives a copy of this rank's state.
    pub(crate) fn stage_of_copy(&self, own: Stage) -> Stage {
        if own == Stage::Due && self.ran { Stage::Missed } else { own }
    }
}

impl<S: Strategy> ScriptTrainer<S> {
    /// Returns when this step's body has ended everywhere. Every rank calls it.
    pub(crate) fn run_body(&mut self, cx: &mut Context) -> Result<()> {
        // A rollout that a mesh change has interrupted continues in its step.
        self.drive_body(|status| status.rollout.has_begun(), cx)
    }

    /// Gives every rank the samples of the next step, if the trainer generates them.
    pub(crate) fn run_rollout(&mut self, cx: &mut Context) -> Result<()> {
        loop {
            self.drive_body(|_| false, cx)?;
            let Some(gathers) = self.body.next_rollout else { return Ok(()) };
            self.body.begin_rollout(gathers);
        }
    }

    /// Runs until the body has settled, or until `yields_to` is true of some rank.
    fn drive_body(&mut self, yields_to: fn(&Status) -> bool, cx: &mut Context) -> Result<()> {
        while self.body.exists && !self.body.settled {
            if (cx.abort)() {
                return Err(Failure::aborted());
            }
            if let Some(Request::Raised(raised)) = &self.body.request {
                raised.check_gpu()?;
            }
            let all = all_gather(cx.comm, &self.body_status(), cx.deadline).map_err(failed)?;
            match all.into_iter().collect::<Option<Vec<_>>>() {
                Some(all) if all.iter().any(yields_to) => {
                    self.body.saves = false;
                    break;
                }
                Some(all) => self.act(&all, cx.comm, cx.deadline)?,
                None => self.settle(cx.comm, cx.deadline)?,
            }
        }
        Ok(())
    }

    /// `None` if this rank has an exception that [`Self::settle`] must handle first.
    fn body_status(&self) -> Option<Status> {
        let progress = self.failed.is_none().then(|| self.progress())?;
        let Body { ran, loaded, seniority, gathers, .. } = self.body;
        Some(Status {
            stage: progress.body,
            request: self.body.request.clone(),
            ran,
            loaded,
            seniority,
            gathers,
            changed_slots: self.body.changed_slots,
            rollout: self.body.rollout,
            acted_in: self.body.acted_in,
            stops: progress.stop.is_some(),
            save: progress.save,
            validation: progress.validated,
            finished: self.control.ended.is_some(),
        })
    }

    fn act(
        &mut self,
        all: &[Status],
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        let rank = self.rank;
        self.body.acted_in = self.generation;
        match next_action(all) {
            Action::Skip(ranks) if ranks.contains(&rank) => {
                self.abandon_body()?;
                if !all[rank].rollout.has_begun() {
                    self.progress.iter_mut().for_each(|progress| progress.body = Stage::Missed);
                }
            }
            Action::BeginRollout(ranks, gathers) if ranks.contains(&rank) => {
                self.body.begin_rollout(gathers);
            }
            Action::Skip(_) | Action::BeginRollout(..) => {}
            Action::Run(ranks) => {
                let is_first = all.iter().all(|of| of.stage == Stage::Due && !of.ran);
                if is_first && self.progress().step == Step(0) {
                    self.copy_initial_state(mesh, deadline)?;
                }
                let is_done = self.progress().body == Stage::Done;
                let takes_part = |at: &usize| {
                    is_done || ranks.contains(at) || all[*at].ran && !all[*at].has_raised()
                };
                // The script sees the ranks that take part numbered by seniority, 0 being the main.
                let order = |at: usize| (Reverse(all[at].seniority), at);
                let index =
                    (0..all.len()).filter(|at| takes_part(at) && order(*at) < order(rank)).count();
                self.run_together(ranks.contains(&rank).then_some(Task::Body { index }), deadline)?;
            }
            Action::Export(to, tensors) => {
                self.strategy.export_tensors(&self.replica, &tensors, to, mesh, deadline)??;
                if rank == to {
                    self.body.request = Some(Request::Continue);
                }
            }
            Action::Resend(ranks, from) => {
                let own = if rank == from { &self.body.gathered[..] } else { &[] };
                let limit = GATHER_LIMIT.saturating_mul(all.len());
                let sent = mesh.all_gather_bytes(own, limit, deadline)?.swap_remove(from);
                if ranks.contains(&rank) {
                    self.deliver(sent)?;
                }
            }
            Action::Gather(ranks) => {
                let values = mesh.all_gather_bytes(&self.body.value, GATHER_LIMIT, deadline)?;
                if ranks.contains(&rank) {
                    self.deliver(values.concat())?;
                }
            }
            Action::Blame => return Err(self.blame(all, mesh, deadline)?),
            Action::Copy(ranks) => {
                let receivers: Vec<_> = ranks.iter().map(|rank| *rank as u32).collect();
                self.replicate(mesh, &receivers, deadline)?;
            }
            Action::End => {
                self.share_main_changes(all, mesh, deadline)?;
                self.body.settled = true;
                let stops = all.iter().any(|of| of.stops);
                // A stop saves a checkpoint anyway.
                self.body.saves = all.iter().any(|of| of.save) && !stops;
                let is_needed = all.iter().any(|of| of.rollout == Rollout::Needed) && !stops;
                let gathers = all.iter().map(|of| of.gathers).max().unwrap_or(0);
                // A lag of 2 makes a rank that returns from an earlier turn skip this rollout.
                self.body.next_rollout = is_needed.then_some(gathers + 2);
                let validation = all.iter().find_map(|of| of.validation);
                self.progress.iter_mut().for_each(|progress| progress.validated = validation);
            }
        }
        Ok(())
    }

    /// Sends all ranks the variables that only the main rank changed: any rank may succeed it.
    fn share_main_changes(
        &mut self,
        all: &[Status],
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        let mut checksums = all.iter().filter_map(|status| status.changed_slots);
        let first = checksums.next();
        let are_equal = checksums.all(|checksum| Some(checksum) == first);
        if are_equal || all.iter().any(|status| status.finished) {
            return Ok(());
        }
        let has_run = self.body.changed_slots.is_some();
        let own = if has_run { self.replica.changes()? } else { Vec::new() };
        let gathered = mesh.all_gather_bytes(&own, GATHER_LIMIT, deadline)?;
        if let Some(changes) = gathered.into_iter().find(|changes| !changes.is_empty()) {
            self.replica.inherit(changes)?;
        }
        Ok(())
    }

    fn deliver(&mut self, values: Vec<u8>) -> Result<()> {
        self.replica.deliver(values.clone())?;
        let body = &mut self.body;
        body.gathered = values;
        body.gathers += 1;
        body.request = Some(Request::Continue);
        body.value = Vec::new();
        if body.rollout == Rollout::Starting {
            body.rollout = Rollout::Running;
        }
        Ok(())
    }

    /// Lets the script run until it pauses. `index` is this rank's among those that run the body.
    pub(crate) fn resume_body(&mut self, index: usize) -> Result<(), Raised> {
        let mut progress = self.progress();
        let is_due = progress.body != Stage::Done;
        let is_loaded = std::mem::take(&mut self.body.loaded);
        let batches = (progress.samples / self.global_batch(), self.cursor() / self.global_batch());
        let is_last = progress.stop.is_some() || progress.step.0 >= self.config.training.steps;
        let is_validated = progress.validated.is_some();
        let is_rollout = self.body.rollout.has_begun();
        let turn = TurnFields {
            rank: index,
            is_due,
            is_loaded,
            batches,
            is_last,
            is_validated,
            is_rollout,
        };
        let is_in_loop = self.replica.resume(turn)?;
        if !is_in_loop {
            if is_due || is_rollout {
                restart("the script has left its loop");
            }
            return Ok(());
        }
        self.body.ran |= is_due;
        self.modified = true;
        let pause = self.replica.hand_over(Some(self.body_timeout())).pause()?;
        self.body.is_inside = !pause.ended;
        progress.body = if pause.ended || !is_due { Stage::Done } else { Stage::Due };
        if pause.ended {
            if is_due {
                self.body.changed_slots = Some(pause.changed_slots);
            }
            self.body.rollout =
                if pause.needs_rollout { Rollout::Needed } else { Rollout::NotNeeded };
            progress.save |= pause.save;
            progress.validated = pause.validation.or(progress.validated);
        }
        self.body.request = match pause {
            Pause { ended: true, .. } => None,
            Pause { raised: Some(raised), .. } => {
                let (node, step, text) = (&self.node, progress.step, &raised.traceback);
                let text = format!("Exception on node {node} after step {step}:\n{text}");
                self.replica.show(text)?;
                Some(Request::Raised(raised))
            }
            Pause { tensors: Some(tensors), .. } => Some(Request::Export(tensors)),
            Pause { value: Some(value), .. } => {
                self.body.value = value.to_vec();
                Some(Request::Gather)
            }
            _ => Some(Request::Continue),
        };
        self.progress = Some(progress);
        if self.body.request.is_none() {
            self.note_stop();
        }
        Ok(())
    }

    /// Nine step timeouts. The watchdog adds one, so the body gets ten, like other callbacks.
    fn body_timeout(&self) -> Duration {
        Duration::from_secs_f64(self.config.elastic.step_timeout_s).saturating_mul(9)
    }

    /// Leaves the body before the state is replaced. Restarts the worker if the loop cannot do so.
    pub(crate) fn abandon_body(&mut self) -> Result<()> {
        if self.body.is_inside {
            let has_left = self.replica.abandon()?
                && self.replica.hand_over(Some(self.body_timeout())).pause()?.ended;
            if !has_left {
                restart("its state is replaced while the script is in its loop body");
            }
        }
        self.body.reset();
        self.body.loaded = true;
        Ok(())
    }

    /// Fails the job, or restarts the workers of the one node that raised an exception.
    fn blame(
        &mut self,
        all: &[Status],
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Failure> {
        let suspect = self.body.suspect.take().filter(|(_, at)| at.elapsed() < RECURRENCE);
        let is_whole = !self.body.ran || self.replica.has_kept_tensors()?;
        let suspect = suspect.map(|(signature, _)| signature);
        let own = (self.node.clone(), suspect, is_whole, self.body.awaits_save);
        let known = all_gather(mesh, &own, deadline).map_err(failed)?;
        let mut failures =
            all.iter().zip(&known).filter_map(|(of, (node, ..))| match &of.request {
                Some(Request::Raised(raised)) => Some((node, raised)),
                _ => None,
            });
        let Some((node, raised)) = failures.next() else { return Ok(Failure::aborted()) };
        let step = self.progress().step;
        // A checkpoint has tensors of every rank, and their bodies have ended at different points.
        let is_intact = raised.is_out_of_memory && known.iter().all(|(.., is_whole, _)| *is_whole);
        let recurs = known.iter().any(|(_, seen, ..)| seen.as_ref() == Some(&raised.signature))
            && !known.iter().any(|(.., awaits_save)| *awaits_save);
        // The script is at fault if two nodes raised, the exception recurs, or no rank completed
        // the body. It is also blamed at the end, when no later step could show a recurrence.
        if failures.any(|(other, _)| other != node)
            || recurs
            || raised.signature == UNSAVABLE
            || all.iter().all(|of| of.has_raised() || of.stage != Stage::Done)
            || all.iter().any(|of| of.stops)
            || step.0 == self.config.training.steps
        {
            let why =
                format!("{SCRIPT_FAILED} on node {node} after step {step}: {}", raised.summary);
            return Ok(Failure::new(FailureKind::Script, why).out_of_memory(is_intact));
        }
        if all[self.rank].has_raised() {
            if is_intact && self.mesh.sharded && self.mesh.replicas == 1 {
                self.body.awaits_save = true;
                return Ok(restart_after_save(raised));
            }
            restart(&raised.summary);
        }
        self.body.suspect = Some((raised.signature.clone(), Instant::now()));
        Ok(Failure::aborted())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_generation_continues_wherever_the_ranks_are() {
        let outside = |stage| Status { stage, ..Status::default() };
        let inside = |request, gathers| Status {
            request: Some(request),
            ran: true,
            gathers,
            ..outside(Stage::Due)
        };
        let waits = |gathers| inside(Request::Gather, gathers);
        let ended = |gathers| Status { ran: true, gathers, ..outside(Stage::Done) };
        let loaded = || Status { loaded: true, ..outside(Stage::Done) };
        let raised = || inside(Request::Raised(Raised::default()), 0);
        let rollout = |rollout, request, gathers| Status {
            rollout,
            request: Some(request),
            ..ended(gathers)
        };
        let starts = |gathers| rollout(Rollout::Starting, Request::Continue, gathers);
        let generates = |gathers| rollout(Rollout::Running, Request::Gather, gathers);
        let later = |status| Status { acted_in: (Era(0), Generation(2)), ..status };
        for (all, expected) in [
            ([starts(4), ended(2)], Action::BeginRollout(vec![1], 4)),
            ([starts(4), waits(1)], Action::Skip(vec![1])),
            ([starts(4), later(generates(5))], Action::Skip(vec![0])),
            ([generates(6), later(generates(6))], Action::Skip(vec![0])),
            ([loaded(), generates(6)], Action::Gather(vec![1])),
            ([waits(0), outside(Stage::Due)], Action::Run(vec![1])),
            ([waits(1), outside(Stage::Due)], Action::Skip(vec![1])),
            ([waits(1), waits(3)], Action::Skip(vec![0])),
            ([waits(1), ended(2)], Action::Resend(vec![0], 1)),
            ([outside(Stage::Missed), waits(2)], Action::Gather(vec![1])),
            ([outside(Stage::Missed), ended(2)], Action::Copy(vec![0])),
            ([outside(Stage::Missed), outside(Stage::Missed)], Action::Run(vec![0, 1])),
            ([loaded(), waits(2)], Action::Gather(vec![1])),
            ([loaded(), ended(2)], Action::Run(vec![0])),
            ([raised(), waits(2)], Action::Gather(vec![1])),
            ([raised(), ended(2)], Action::Blame),
            ([ended(0), ended(2)], Action::End),
        ] {
            assert_eq!(next_action(&all), expected);
        }
    }
}
