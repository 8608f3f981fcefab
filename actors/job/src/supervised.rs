//! What an agent knows of its workers and has told them: the report that goes into
//! each beat, and the plans and seals that a worker has yet to hear.

pub(crate) mod updates;

pub use self::updates::{catch_up, prune_lost, record_message};
use job_types::{Generation, WorkerId};

use crate::report::{WorkerReport, WorkerState};

/// What a worker's message asks of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Goes with the next beat.
    Routine,
    /// The leader waits for it.
    Now,
}

/// A running worker, as its agent knows it.
#[derive(Debug)]
pub struct Supervised {
    /// What goes into a beat.
    pub report: WorkerReport,
    told_plan: Generation,
    told_seal: Generation,
    /// Its ranks in the newest plans that it was in.
    ranks: Vec<(Generation, u32)>,
}

impl Supervised {
    /// A process that was just started.
    #[must_use]
    pub fn new(worker: WorkerId, slot: u32, pid: u32) -> Self {
        let report = WorkerReport {
            worker,
            slot,
            pid,
            state: WorkerState::Starting,
            address: None,
            digests: None,
            sealed: None,
            progress: None,
            resumed: None,
            saved: Vec::new(),
            accuses: None,
            save_failed: None,
            unloadable: None,
            finished: None,
        };
        Self { report, told_plan: Generation(0), told_seal: Generation(0), ranks: Vec::new() }
    }

    /// Its rank in a plan.
    #[must_use]
    pub fn rank_in(&self, generation: Generation) -> Option<u32> {
        let known = self.ranks.iter().find(|(planned, _)| *planned == generation);
        known.map(|(_, rank)| *rank)
    }

    /// It cannot go on (LS-4): the leader need not wait until it is gone.
    pub fn dying(&mut self, why: String) {
        if !matches!(self.report.state, WorkerState::Fatal(_)) {
            self.report.state = WorkerState::Dying(why);
        }
    }

    /// Its process is gone: its last report.
    #[must_use]
    pub fn exited(self, why: String) -> WorkerReport {
        let mut report = self.report;
        if !matches!(report.state, WorkerState::Fatal(_)) {
            report.state = WorkerState::Lost(why);
        }
        report.sealed = None;
        report
    }
}

/// Workers that are gone, until neither a plan nor an unfinished save needs to know.
#[derive(Debug, Default)]
pub struct Lost(Vec<WorkerReport>);

impl Lost {
    /// One more is gone.
    pub fn push(&mut self, report: WorkerReport) {
        self.0.push(report);
    }

    /// Their last reports.
    pub fn reports(&self) -> impl Iterator<Item = &WorkerReport> {
        self.0.iter()
    }
}
