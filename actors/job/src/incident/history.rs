//! Carries a job's incidents and its accounting of wall time from one era to the next (OBS-1).

use job_types::{Era, Generation, JobId, Step};
use serde::{Deserialize, Serialize};

use super::{Doing, Incident, timeline::Timeline};
use crate::{
    failure::worker_errors::WorkerErrors,
    hosts::Hosts,
    overview::Overview,
    plan::Timestamp,
    state::{JobState, Phase},
    stored::StoredHistory,
};

/// Characters of a job's error that become an incident's cause.
const MAX_CAUSE: usize = 300;
/// How many changes of the settings are kept, and the characters of each.
const REVISIONS: usize = 16;
const MAX_REVISION: usize = 1000;

/// The latest step that is known to have been applied. Agents pass it on with their heartbeats. It
/// is replicated only when the job finishes or stops, to spare a Raft entry for each step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct LastStep {
    /// When it ended, on the job's clock. This orders steps across rollbacks.
    pub at: Timestamp,
    /// Its number.
    pub step: Step,
    /// Target tokens of all steps up to it, if the trainer counts them.
    pub tokens_seen: Option<u64>,
}

impl LastStep {
    /// Records that `step` ended at `at`.
    #[must_use]
    pub fn new(at: Timestamp, step: Step, tokens_seen: Option<u64>) -> Self {
        Self { at, step, tokens_seen }
    }
}

/// The part of a job's state that a later era continues. It is stored as JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "StoredHistory", into = "StoredHistory")]
pub struct History {
    /// The job.
    pub job: JobId,
    /// When it was created.
    pub founded: Timestamp,
    /// Its incidents and wall time.
    pub incidents: Timeline,
    /// The job's status when the history was written, if that was recorded.
    pub overview: Option<Box<Overview>>,
    pub(crate) era: Era,
    pub(crate) generation: Generation,
    pub(crate) committed: Step,
    pub(crate) failure: Option<String>,
    pub(crate) worker_errors: WorkerErrors,
    pub(crate) saved: Option<(Step, Timestamp)>,
    pub(crate) recovery: Vec<String>,
    pub(crate) hosts: Hosts,
}

impl History {
    /// Orders copies of one job's history.
    #[must_use]
    pub fn version(&self) -> (Era, Generation, Timestamp) {
        (self.era, self.generation, self.incidents.until())
    }
}

/// How many incidents of the job had begun and ended by the end of an era.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PastEra {
    era: Era,
    begun: u64,
    ended: u64,
}

impl JobState {
    /// The incidents and totals that a later era inherits.
    #[must_use]
    pub fn history(&self) -> History {
        History {
            job: self.spec.job,
            founded: self.founded,
            incidents: self.incidents.clone(),
            overview: self.overview.clone(),
            era: self.era,
            generation: self.generation(),
            committed: self.committed,
            failure: match &self.phase {
                Phase::Failed { why, .. } => {
                    Some(why.chars().take_while(|c| *c != '\n').take(MAX_CAUSE).collect())
                }
                _ => None,
            },
            worker_errors: self.worker_errors.clone(),
            saved: self.saved,
            recovery: self.recovery.clone(),
            hosts: self.hosts.clone(),
        }
    }

    /// Notes that the job continues from `step` with these `changes` to its settings, if any.
    pub fn note_revision(&mut self, at: Timestamp, step: Step, changes: &[String]) {
        let revisions = &mut self.incidents.revisions;
        if !changes.is_empty() {
            let text = format!("Restarted from step {step}: {}", changes.join("; "));
            revisions.push((at, text.chars().take(MAX_REVISION).collect()));
            revisions.drain(..revisions.len().saturating_sub(REVISIONS));
        }
    }

