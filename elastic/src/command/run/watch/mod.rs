//! Tells the outside world about a job: experiment trackers, a webhook, and a command after each
//! checkpoint. [`Watch`] turns the agent's notices into items, and each destination has a
//! thread, so that none can hold up the agent or another destination.

mod client;
mod command;
pub(super) mod metrics;
mod mlflow;
mod outbox;
mod shown;
mod tracker;
mod wandb;
mod webhook;

use std::{
    fs::File,
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use actors::agent::{
    Ended, Options, Outcome,
    core::{backlog::MAX_WAITING, status::Vitals},
    driver::command_queue::Client,
};
use anyhow::{Context, Result};
use common::error::describe;
use job::{
    plan::Timestamp,
    state::{JobState, Phase},
    vocabulary::Event,
};
use job_types::NodeId;
use parking_lot::Mutex;
use settings::Config;
use startup::{Resolved, Start};

use self::{
    command::AfterCheckpoint,
    mlflow::Mlflow,
    outbox::{Closer, Outbox, warn},
    tracker::{End, Entry, Point, Run},
    wandb::Wandb,
    webhook::Alerts,
};
use super::machine::signals::Received;

/// The tags of the training and the validation loss.
pub(super) const LOSS: &str = "loss_metrics/global_avg_loss";
pub(super) const VALIDATION: &str = "validation_metrics/loss";
/// How long a node that exits waits for its destinations, and how long if the job has finished.
pub(super) const FLUSH: Duration = Duration::from_secs(10);
const LAST_FLUSH: Duration = Duration::from_secs(60);
/// The time allowed for killing a command that is still running after that wait.
const GRACE: Duration = Duration::from_millis(200);

/// How long a node may take to exit after the job has finished, beyond the usual.
pub(super) fn time_to_finish(config: &Config) -> Duration {
    let Config { metrics, checkpoint, .. } = config;
    let sends = metrics.enable_wandb || metrics.enable_mlflow;
    match &checkpoint.command {
        // The command may have to run for each waiting checkpoint, after the current one.
        Some(_) => {
            LAST_FLUSH + Duration::from_secs_f64(checkpoint.command_timeout_s) * (MAX_WAITING + 1)
        }
        None if sends || std::env::var_os(webhook::URL).is_some() => LAST_FLUSH,
        None => Duration::ZERO,
    }
}

/// Refuses a new job whose tracker cannot start. A job that has trained goes on without it.
pub(super) fn check_trackers(resolved: &Resolved) -> Result<()> {
    let config = &resolved.config;
    let metrics = &config.metrics;
    if !(metrics.enable_wandb || metrics.enable_mlflow) || may_have_trained(resolved) {
        return Ok(());
    }
    let check = || -> Result<()> {
        if metrics.enable_mlflow {
            Mlflow::new(Path::new(&config.job.dump_folder)).context("metrics.enable_mlflow")?;
        }
        if metrics.enable_wandb {
            wandb::check().context("metrics.enable_wandb")?;
        }
        Ok(())
    };
    // A folder that cannot be read may hold a job.
    let is_readable = || super::start::fresh::folder(config).is_ok_and(|it| it.history().is_ok());
    check().or_else(|error| if is_readable() { Err(error) } else { Ok(()) })
}

fn may_have_trained(resolved: &Resolved) -> bool {
    // In a bucket, `--fresh` stays in the command of a job that it has created long ago.
    match resolved.start_if_applied().map_or_else(|| resolved.start(), |(start, _)| start) {
        Start::New | Start::Branch(_) => false,
        start => !start.own_job().is_some_and(|job| job.checkpoint.create_seed_checkpoint),
    }
}

/// The destinations of this node. Clones share them.
#[derive(Clone)]
pub(super) struct Watch(Arc<Mutex<Destinations>>);

struct Destinations {
    node: NodeId,
    /// The job's name in trackers and alerts.
    name: String,
    alerts: Option<Alerts>,
    command: Option<Closer>,
    client: Option<Client>,
    wandb: Option<Outbox<Wandb>>,
    mlflow: Option<Outbox<Mlflow>>,
    /// Set while this node logs to the trackers.
    run: Option<Arc<Run>>,
    /// The job's clock at the latest step.
    now: Timestamp,
    has_finished: bool,
    time_to_finish: Duration,
}

impl Watch {
    /// `folder` is this node's.
    pub(super) fn start(
        config: &Config,
        options: &Options,
        folder: &Path,
        received: &Received,
    ) -> Result<Self> {
        let Options { node, dump_folder, checkpoint_folder, .. } = options;
        let name = name(config, dump_folder);
        let command = config.checkpoint.command.is_some().then(|| AfterCheckpoint {
            config: config.clone(),
            folder: checkpoint_folder.clone(),
            log: folder.join("command.log"),
        });
        let wandb = config.metrics.enable_wandb;
        let wandb = wandb.then(|| Wandb::new(dump_folder.clone(), folder.join("wandb.log")));
        let mlflow = config.metrics.enable_mlflow.then(|| Mlflow::new(dump_folder));
        let mlflow = mlflow.transpose().unwrap_or_else(|error| {
            warn(&format!("metrics.enable_mlflow has no effect: {}", describe(error)));
            None
        });
        let (client, command) = command.map(|it| it.start(received.clone())).transpose()?.unzip();
        Ok(Self(Arc::new(Mutex::new(Destinations {
            alerts: Alerts::start(&name, node.as_str())?,
            command,
            client,
            wandb: wandb.map(Outbox::start).transpose()?,
            mlflow: mlflow.map(Outbox::start).transpose()?,
            node: node.clone(),
            name,
            run: None,
            now: Timestamp(0),
            has_finished: false,
            time_to_finish: time_to_finish(config),
        }))))
    }

    /// Takes the queue through which the agent runs `checkpoint.command`.
    pub(super) fn take_commands(&self) -> Option<Client> {
        self.0.lock().client.take()
    }

    pub(super) fn on_vitals(&self, vitals: &Vitals) {
        self.0.lock().alerts.iter_mut().for_each(|alerts| alerts.on_vitals(vitals));
    }

    pub(super) fn on_stall(
        &self,
        alert: actors::agent::core::stall::Alert,
        vitals: Option<&Vitals>,
    ) {
        if let Some(alerts) = &self.0.lock().alerts {
            alerts.on_stall(alert, vitals);
        }
    }

    pub(super) fn on_alert(&self, event: &'static str, message: String, vitals: Option<&Vitals>) {
        if let Some(alerts) = &self.0.lock().alerts {
            alerts.on_alert(event, message, vitals);
        }
    }

    /// Sends the console's line about a failure as an alert.
    pub(super) fn on_incident(&self, event: &'static str, message: String, state: &JobState) {
        if let Some(alerts) = &self.0.lock().alerts {
            alerts.on_incident(event, message, state);
        }
    }

    /// Logs rank 0's metrics, named by their TensorBoard tags, to the trackers.
    pub(super) fn log(&self, step: u64, values: Vec<(&'static str, f64)>, state: &JobState) {
        self.0.lock().log(step, values, state);
    }

    /// Sends any alert for `event`, and stops logging if rank 0 has moved to another node.
    pub(super) fn on_event(&self, event: &Event, state: &JobState, leads: bool) {
        let this = &mut *self.0.lock();
        this.alerts.iter().for_each(|alerts| alerts.on_event(event, state, leads));
        if matches!(event, Event::Sealed { .. }) {
            let first = state.plan.as_ref().and_then(|plan| plan.members.first());
            if first.is_some_and(|first| first.worker.node != this.node) {
                this.end(End::Moved);
            }
        }
    }

    /// Tells the trackers how the job has ended.
    pub(super) fn on_end(&self, ended: &Ended) {
        let this = &mut *self.0.lock();
        this.has_finished = ended.outcome == Outcome::Finished;
        let Some(state) = ended.state.as_deref() else { return };
        let end = match &state.phase {
            Phase::Finished(report) => {
                if let Some(loss) = report.validation_loss.filter(|_| this.run.is_some()) {
                    this.log(report.step.0, vec![(VALIDATION, loss)], state);
                }
                if state.loss_explosion().is_some() { End::Failed } else { End::Finished }
            }
            Phase::Failed { .. } => End::Failed,
            Phase::Stopped => End::Stopped,
            Phase::Running | Phase::Stopping => match &ended.outcome {
                Outcome::Failed(why, _) if ended.speaks => {
                    this.alerts.iter().for_each(|alerts| alerts.on_local_failure(why, state));
                    End::Failed
                }
                _ => End::Moved,
            },
        };
        this.end(end);
    }

    /// Waits for what is still queued, until a time limit or until `interrupt` completes.
    pub(super) async fn finish(&self, interrupt: impl Future<Output = ()>) {
        // Ends the command's thread if no agent has started.
        drop(self.take_commands());
        let (closers, began) = (self.0.lock().closers(), Instant::now());
        closers.iter().for_each(|(closer, _)| closer.close());
        let flushed = async {
            while closers
                .iter()
                .any(|(closer, limit)| !closer.is_done() && began.elapsed() < *limit)
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            biased;
            () = flushed => {}
            () = interrupt => {}
        }
        closers.iter().for_each(|(closer, _)| closer.abandon(GRACE));
    }
}

impl Destinations {
    fn log(&mut self, step: u64, values: Vec<(&'static str, f64)>, state: &JobState) {
        if self.wandb.is_none() && self.mlflow.is_none() {
            return;
        }
        let last_step = state.incidents.last_step().map_or(self.now, |last| last.at);
        self.now = self.now.max(last_step).max(state.incidents.until());
        let run = Arc::clone(self.run.get_or_insert_with(|| Run::new(&self.name, state).into()));
        self.track(Entry::Point(run, Point { step, at: self.now, values }));
    }

    fn end(&mut self, end: End) {
        if self.run.take().is_some() {
            self.track(Entry::End(end));
        }
    }

    fn track(&self, entry: Entry) {
        self.wandb.iter().for_each(|wandb| wandb.push(entry.clone()));
        self.mlflow.iter().for_each(|mlflow| mlflow.push(entry.clone()));
    }

    /// The `Closer` of each destination, and how long an exiting node waits for it.
    fn closers(&self) -> Vec<(Closer, Duration)> {
        let limit = |if_finished| if self.has_finished { if_finished } else { FLUSH };
        let command = self.command.iter().map(|it| (it.clone(), limit(self.time_to_finish)));
        let all = [
            self.alerts.as_ref().map(Alerts::closer),
            self.wandb.as_ref().map(Outbox::closer),
            self.mlflow.as_ref().map(Outbox::closer),
        ];
        all.into_iter().flatten().map(|closer| (closer, limit(LAST_FLUSH))).chain(command).collect()
    }
}

/// `job.description`, or else the name of the dump folder.
fn name(config: &Config, dump_folder: &Path) -> String {
    let is_described = config.job.description != Config::default().job.description;
    let folder = dump_folder.file_name().filter(|_| !is_described);
    let name = folder.map_or(config.job.description.as_str().into(), |it| it.to_string_lossy());
    let mut name = serde_json::json!(format!("{name:.200}"));
    report::redact(&mut name);
    name.as_str().unwrap_or_default().to_owned()
}

/// Appends a child's output to `log`, and removes the node's secrets and role from its environment.
fn log_to<'a>(command: &'a mut Command, log: &Path) -> &'a mut Command {
    let open = || File::options().create(true).append(true).open(log);
    let output = || open().map_or(Stdio::null(), Stdio::from);
    command.stdout(output()).stderr(output()).env_remove(webhook::URL).env_remove("ELASTIC_TOKEN");
    crate::launch::Role::Alone.assign(command)
}
