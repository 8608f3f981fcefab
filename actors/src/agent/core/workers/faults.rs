//! Keeps this node's crashes and failed health checks, for which the leader may exclude the node.

use std::{collections::VecDeque, time::Duration};

use job::{
    failure::FailureKind,
    hosts::Cause,
    report::{WorkerReport, WorkerState},
    supervised::Supervised,
    vocabulary::FromWorker,
};
use job_types::{WorkerId, backoff};

use super::Context;
use crate::agent::core::io::WorkerEvent;

const MAX_CRASHES: usize = 16;
/// The shortest and the longest pause before an excluded node is checked again.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Faults {
    crashed: VecDeque<WorkerId>,
    /// A worker that the health check kept from starting, until the job has recorded the failure.
    blocked: Option<(FailureKind, WorkerReport)>,
    failed_checks: u32,
    recheck_at: Duration,
}

impl Faults {
    /// `state` is the worker's state before the event, or `None` if the process has not started.
    pub(super) fn on_event(
        &mut self,
        cx: &Context,
        id: WorkerId,
        slot: u32,
        state: Option<&WorkerState>,
        event: &WorkerEvent,
    ) {
        match (state, event) {
            // A worker that its agent kills is no longer ready when it dies.
            (Some(WorkerState::Ready), WorkerEvent::Dying(death) | WorkerEvent::Exited(death))
                if death.is_crash =>
            {
                self.crashed.push_front(id);
                self.crashed.truncate(MAX_CRASHES);
            }
            (None, WorkerEvent::Message(FromWorker::Failed(kind, why))) => {
                let no_pid = 0;
                let mut report = Supervised::new(id, slot, no_pid).report;
                report.state = match Cause::of_check(*kind) {
                    Some(_exclusion_cause) => WorkerState::Lost(why.clone()),
                    None => WorkerState::Fatal(why.clone()),
                };
                // All slots that start together share one check.
                if self.blocked.replace((*kind, report)).is_none() {
                    self.recheck_at =
                        cx.now() + backoff(FIRST_PAUSE, MAX_PAUSE, self.failed_checks);
                    self.failed_checks += 1;
                }
            }
            (None, WorkerEvent::Spawned { .. }) => self.failed_checks = 0,
            _ => {}
        }
    }

    /// Forgets a failed check once the job has excluded this node for that cause or a graver one.
    pub(super) fn reconcile(&mut self, cx: &Context) {
        let recorded = cx.job.exclusions().get(&cx.me.node).map(|exclusion| exclusion.cause);
        self.blocked
            .take_if(|(kind, _)| Cause::of_check(*kind).is_some_and(|it| recorded >= Some(it)));
    }

    /// Whether workers may start. A start runs the health check, so an excluded node pauses first.
    /// A readmission ends the pause.
    pub(super) fn allows_start(&self, cx: &Context) -> bool {
        self.blocked.is_none()
            && (cx.now() >= self.recheck_at || !cx.job.exclusions().contains_key(&cx.me.node))
    }

    pub(super) fn report(&self) -> Option<&WorkerReport> {
        self.blocked.as_ref().map(|(_, report)| report)
    }

    pub(super) fn kind(&self, report: &WorkerReport) -> Option<(WorkerId, FailureKind)> {
        let kind = match (&report.state, &self.blocked) {
            (WorkerState::Fatal(_), _) => return None,
            (_, Some((kind, blocked))) if blocked.worker == report.worker => *kind,
            _ => self.crashed.contains(&report.worker).then_some(FailureKind::Crashed)?,
        };
        Some((report.worker, kind))
    }
}
