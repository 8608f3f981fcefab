//! Alerts for the URL in `ELASTIC_WEBHOOK_URL`. The URL is a secret, so it is no configuration key:
//! those are recorded in the checkpoint folder.

use std::time::{Duration, Instant};

use actors::agent::core::{stall::Change, status::Vitals};
use anyhow::Result;
use job::{
    overview::{Condition, Overview},
    state::{JobState, StopCause},
    vocabulary::Event,
};
use reqwest::Url;
use serde_json::json;

use super::{
    client::{Http, url_in},
    outbox::{Closer, Failure, Outbox, Sink, Status},
};
use crate::command::overview;

pub(super) const URL: &str = "ELASTIC_WEBHOOK_URL";

/// Slack takes one message a second.
const PACE: Duration = Duration::from_secs(1);
/// Writes that succeed again within this time get no alert.
const STORAGE_BLIP: Duration = Duration::from_secs(2);
/// The least time between two alerts about failing storage, which may flap.
const STORAGE_PAUSE: Duration = Duration::from_secs(600);

/// Turns the job's events into alerts, on the leader.
pub(super) struct Alerts {
    outbox: Outbox<Webhook>,
    storage: Storage,
}

struct Alert {
    event: &'static str,
    job: String,
    step: u64,
    condition: Condition,
    message: String,
}

impl Alert {
    fn new(event: &'static str, message: String, state: &JobState) -> Self {
        let Overview { step, condition, .. } = Overview::of(state);
        Self { event, job: state.spec.job.to_string(), step: step.0, condition, message }
    }

    /// An alert from the agent, which has no `vitals` (status report) before it enters the job.
    fn of_agent(event: &'static str, message: String, vitals: Option<&Vitals>) -> Self {
        match vitals {
            Some(vitals) => {
                Self { condition: vitals.condition, ..Self::new(event, message, &vitals.state) }
            }
            None => {
                Self { event, job: String::new(), step: 0, condition: Condition::Starting, message }
            }
        }
    }

    fn at_last_step(event: &'static str, message: String, vitals: &Vitals) -> Self {
        let alert = Self::of_agent(event, message, Some(vitals));
        Self { step: vitals.last_step.map_or(alert.step, |last| last.step.0), ..alert }
    }
}

impl Alerts {
    /// `None` unless [`URL`] is set.
    pub(super) fn start(name: &str, node: &str) -> Result<Option<Self>> {
        let Some(url) = url_in(URL)? else { return Ok(None) };
        let (name, node) = (name.to_owned(), node.to_owned());
        let outbox = Outbox::start(Webhook { url, name, node, http: Http::default(), sent: None })?;
        Ok(Some(Self { outbox, storage: Storage::default() }))
    }

    pub(super) fn on_vitals(&mut self, vitals: &Vitals) {
        if let Some(alert) = self.storage.change(vitals, Instant::now()) {
            self.outbox.push(alert);
        }
    }

    pub(super) fn on_stall(
        &self,
        stall: actors::agent::core::stall::Alert,
        vitals: Option<&Vitals>,
    ) {
        let (event, message) = match stall.change {
            Change::Stalled => ("stalled", format!("no progress: {}", stall.message)),
            Change::Resumed => ("resumed", stall.message),
        };
        let alert = Alert::of_agent(event, message, vitals);
        self.outbox.push(Alert { step: stall.step.map_or(alert.step, |step| step.0), ..alert });
    }

    pub(super) fn on_alert(&self, event: &'static str, message: String, vitals: Option<&Vitals>) {
        self.outbox.push(Alert::of_agent(event, message, vitals));
    }

    pub(super) fn on_incident(&self, event: &'static str, message: String, state: &JobState) {
        self.outbox.push(Alert::new(event, message, state));
    }

    pub(super) fn on_event(&self, event: &Event, state: &JobState, leads: bool) {
        if leads && let Some((kind, message)) = Self::describe(event, state) {
            self.outbox.push(Alert::new(kind, message, state));
        }
    }

    /// Reports a failure that only this node has seen, and that has no committed event.
    pub(super) fn on_local_failure(&self, why: &str, state: &JobState) {
        let alert = Alert::new("failed", format!("the job failed: {why}"), state);
        self.outbox.push(Alert { condition: Condition::Failed, ..alert });
    }

