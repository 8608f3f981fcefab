//! The commands that stop, start and end the job. Each returns `None` in the wrong phase. At an
//! end, the last checkpoint is *promoted*: it becomes regular, even if it was saved for recovery.

use job_types::finish::FinalReport;

use super::Phase;
use crate::{
    failure::FailureKind, incident::LastStep, plan::Timestamp, state::JobState, vocabulary::Event,
};

impl JobState {
    pub(super) fn begin_stop(&mut self, at: Timestamp) -> Option<Vec<Event>> {
        if self.phase != Phase::Running {
            return None;
        }
        self.phase = Phase::Stopping;
        self.record_stop();
        Some(vec![Event::JobStopping { at }])
    }

    pub(super) fn complete_stop(&mut self, at: Timestamp) -> Option<Vec<Event>> {
        if self.phase != Phase::Stopping {
            return None;
        }
        self.phase = Phase::Stopped;
        self.preemptions_in_a_row = 0;
        self.incidents.end(at);
        self.promote_last_checkpoint();
        Some(vec![Event::JobStopped { at }])
    }

    pub(super) fn start(&mut self, at: Timestamp) -> Option<Vec<Event>> {
        if !self.can_start() {
            return None;
        }
        self.phase = Phase::Running;
        self.incidents.begin(at);
        Some(vec![Event::JobStarted { at }])
    }

    pub(super) fn record_checksums(&mut self, checksums: [String; 2]) -> Option<Vec<Event>> {
        if !self.is_going() {
            return None;
        }
        self.checksums = Some(checksums);
        Some(Vec::new())
    }

    pub(super) fn record_last_step(&mut self, last: LastStep) -> Option<Vec<Event>> {
        if !self.is_going() {
            return None;
        }
        self.incidents.last_step = Some(last);
        Some(Vec::new())
    }

    pub(super) fn finish(&mut self, report: FinalReport, at: Timestamp) -> Option<Vec<Event>> {
        if !self.is_going() {
            return None;
        }
        self.committed = self.committed.max(report.step);
        self.incidents.end(at);
        self.phase = Phase::Finished(report.clone());
        self.promote_last_checkpoint();
        Some(vec![Event::JobFinished { report, at }])
    }

    pub(super) fn fail(
        &mut self,
        kind: FailureKind,
        why: String,
        final_: bool,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        if !self.is_going() {
            return None;
        }
        self.incidents.end(at);
        self.phase = Phase::Failed { why: why.clone(), final_ };
        self.failure = Some(kind);
        // A restart gets as many attempts as the first start.
        self.worker_errors = Default::default();
        Some(vec![Event::JobFailed { why, final_, at }])
    }
}
