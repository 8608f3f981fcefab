//! Handles *suspects*: workers that are silent or hung. A suspect is reported as dying, so the mesh
//! goes on without it, but is killed only when the leader no longer needs its state (GRAY-1).

use std::time::Duration;

use job::{activity::Activity, deadlines::Deadline, plan::Stop, report::WorkerState};
use job_types::WorkerId;

use super::{Context, Worker, Workers};

/// Ticks of silence after which a worker is sent nothing, so that its pipe does not fill up.
const MAX_UNREAD_TICKS: u32 = 16;

#[derive(Debug)]
pub(super) struct Suspicion {
    /// When the worker's latest message arrived, or when this agent last woke from a pause.
    heard_at: Duration,
    /// Whether a message has arrived since the previous tick.
    was_heard: bool,
    silent_ticks: u32,
    pub(super) hang: Option<Activity>,
    pub(super) why: Option<String>,
}

impl Suspicion {
    pub(super) fn new(now: Duration) -> Self {
        Self { heard_at: now, was_heard: false, silent_ticks: 0, hang: None, why: None }
    }

    pub(super) fn hear(&mut self, now: Duration) {
        self.heard_at = now;
        self.was_heard = true;
    }

    /// Whether to send the worker plans and leases. The answer changes only in a tick, so a worker
    /// that wakes up gets the newest plan before a lease (LS-1).
    pub(super) fn listens(&self) -> bool {
        self.silent_ticks < MAX_UNREAD_TICKS
    }

    /// How long the worker has been silent, without the time in which this agent was paused.
    fn silence(&self, cx: &Context) -> Duration {
        cx.timeouts.beat.saturating_mul(self.silent_ticks)
    }

    /// Ends a hang on progress. An abort changes other fields of the sample, and is no progress.
    pub(super) fn sample(&mut self, activity: &Activity) {
        let position = |sample: &Activity| (sample.phase, sample.step, sample.counter);
        self.hang.take_if(|hang| position(hang) != position(activity));
    }
}

impl Worker {
    pub(super) fn may_hold_state(&self) -> bool {
        match self.supervised.report.state {
            WorkerState::Ready => true,
            WorkerState::Starting => self.rejoining.is_some(),
            WorkerState::Dying(_) | WorkerState::Lost(_) | WorkerState::Fatal(_) => false,
        }
    }

    /// If this tick is `late`, the agent was not listening, and silence counts anew (LS-2).
    pub(super) fn check_silence(&mut self, cx: &mut Context, late: bool) {
        let may_hold_state = self.may_hold_state();
        let suspicion = &mut self.suspicion;
        let was_heard = std::mem::take(&mut suspicion.was_heard);
        suspicion.silent_ticks =
            if was_heard { 0 } else { suspicion.silent_ticks.saturating_add(1) };
        if late {
            suspicion.heard_at = cx.now();
        }
        let limit = match self.supervised.report.state {
            WorkerState::Starting if !may_hold_state => cx.timeouts.long_phase(),
            _ => cx.stretched().suspect,
        };
        // An agent that is late again and again has still listened between its ticks.
        if cx.since(suspicion.heard_at) <= limit && suspicion.silence(cx) <= limit * 2 {
            return;
        }
        let why = format!("no heartbeat for {} ms", limit.as_millis());
        if !may_hold_state {
            self.kill_hung(cx, why);
        } else if suspicion.why.is_none() {
            tracing::warn!(pid = self.supervised.report.pid, why, "worker is silent");
            suspicion.why = Some(why);
        }
    }

    pub(super) fn on_hang(&mut self, cx: &mut Context, activity: Activity, why: String) {
        if !self.may_hold_state() {
            cx.warn(format!("{why}: restarting its worker"));
            self.kill_hung(cx, why);
        } else if self.suspicion.hang.replace(activity).is_none() {
            cx.warn(format!("{why}: leaving it out"));
            self.suspicion.why = Some(why);
        }
    }

    /// Clears a suspect once it has answered the newest plan, and so cannot delay the next plan. If
    /// the plan waits for the step boundary, a member need not have answered yet (GRAY-3).
    pub(super) fn check_return(&mut self, cx: &mut Context) {
        let finishes_step = cx.job.plan.as_ref().is_some_and(|plan| {
            plan.stop == Stop::AtStepBoundary && self.supervised.rank_in(plan.generation).is_some()
        });
        let is_current = self.pending_plan.is_none() || finishes_step;
        let Suspicion { silent_ticks, hang, why, .. } = &mut self.suspicion;
        let is_back = *silent_ticks == 0 && hang.is_none() && is_current;
        if is_back && let Some(why) = why.take() {
            tracing::info!(pid = self.supervised.report.pid, why, "worker responds again");
            cx.on_false_alarm();
        }
    }
}

impl Workers {
    /// The workers that may hold state and are suspects, or halfway to becoming suspects.
    pub(in crate::agent::core) fn unresponsive(&self, cx: &Context) -> Vec<WorkerId> {
        let workers = self.running.iter().filter(|(_, worker)| {
            let lags =
                cx.since(worker.suspicion.heard_at) > Deadline::WorkerLags.of(&cx.stretched());
            worker.may_hold_state() && (worker.suspicion.why.is_some() || lags)
        });
        workers.map(|(id, _)| *id).collect()
    }

    /// Restarts a suspect whose state is not needed, if it hangs or is silent for the step timeout.
    pub(in crate::agent::core) fn on_unneeded(&mut self, cx: &mut Context, id: WorkerId) {
        let Some(worker) = self.running.get_mut(&id).filter(|worker| worker.may_hold_state())
        else {
            return;
        };
        let silence = worker.suspicion.silence(cx);
        let why = match &worker.suspicion {
            Suspicion { hang: Some(_), why: Some(why), .. } => why.clone(),
            Suspicion { why: Some(_), .. } if silence > cx.timeouts.step => {
                format!("no heartbeat for {} s", silence.as_secs())
            }
            _ => return,
        };
        cx.warn(format!("{why}: restarting its worker"));
        worker.kill_hung(cx, why);
    }
}
