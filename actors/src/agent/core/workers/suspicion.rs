//! A silent or hung worker is left out of the mesh, and lives until the leader says that its state
//! is not needed (GRAY-1).

use std::time::Duration;

use job::{WorkerId, activity::Activity, plan::Stop, report::WorkerState, unstable::Deadline};

use super::{Context, Worker, Workers};

/// Ticks of silence after which a worker is sent nothing, so that its pipe does not fill up.
const MAX_UNREAD_TICKS: u32 = 16;

#[derive(Debug)]
pub(super) struct Suspicion {
    /// When it was last heard, or when this agent last began to listen.
    heard: Duration,
    spoke: bool,
    silent_ticks: u32,
    /// Where it hangs.
    hang: Option<Activity>,
    /// Why it is left out.
    why: Option<String>,
}

impl Suspicion {
    pub(super) fn new(now: Duration) -> Self {
        Self { heard: now, spoke: false, silent_ticks: 0, hang: None, why: None }
    }

    pub(super) fn hear(&mut self, now: Duration) {
        (self.heard, self.spoke) = (now, true);
    }

    /// It changes only in a tick, so a worker that wakes up gets the newest plan before a lease.
    pub(super) fn listens(&self) -> bool {
        self.silent_ticks < MAX_UNREAD_TICKS
    }

    /// It leaves out the time in which this agent was not running.
    fn silence(&self, cx: &Context) -> Duration {
        cx.timeouts.beat.saturating_mul(self.silent_ticks)
    }

    pub(super) fn is_hung(&self) -> bool {
        self.hang.is_some()
    }

    pub(super) fn why(&self) -> Option<&String> {
        self.why.as_ref()
    }

    /// An abort changes other fields of a sample, but is no progress.
    pub(super) fn sample(&mut self, activity: &Activity) {
        let position = |of: &Activity| (of.phase, of.step, of.counter);
        self.hang.take_if(|hang| position(hang) != position(activity));
    }
}

impl Worker {
    pub(super) fn may_hold_state(&self) -> bool {
        match self.known.report.state {
            WorkerState::Ready => true,
            WorkerState::Starting => self.rejoining.is_some(),
            WorkerState::Dying(_) | WorkerState::Lost(_) | WorkerState::Fatal(_) => false,
        }
    }

    /// If this tick is `late`, the agent was not listening, and silence counts anew (LS-2).
    pub(super) fn check_silence(&mut self, cx: &mut Context, late: bool) {
        let (may_hold_state, suspicion) = (self.may_hold_state(), &mut self.suspicion);
        let spoke = std::mem::take(&mut suspicion.spoke);
        suspicion.silent_ticks = if spoke { 0 } else { suspicion.silent_ticks.saturating_add(1) };
        if late {
            suspicion.heard = cx.now();
        }
        let limit = match self.known.report.state {
            WorkerState::Starting if !may_hold_state => cx.timeouts.long_phase(),
            _ => cx.stretched().suspect,
        };
        // An agent that is late again and again has still listened between its ticks.
        if cx.since(suspicion.heard) <= limit && suspicion.silence(cx) <= limit * 2 {
            return;
        }
        let why = format!("no heartbeat for {} ms", limit.as_millis());
        if !may_hold_state {
            self.kill_hung(cx, why);
        } else if suspicion.why.is_none() {
            tracing::warn!(pid = self.known.report.pid, why, "worker is silent");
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

    /// A suspect is back once it has answered the newest plan, so it cannot delay the next. A
    /// member of a plan that waits for the step boundary answers only there (GRAY-3).
    pub(super) fn check_return(&mut self, cx: &mut Context) {
        let finishes_step = cx.job.plan.as_ref().is_some_and(|plan| {
            plan.stop == Stop::AtStepBoundary && self.known.rank_in(plan.generation).is_some()
        });
        let is_current = self.unanswered.is_none() || finishes_step;
        let Suspicion { silent_ticks, hang, why, .. } = &mut self.suspicion;
        let is_back = *silent_ticks == 0 && hang.is_none() && is_current;
        if let Some(why) = why.take_if(|_| is_back) {
            tracing::info!(pid = self.known.report.pid, why, "worker responds again");
            cx.doubt();
        }
    }

    /// Whether it is a suspect, or halfway to becoming one.
    pub(super) fn is_unresponsive(&self, cx: &Context) -> bool {
        let lags = cx.since(self.suspicion.heard) > Deadline::WorkerLags.of(&cx.stretched());
        self.may_hold_state() && (self.suspicion.why.is_some() || lags)
    }
}

impl Workers {
    pub(in crate::agent::core) fn unresponsive(&self, cx: &Context) -> Vec<WorkerId> {
        let workers = self.running.iter().filter(|(_, worker)| worker.is_unresponsive(cx));
        workers.map(|(id, _)| *id).collect()
    }

    /// Restarts a worker that has been hung or silent for the step timeout.
    pub(in crate::agent::core) fn on_unneeded(&mut self, cx: &mut Context, id: WorkerId) {
        let Some(worker) = self.running.get_mut(&id).filter(|of| of.may_hold_state()) else {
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
