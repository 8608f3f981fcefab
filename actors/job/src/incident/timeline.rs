//! Turns plans, seals and steps into incidents (interruptions of training) and an accounting of
//! wall time. Each update charges the time since the previous one to what the job was [`Doing`].

use std::{collections::BTreeSet, sync::Arc};

use job_types::{Era, Generation, Incarnation, NodeId, Step};
use serde::{Deserialize, Serialize};

use super::{Accounting, Incident, LastStep, churn::Churn, history::PastEra, pause::Pause};
use crate::{
    plan::{Plan, Seal, Timestamp},
    report::ResumeTiming,
    state::preemption::StopCause,
};

/// How many incidents are kept.
pub(super) const LIMIT: usize = 1000;

/// The most node names in the kept incidents: a large job's state must fit into one message.
const MAX_NAMES: usize = 1 << 17;

/// A job is `Stopping` its old mesh from a plan to the seal, and then `Restoring` up to the first
/// step. It is `Waiting` while it has too few nodes for a mesh.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) enum Doing {
    #[default]
    Startup,
    Training,
    Stopping,
    Waiting,
    Restoring,
    Ended,
}

/// The incidents of a job and its accounting.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Timeline {
    /// Shared by the clones of a state.
    pub(crate) list: Vec<Arc<Incident>>,
    /// The number of old incidents that were dropped from `list`.
    pub(crate) forgotten: u64,
    pub(crate) accounting: Accounting,
    pub(crate) doing: Doing,
    /// The time up to which `accounting` is complete.
    pub(crate) mark: Option<Timestamp>,
    pub(crate) mesh: Vec<NodeId>,
    /// How many of the incidents that were dropped from the list were failures.
    pub(crate) forgotten_failures: u64,
    /// Not zero if the history begins at a checkpoint.
    pub(crate) first_step: Step,
    /// The past eras in which kept incidents began or ended.
    pub(crate) eras: Vec<PastEra>,
    pub(crate) last_step: Option<LastStep>,
    /// The pauses of the latest incidents that have ended. Shared by the clones of a state.
    pub(crate) pauses: Arc<Vec<Pause>>,
    /// The accounting at the moment when the open (unfinished) incident began.
    pub(crate) before_incident: Option<Accounting>,
    /// See `JobState::stop_cause`.
    pub(crate) stop: Option<StopCause>,
    /// The first node that was admitted after that stop.
    pub(crate) restarted_by: Option<(Era, Incarnation)>,
    /// The job has paused because of a preemption, and has taken no step since.
    pub(crate) awaits_replacements: bool,
    /// Steps may have followed the newest seal that the job knows.
    pub(crate) may_have_trained: bool,
    /// See [`Pause::steps_redone_is_lower_bound`]. This is the value of the open incident.
    pub(crate) steps_redone_is_lower_bound: bool,
    pub(crate) churn: Churn,
    /// The latest restarts with other settings, each described with its time.
    pub(crate) revisions: Vec<(Timestamp, String)>,
}

impl Timeline {
    /// Oldest first.
    #[must_use]
    pub fn list(&self) -> &[Arc<Incident>] {
        &self.list
    }

    /// The accounting up to the last known moment.
    #[must_use]
    pub fn accounting(&self) -> Accounting {
        self.accounting
    }

    /// Starts the clock, at founding or after a stop.
    pub fn begin(&mut self, at: Timestamp) {
        if let Some(mark) = self.mark {
            self.accounting.stopped += at.0.saturating_sub(mark.0);
        }
        self.mark = Some(self.mark.map_or(at, |mark| mark.max(at)));
        self.doing = Doing::Startup;
        self.churn.meshes = 0;
    }

    /// Whether no step was committed since the job was created or started again.
    pub(crate) fn is_starting(&self) -> bool {
        self.doing == Doing::Startup
    }

    pub(crate) fn add_cause(&mut self, cause: &str) {
        if let Some(open) = self.open_incident() {
            open.add_cause(cause);
        }
    }

    /// Stops the clock.
    pub fn end(&mut self, at: Timestamp) {
        let spent = self.advance(at);
        match self.doing {
            Doing::Startup => self.accounting.startup += spent,
            Doing::Waiting => self.accounting.wait_for_nodes += spent,
            Doing::Stopping => self.accounting.abort += spent,
            Doing::Restoring => self.accounting.restore += spent,
            Doing::Training | Doing::Ended => self.accounting.productive += spent,
        }
        self.doing = Doing::Ended;
    }

    pub(crate) fn plan(&mut self, plan: &Plan, committed: Step) {
        let mesh: Vec<NodeId> = plan.members.iter().map(|m| m.worker.node.clone()).collect();
        // A leader backdates `noticed` to the last step if all nodes were down since.
        let was_down = plan.failure && plan.noticed <= plan.last_step && plan.noticed < plan.at;
        match self.doing {
            Doing::Training => {
                self.before_incident = Some(self.accounting);
                self.accounting.productive += self.advance(plan.last_step);
                if was_down {
                    self.accounting.wait_for_nodes += self.advance(plan.at);
                } else if plan.failure {
                    self.accounting.detect += self.advance(plan.noticed);
                } else {
                    self.accounting.productive += self.advance(plan.noticed);
                }
                self.accounting.agree += self.advance(plan.at);
                self.open(plan, &mesh, committed);
            }
            Doing::Stopping | Doing::Restoring if was_down => {
                self.accounting.wait_for_nodes += self.advance(plan.at);
            }
            Doing::Startup => self.accounting.startup += self.advance(plan.at),
            Doing::Waiting => self.accounting.wait_for_nodes += self.advance(plan.at),
            Doing::Stopping => self.accounting.abort += self.advance(plan.at),
            Doing::Restoring => self.accounting.restore += self.advance(plan.at),
            Doing::Ended => {}
        }
        if self.doing != Doing::Startup || !plan.members.is_empty() {
            let at = self.until();
            // The plan drops a node of a mesh that has made no step, as in a drain after a join.
            let overtakes = matches!(self.doing, Doing::Stopping | Doing::Restoring)
                && !mesh.is_empty()
                && !BTreeSet::from_iter(&self.mesh).is_subset(&BTreeSet::from_iter(&mesh));
            if let Some(open) = self.open_incident() {
                open.to = plan.generation;
                open.planned = at;
                open.mesh_after.clone_from(&mesh);
                if plan.failure {
                    open.fail(&plan.reason);
                } else if overtakes && !open.failure {
                    open.add_cause(&plan.reason);
                }
            }
            if self.doing != Doing::Startup {
                self.doing = if mesh.is_empty() { Doing::Waiting } else { Doing::Stopping };
            }
        }
        self.mesh = mesh;
    }