    pub(super) fn closer(&self) -> Closer {
        self.outbox.closer()
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn describe(event: &Event, state: &JobState) -> Option<(&'static str, String)> {
        Some(match event {
            Event::NodeAdmitted { node, incarnation, .. } if state.is_restarted_by(*incarnation) => {
                let was_preempted = state.stop_cause() == Some(StopCause::Preemption);
                let job = if was_preempted { "preempted" } else { "stopped" };
                let step = Overview::of(state).step;
                ("restarted", format!("{node} resumed the {job} job at step {step}"))
            }
            Event::CheckpointDistrusted { step, why } => {
                ("checkpoint_damaged", format!("the checkpoint of step {step} is damaged: {why}"))
            }
            Event::JobFailed { why, .. } if event.failure_kind(state)?.divergence().is_some() => {
                ("divergence", why.clone())
            }
            Event::JobFailed { why, .. } => ("failed", format!("the job failed: {why}")),
            Event::JobStopped { .. } => ("stopped", overview::outcome(&Overview::of(state))),
            Event::JobFinished { report, .. } if state.loss_explosion().is_some() => (
                "divergence",
                format!("ended at step {}: {}", report.step, state.loss_explosion()?),
            ),
            Event::JobFinished { .. } => {
                let job = Overview::of(state);
                let mut message = format!("finished at step {}", job.step);
                message.extend(job.loss.map(|loss| format!(" with loss {loss:.5}")));
                message.extend(overview::digest_lines(&job).iter().map(|line| format!("; {line}")));
                ("finished", message)
            }
            // The end of a job has an alert of its own.
            Event::LossExploded { rise, .. } if state.is_going() => {
                ("divergence", rise.to_string())
            }
            Event::LossRecovered { .. } => ("loss_recovered", "the loss is back down".into()),
            Event::NodeExcluded { node, reason, .. } => {
                ("node_excluded", format!("node {node} is excluded: {reason}"))
            }
            Event::NodeRefused { node, cause, .. }
                if event.failure_kind(state) == Some(job::failure::FailureKind::Quarantined) =>
            {
                ("node_excluded", format!("node {node} is {cause}"))
            }
            Event::NodeAdmitted { .. }
            | Event::NodeReadmitted { .. }
            | Event::LayoutChosen { .. }
            | Event::NodeEvicted { .. }
            | Event::DigestsRecorded { .. }
            | Event::NodeRefused { .. }
            | Event::NodeTolerated { .. }
            | Event::ReformingSet(_)
            | Event::TokenAdded { .. }
            | Event::TokenRevoked { .. }
            | Event::NodeHeldBack { .. }
            | Event::NodePreempted { .. }
            | Event::NodeLeaving { .. }
            // `Planned` and `Resumed` are reported through `on_incident`.
            | Event::Planned { .. }
            | Event::Resumed { .. }
            | Event::Sealed { .. }
            | Event::CheckpointCommitted { .. }
            | Event::CheckpointRetired { .. }
            | Event::JobStopping { .. }
            | Event::JobStarted { .. }
            | Event::LossExploded { .. } => return None,
        })
    }
}

/// Debounces the alerts about storage errors, which are not in the replicated job state.
#[derive(Default)]
struct Storage {
    has_alerted: bool,
    failing_since: Option<Instant>,
    reported: Option<Instant>,
}

impl Storage {
    fn change(&mut self, vitals: &Vitals, now: Instant) -> Option<Alert> {
        let is_muted = self.reported.is_some_and(|at| now < at + STORAGE_PAUSE);
        self.failing_since = vitals.storage_error.as_ref().and(self.failing_since.or(Some(now)));
        let has_lasted = self.failing_since.is_some_and(|at| now >= at + STORAGE_BLIP);
        match (&vitals.storage_error, self.has_alerted) {
            (Some(error), false) if vitals.speaks() && has_lasted && !is_muted => {
                (self.has_alerted, self.reported) = (true, Some(now));
                Some(Alert::at_last_step("storage_failing", error.why.clone(), vitals))
            }
            (None, true) => {
                self.has_alerted = false;
                let message = "writes succeed again".into();
                Some(Alert::at_last_step("storage_recovered", message, vitals))
            }
            _ => None,
        }
    }
}

struct Webhook {
    url: Url,
    name: String,
    node: String,
    http: Http,
    sent: Option<Instant>,
}

impl Sink for Webhook {
    type Item = Alert;
    const NAMES: (&'static str, &'static str) = ("the webhook", "alerts");
    const CAPACITY: usize = 64;
    /// About four minutes.
    const ATTEMPTS: u32 = 10;

    fn deliver(&mut self, alerts: &[Alert], status: &Status) -> Result<(), Failure> {
        for Alert { event, job, step, condition, message } in alerts {
            let mut body = json!({
                "event": event, "job": job, "name": self.name, "node": self.node, "step": step,
                "condition": condition, "message": format!("{message:.2000}"),
                "dropped": status.dropped(),
            });
            report::redact(&mut body);
            let field = |key: &str| body[key].as_str().unwrap_or_default();
            body["text"] = json!(as_text(&format!("[{}] {}", field("name"), field("message"))));
            // Google Chat rejects a message with any other field.
            if self.url.host_str() == Some("chat.googleapis.com") {
                body = json!({ "text": body["text"] });
            }
            status.sleep(self.sent.map_or(Duration::ZERO, |at| PACE.saturating_sub(at.elapsed())));
            self.sent = Some(Instant::now());
            // The response is not quoted, because it may repeat the URL.
            let (code, _) =
                self.http.send(&self.url, |to, url| to.post(url).body(body.to_string()))?;
            if !code.is_success() {
                return Err(Failure::Rejected(format!("the server answered {code}: check {URL}")));
            }
        }
        Ok(())
    }
}

/// Keeps a chat service from finding links or mentions in names and errors.
fn as_text(text: &str) -> String {
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    escaped.replace('@', "@\u{200b}").replace("](", "]\u{200b}(").replace(char::is_control, " ")
}