    /// Makes the first state of an era continue `past`. If the job had ended, it starts again at
    /// `at`. If it was training, that is an incident with this `cause`, from its last step on.
    pub fn continue_history(&mut self, past: History, cause: &str, at: Timestamp) {
        let History { era, generation, committed, failure, .. } = past;
        self.founded = past.founded;
        self.incidents = past.incidents;
        self.saved = past.saved;
        self.recovery = past.recovery;
        self.hosts = past.hosts;
        self.worker_errors = past.worker_errors;
        self.worker_errors.on_new_era();
        let saved = self.saved_step();
        let incidents = &mut self.incidents;
        let last = incidents.last_step();
        incidents.observe(last);
        // The history of a job that has not ended may lack its last seals.
        incidents.may_have_trained |= incidents.doing != Doing::Ended;
        let reached = last.map_or(committed, |last| last.step.max(committed));
        let cause = match incidents.doing {
            Doing::Training => Some(cause),
            Doing::Stopping | Doing::Waiting | Doing::Restoring => {
                (reached > saved).then_some(cause)
            }
            Doing::Ended => failure.as_deref().filter(|_| reached > Step(0)),
            Doing::Startup => None,
        };
        if let Some(cause) = cause {
            incidents.interrupt(cause, generation, reached);
        }
        match incidents.doing {
            Doing::Startup => {}
            Doing::Ended => incidents.begin(at),
            _ => incidents.doing = Doing::Waiting,
        }
        incidents.end_era(era);
    }

    /// The eras in which the incident at `index` of [`Self::incidents`] began and ended.
    #[must_use]
    pub fn eras_of_incident(&self, index: usize) -> (Era, Era) {
        let number = self.incidents.forgotten + index as u64;
        let first = |count: fn(&PastEra) -> u64| {
            let past = self.incidents.eras.iter().find(|past| number < count(past));
            past.map_or(self.era, |past| past.era)
        };
        (first(|past| past.begun), first(|past| past.ended))
    }
}

impl Timeline {
    /// The numbers of failures and of other incidents in the whole job, forgotten ones included.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        let kept = self.list.iter().filter(|incident| incident.failure).count() as u64;
        let failures = self.forgotten_failures + kept;
        (failures, (self.forgotten + self.list.len() as u64).saturating_sub(failures))
    }

    /// The moment up to which time is accounted for.
    #[must_use]
    pub fn until(&self) -> Timestamp {
        self.mark.unwrap_or(Timestamp(0))
    }

    /// The node of each rank of the newest plan.
    #[must_use]
    pub fn ranks(&self) -> &[job_types::NodeId] {
        &self.mesh
    }

    /// The step at which the accounting begins.
    #[must_use]
    pub fn first_step(&self) -> Step {
        self.first_step
    }

    /// The latest step that was passed to [`Self::observe`].
    #[must_use]
    pub fn last_step(&self) -> Option<LastStep> {
        self.last_step
    }

    /// Records a step and counts the time up to it. Only for a copy of the replicated state.
    pub fn observe(&mut self, last: Option<LastStep>) {
        let Some(last) = last.max(self.last_step()) else { return };
        self.last_step = Some(last);
        if self.doing == Doing::Training {
            self.accounting.productive += self.advance(last.at);
        }
    }

    /// Counts a copy's time up to `now`. Without a quorum, that is time spent waiting for nodes.
    pub fn pass_time(&mut self, now: Timestamp, has_quorum: bool) {
        let doing = self.doing;
        if doing != Doing::Ended {
            self.doing = if has_quorum { doing } else { Doing::Waiting };
            self.end(now); // It charges the time to `doing`. The next line undoes the end.
            self.doing = doing;
        }
    }

    /// Records a failure for which there is no plan, such as a lost quorum.
    pub(crate) fn interrupt(&mut self, cause: &str, from: Generation, reached: Step) {
        match self.open_incident() {
            Some(open) => {
                open.fail(cause);
                open.committed = open.committed.max(reached);
            }
            None => {
                self.before_incident = Some(self.accounting);
                let before = self.mesh.clone();
                self.push(Incident::new(cause, from, before, reached, self.until()));
            }
        }
    }

    /// The latest restarts with other settings, oldest first.
    #[must_use]
    pub fn revisions(&self) -> &[(Timestamp, String)] {
        &self.revisions
    }

    fn end_era(&mut self, era: Era) {
        let forgotten = self.forgotten;
        let begun = forgotten + self.list.len() as u64;
        // An open incident goes on in the next era, which counts generations from 0.
        let open = self.open_incident().map(|open| open.to = Generation(0));
        let ended = begun - u64::from(open.is_some());
        let eras = &mut self.eras;
        if eras.last().is_none_or(|last| (last.begun, last.ended) != (begun, ended)) {
            eras.push(PastEra { era, begun, ended });
        }
        eras.retain(|past| past.begun > forgotten);
    }
}