    pub(crate) fn seal(&mut self, seal: &Seal, committed: Step) {
        let spent = self.advance(seal.at);
        match self.doing {
            Doing::Startup => {
                self.accounting.startup += spent;
                if self.accounting.productive == 0 {
                    self.first_step = seal.restore.step();
                }
            }
            _ => {
                // A join or a leave waits for the step in progress, which counts.
                let finished_step = self.open_incident().is_some_and(|open| {
                    !open.failure && open.sealed.is_none() && seal.restore.step() > open.committed
                });
                match finished_step {
                    true => self.accounting.productive += spent,
                    false => self.accounting.abort += spent,
                }
                self.doing = Doing::Restoring;
            }
        }
        if let Some(open) = self.open_incident() {
            open.sealed = Some(seal.at);
            open.tier = seal.restore.tier().into();
            let restore = seal.restore.step();
            open.restore = Some(restore);
            // An earlier seal of this incident, or a new era, has set `committed` back.
            if restore < committed {
                open.committed = open.committed.max(committed);
            }
            open.steps_redone = open.committed.0.saturating_sub(restore.0);
        }
    }

    /// Ends the incident at a first step. Returns false if the job already trains, or has ended.
    pub(crate) fn resume(
        &mut self,
        generation: Generation,
        at: Timestamp,
        timing: ResumeTiming,
    ) -> bool {
        if matches!(self.doing, Doing::Training | Doing::Ended) {
            return false;
        }
        let mut spent = self.advance(at);
        if self.doing == Doing::Startup {
            self.accounting.startup += spent;
            self.close_pause(timing.step_micros.min(spent));
        } else {
            // The workers' timings divide the time since the seal. The rest counts as agreement.
            let mut take = |micros: u64| {
                let taken = micros.min(spent);
                spent -= taken;
                taken
            };
            let step = take(timing.step_micros);
            self.accounting.rebuild += take(timing.rebuild_micros);
            self.accounting.restore += take(timing.restore_micros);
            self.accounting.agree += spent;
            self.accounting.productive += step;
            self.close_pause(0);
        }
        self.doing = Doing::Training;
        self.awaits_replacements = false;
        self.steps_redone_is_lower_bound = false;
        if let Some(open) = self.open_incident() {
            open.to = generation;
            open.resumed = Some(at);
            open.timing = timing;
            let redo = open.steps_redone.saturating_mul(timing.step_micros);
            let redo = redo.min(self.accounting.productive);
            self.accounting.productive -= redo;
            self.accounting.redo += redo;
        }
        true
    }

    /// Moves the `micros` for which a save held up training out of the productive time.
    pub(crate) fn stall(&mut self, at: Timestamp, micros: u64) {
        if self.doing == Doing::Training {
            self.accounting.productive += self.advance(at);
        }
        let stall = micros.min(self.accounting.productive);
        self.accounting.productive -= stall;
        self.accounting.checkpoint_stall += stall;
    }

    fn open(&mut self, plan: &Plan, mesh: &[NodeId], committed: Step) {
        let from = Generation(plan.generation.0.saturating_sub(1));
        let previous = self.list.last().and_then(|previous| previous.resumed);
        let noticed = plan.noticed.max(previous.unwrap_or(plan.noticed));
        self.push(Incident {
            failure: plan.failure,
            to: plan.generation,
            mesh_after: mesh.to_vec(),
            ..Incident::new(&plan.reason, from, self.mesh.clone(), committed, noticed)
        });
    }

    pub(super) fn push(&mut self, incident: Incident) {
        let incident = Arc::new(incident);
        let names =
            |incident: &Arc<Incident>| incident.mesh_before.len() + incident.mesh_after.len();
        let room = MAX_NAMES.saturating_sub(names(&incident));
        let mut kept_names: usize = self.list.iter().map(names).sum();
        let mut dropped = 0;
        while self.list.len() - dropped >= LIMIT || (kept_names > room && dropped < self.list.len())
        {
            kept_names -= names(&self.list[dropped]);
            dropped += 1;
        }
        let failures = self.list.drain(..dropped).filter(|incident| incident.failure).count();
        self.forgotten_failures += failures as u64;
        self.forgotten += dropped as u64;
        self.list.push(incident);
    }

    pub(super) fn open_incident(&mut self) -> Option<&mut Incident> {
        self.list.last_mut().filter(|incident| incident.resumed.is_none()).map(Arc::make_mut)
    }

    /// Moves `mark` forward, and returns the microseconds passed: 0 if a leader's clock is behind.
    pub(super) fn advance(&mut self, to: Timestamp) -> u64 {
        let mark = *self.mark.get_or_insert(to);
        let spent = to.0.saturating_sub(mark.0);
        self.mark = Some(mark.max(to));
        spent
    }
}
