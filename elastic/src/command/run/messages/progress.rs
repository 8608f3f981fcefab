//! Lines for the person who watches: steps from the node that holds rank 0,
//! incidents from the one that leads.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

pub(crate) use actors::agent::core::duration::format_duration as clock;
use actors::agent::{Notice, Options};
use common::{
    console::{self, out as say},
    print::bytes,
};
use job::{
    failure::FailureKind,
    report::Progress,
    state::JobState,
    validations::{COSTLY_SHARE, Forecast},
    vocabulary::Event,
};
use job_types::NodeId;
use settings::{Config, schema::ComputePrecision};
use startup::cost;
use tokio::{sync::mpsc, task::JoinHandle};

use super::{
    join_line, opening,
    pace::Pace,
    recovery::{Line, Recoveries, unmarked},
    silence::{Silence, TICK},
    tensorboard::{self, Board},
};
use crate::{
    cli::RunArgs,
    command::{
        run::{
            machine::{gpus::DeadGpu, preemption, signals::Received},
            node_folder,
            start::{disk, epochs::Epochs, relaunch, restart::Restart, validation},
            watch::{VALIDATION, Watch},
        },
        timeline,
        usage::Usage,
    },
    launch::{
        role,
        supervisor::{self, Report},
    },
};

/// Turns the agent's notices into lines, TensorBoard scalars and alerts.
pub(crate) struct Printer {
    restart: Restart,
    node: NodeId,
    /// This node's folder.
    folder: PathBuf,
    /// The command with which other nodes join, without this node's address and the token.
    join_command: String,
    watch: Watch,
    received: Received,
    silence: Silence,
    pace: Pace,
    epochs: Option<Epochs>,
    board: Option<Board>,
    recoveries: Recoveries,
    dead_gpu: DeadGpu,
    wait: Option<Wait>,
    /// The state that came with the latest event.
    newest: Option<Arc<JobState>>,
    /// The notes on the use of workers that have been printed and still hold.
    noted: Vec<String>,
    /// Whether the job's opening summary is yet to be printed here.
    opens: bool,
    /// Whether the cost of losing a node is yet to be warned of here.
    warns_of_loss: bool,
    /// Whether this node is yet to warn of costly validation, and to check the checkpoints' disk.
    warns_of_validation: bool,
    checks_disk: bool,
    /// The node that holds rank 0, and so prints the steps.
    steps_node: Option<NodeId>,
    was_admitted: bool,
}

impl Printer {
    /// Prints until the agent has ended. It has a thread of its own, because the terminal and
    /// TensorBoard's file may block. The task returns whether the job admitted this node.
    pub(crate) fn spawn(
        notices: mpsc::Receiver<Notice>,
        args: &RunArgs,
        restart: &Restart,
        options: &Options,
        watch: &Watch,
        received: &Received,
    ) -> JoinHandle<bool> {
        let restart = restart.clone();
        let node = options.node.clone();
        let join_command = join_line::command(args, &restart.resolved.config);
        let watch = watch.clone();
        let received = received.clone();
        let silence = Silence::new(options.timeouts, &options.dump_folder, options.founds);
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || {
            let config = &restart.resolved.config;
            let printer = Self {
                folder: node_folder(config, &node),
                pace: Pace::new(config),
                epochs: Epochs::of(&restart.resolved),
                board: Board::new(config, node.as_str()),
                restart,
                node,
                join_command,
                watch,
                received,
                silence,
                recoveries: Recoveries::default(),
                dead_gpu: DeadGpu::default(),
                wait: None,
                newest: None,
                noted: Vec::new(),
                opens: role().prints_opening(),
                warns_of_loss: role().prints_notes(),
                warns_of_validation: true,
                checks_disk: true,
                steps_node: None,
                was_admitted: false,
            };
            runtime.block_on(printer.run(notices))
        })
    }

    async fn run(mut self, mut notices: mpsc::Receiver<Notice>) -> bool {
        loop {
            self.tick();
            match tokio::time::timeout(TICK, notices.recv()).await {
                Ok(Some(notice)) => self.on_notice(notice),
                Ok(None) => break,
                Err(_elapsed) => {}
            }
        }
        report(self.recoveries.release(), self.newest.as_deref(), &self.watch);
        self.was_admitted
    }

    /// Prints what is due by the clock.
    fn tick(&mut self) {
        self.silence.tick(&self.watch);
        report(self.recoveries.overdue(Instant::now()), self.newest.as_deref(), &self.watch);
        if let Some(Wait { what, .. }) = self.wait.take_if(|wait| wait.due <= Instant::now()) {
            say(&what);
        }
    }

    fn on_notice(&mut self, notice: Notice) {
        match notice {
            Notice::Founded { address, token, state } => {
                self.on_entry(&state);
                let command = format!("{} --join {address} --token {token}", self.join_command);
                self.on_founded(&command, address);
            }
            Notice::Joined { state } => self.on_entry(&state),
            Notice::Admitted => {
                self.was_admitted = true;
                join_line::keep_resuming(&self.folder);
                relaunch::note_admission(&self.folder);
            }
            // It may crash before it has left.
            Notice::Drained if role().ends_command() => supervisor::report(Report::StaysOut),
            Notice::Drained => {}
            Notice::Stepped { progress, state, forecast } => {
                self.on_step(&progress, &state, &forecast)
            }
            Notice::Validated { step, loss } => self.on_validation(step.0, loss),
            Notice::Event { event, state, leads } => self.on_event(&event, &state, leads),
            Notice::Vitals(vitals) => {
                // Nothing would replace a node of a standalone group.
                if let Some(why) = self.dead_gpu.reason(&vitals, &self.node)
                    && role().ends_command()
                {
                    self.received.dead_gpu.get_or_init(|| why);
                }
                self.watch.on_vitals(&vitals);
                self.silence.on_vitals(vitals, &self.watch);
            }
            Notice::Stall(alert) => self.silence.on_alert(alert, &self.watch),
            Notice::Alert { event, message } => {
                tracing::warn!("{message}");
                say(&format!("! {message}"));
                self.watch.on_alert(event, message, self.silence.vitals());
            }
            Notice::Waiting(what) => {
                let due =
                    self.wait.take().map_or_else(|| Instant::now() + PATIENCE, |wait| wait.due);
                self.wait = Some(Wait { what, due });
            }
            Notice::WaitEnded => self.wait = None,
            Notice::Warning(what) | Notice::Unsaved(what) => {
                console::err(&format!("elastic: {what}"))
            }
            Notice::TaskProgress { task, done, total } => {
                say(&format!("{task}: {} of {}", bytes(done), bytes(total)))
            }
        }
    }

    /// This node has started a job, or joined one.
    fn on_entry(&mut self, state: &JobState) {
        // The agent reports outages from now on, and training goes on through them.
        dcp::storage::report_waits(None);
        let restart = &self.restart;
        if std::mem::take(&mut self.opens) {
            let here =
                if role().prints_notes() { format!(", node {}", self.node) } else { String::new() };
            say(&format!("job {}{here}\n{}", short(state), opening::summary(restart, state)));
        }
        // The summary has said it.
        self.noted.extend(batch_note(state, restart));
        if let Some(line) = restart.not_applied(state) {
            console::err(&format!("elastic: {line}"));
        }
        if let Err(error) = report::About::write(&self.folder, &state.spec) {
            tracing::warn!(%error, "cannot write job.json");
        }
    }

    /// Prints the notes on a new job, and the command that joins it at this node's `address`.
    fn on_founded(&self, command: &str, address: SocketAddr) {
        let config = &self.restart.resolved.config;
        let line = join_line::keep(&self.folder, command);
        let ranks = config.elastic.min_nodes.saturating_mul(config.elastic.nproc_per_node);
        let preemption = if role().prints_notes() { preemption::note(config) } else { None };
        let notes = [
            startup::schedule_note(config),
            startup::machine::precision_note(config, ranks, None),
            preemption,
        ];
        for note in notes.iter().flatten() {
            console::err(&format!("elastic: note: {note}"));
        }
        if role().prints_notes() {
            say(&format!(
                "listening on {address}; {}",
                join_line::invite(config, &self.folder, &line)
            ));
        }
    }

    fn on_step(&mut self, progress: &Progress, state: &Arc<JobState>, forecast: &Forecast) {
        self.wait = None;
        if let Some(board) = &mut self.board {
            board.stepped(progress, state);
        }
        if let Some(line) = skipped(progress, &self.restart.resolved.config) {
            say(&line);
        }
        let Some(measured) = self.pace.measure(progress, state, forecast) else { return };
        say(&measured.line(self.epochs.as_ref().map(|epochs| epochs.at(progress.step.0))));
        let share = measured.validation_share(forecast);
        if self.warns_of_validation
            && share > COSTLY_SHARE
            && progress.step < state.spec.total_steps
            && let Ok(job) = serde_json::from_str::<Config>(&state.spec.config)
            // The validation before training also answers some prompts, so it takes longer.
            && (!job.validation.on_start || progress.step.0 > job.validation.freq)
        {
            if let Some(warning) = validation::warning(&job, share) {
                console::err(&format!("elastic: warning: {warning}"));
            }
            self.warns_of_validation = false;
        }
        let tokens_seen = state.incidents.last_step().and_then(|last| last.tokens_seen);
        let values = tensorboard::scalars(&measured, tokens_seen);
        if let Some(board) = &self.board {
            board.measured(progress.step.0, &values);
        }
        self.watch.log(progress.step.0, values, state);
    }

    fn on_validation(&mut self, step: u64, loss: f64) {
        say(&format!("validate step {step}  loss {loss:.5}"));
        let Some(state) = self.newest.as_deref() else { return };
        if let Some(board) = &mut self.board {
            board.validated(step, loss, state);
        }
        self.watch.log(step, vec![(VALIDATION, loss)], state);
    }

    fn on_event(&mut self, event: &Event, state: &Arc<JobState>, leads: bool) {
        report(self.recoveries.on_event(event, state, leads), Some(state), &self.watch);
        self.watch.on_event(event, state, leads);
        self.newest = Some(Arc::clone(state));
        if let Event::Sealed { .. } = event {
            self.pace.on_sealed(state);
            self.wait = None;
            if let Some(first) = state.sealed_members.first()
                && self.steps_node.replace(first.node.clone()).as_ref() != Some(&first.node)
                && first.node != self.node
                && role().prints_notes()
            {
                say(&format!(
                    "node {} prints the steps; `elastic status` shows them here",
                    first.node
                ));
            }
            if self.warns_of_loss
                && leads
                && let Some(why) = costly_loss(&self.restart.resolved.config, state)
            {
                console::err(&format!("elastic: warning: {why}"));
                self.warns_of_loss = false;
            }
        }
        // The first checkpoint may have only the weights.
        if let Event::CheckpointCommitted { step, .. } = event
            && leads
            && step.0 > 0
            && std::mem::take(&mut self.checks_disk)
            && let Some(why) = disk::warning(state, &self.restart.resolved.config, *step)
        {
            console::err(&format!("elastic: warning: {why}"));
            self.watch.on_alert("storage_too_small", why, self.silence.vitals());
        }
        if let Some(line) = describe(event, state) {
            tracing::info!("{}", unmarked(&line));
            // The log has the details of a recovery, and the console its plain line.
            if leads && !matches!(event, Event::Planned { .. } | Event::Resumed { .. }) {
                say(&line);
            }
        }
        let changes_usage = match event {
            Event::Sealed { .. } => leads,
            Event::NodeAdmitted { node, .. } => {
                leads || (*node == self.node && role().prints_notes())
            }
            _ => false,
        };
        if changes_usage {
            note_usage(state, &self.restart, &mut self.noted);
        }
    }
}

/// Prints the lines of incidents, and sends their alerts.
fn report(lines: impl IntoIterator<Item = Line>, state: Option<&JobState>, watch: &Watch) {
    for Line { text, alerts } in lines {
        say(&text);
        if let Some(state) = state {
            alerts
                .into_iter()
                .for_each(|(event, message)| watch.on_incident(event, message, state));
        }
    }
}

/// Prints where the batch came from, and which workers cannot train, if that is new.
fn note_usage(state: &JobState, restart: &Restart, noted: &mut Vec<String>) {
    let Some(usage) =
        Usage::new(state).filter(|_| state.is_going() && !state.sealed_members.is_empty())
    else {
        return;
    };
    let mut notes = usage.idle();
    notes.extend(batch_note(state, restart));
    for note in notes.iter().filter(|note| !noted.contains(note)) {
        console::err(&format!("elastic: note: {note}"));
    }
    *noted = notes;
}

fn batch_note(state: &JobState, restart: &Restart) -> Option<String> {
    Usage::new(state)?.derived_batch(restart.sized_for(state).as_deref())
}

/// What losing one of the live nodes would cost, if that is much more than its share.
fn costly_loss(config: &Config, state: &JobState) -> Option<String> {
    let live = || state.nodes.values().filter(|node| node.is_live());
    let (nodes, ranks) = (live().count() as u32, live().map(|node| node.slots).sum());
    // A node beyond `max_nodes` takes the lost one's place.
    let has_spare = nodes > state.spec.max_nodes;
    cost::node_loss_warning(config, nodes, ranks, state.micro_batches?).filter(|_| !has_spare)
}

/// Reports a step without an update. In float16, gradients overflow routinely.
fn skipped(progress: &Progress, config: &Config) -> Option<String> {
    let Progress { step, loss, grad_norm, .. } = progress;
    let scaled = config.training.mixed_precision_param == ComputePrecision::Float16;
    let ordinary = loss.is_finite() && (grad_norm.is_finite() || scaled);
    (!ordinary)
        .then(|| format!("! step {step} skipped as non-finite: loss {loss}, grad norm {grad_norm}"))
}

/// What the job waits for, told once that has lasted.
struct Wait {
    what: String,
    due: Instant,
}

/// A shorter wait is no news: every new generation waits for its ranks to stop.
const PATIENCE: Duration = Duration::from_secs(3);

#[deny(clippy::wildcard_enum_match_arm)]
fn describe(event: &Event, state: &JobState) -> Option<String> {
    match event {
        Event::Planned { generation, mesh, reason, failure, .. } => {
            let mark = if *failure { "!" } else { "-" };
            Some(format!("{mark} generation {generation}: {reason}; mesh {}", names(mesh)))
        }
        // The reason of the plan has named it.
        Event::LayoutChosen { .. } => None,
        Event::Resumed { generation, incident, pause, .. } => Some(format!(
            "- generation {generation} {}",
            timeline::sentence(incident.as_ref()?, (*pause)?)
        )),
        Event::CheckpointCommitted { step, .. } => {
            Some(format!("- checkpoint of step {step} committed"))
        }
        Event::CheckpointDistrusted { step, why } => {
            Some(format!("! checkpoint of step {step} quarantined: {why}"))
        }
        Event::NodeEvicted { node, .. } if event.failure_kind(state) == Some(FailureKind::Left) => {
            Some(format!("- node {node} left"))
        }
        // Of a node that trained, the plan without it tells the same.
        Event::NodeEvicted { node, cause, .. } if !trains(state, node) => {
            Some(format!("! node {node} evicted: {cause}"))
        }
        Event::NodeRefused { node, cause, .. } => Some(format!("! node {node} refused: {cause}")),
        Event::NodeHeldBack { node, stays, pause_micros, .. } => Some(format!(
            "! node {node} is held back for {}: it joined and dropped out {stays} times",
            clock(Duration::from_micros(*pause_micros))
        )),
        Event::NodeExcluded { node, cause, reason, .. } => Some(match cause.is_temporary() {
            true => format!("! node {node} is excluded until it passes its check: {reason}"),
            false => format!("! node {node} is excluded until `elastic readmit {node}`: {reason}"),
        }),
        Event::NodePreempted { node, .. } => Some(format!("- node {node} has a preemption notice")),
        Event::NodeReadmitted { node, .. } => Some(format!("- node {node} is readmitted")),
        Event::NodeTolerated { node, cause, .. } => {
            Some(format!("! node {node} is not bit-identical to the others: {cause}"))
        }
        Event::ReformingSet(reforming) if !reforming.automatic => {
            Some(format!("! recovery from quorum loss is not automatic: {}", reforming.why))
        }
        Event::JobFailed { why, .. } => {
            // The advice follows at the end, unless the job rolls back.
            event
                .failure_kind(state)?
                .divergence()
                .and(why.split(". ").next())
                .map(|of| format!("! {of}"))
        }
        Event::JobStopping { .. } => Some("- the job is saving a checkpoint and stopping".into()),
        Event::NodeAdmitted { .. }
        | Event::NodeEvicted { .. }
        | Event::DigestsRecorded { .. }
        | Event::ReformingSet(_)
        | Event::TokenAdded { .. }
        | Event::TokenRevoked { .. }
        | Event::NodeLeaving { .. }
        | Event::Sealed { .. }
        | Event::CheckpointRetired { .. }
        | Event::JobStopped { .. }
        | Event::JobStarted { .. }
        | Event::JobFinished { .. }
        | Event::LossExploded { .. }
        | Event::LossRecovered { .. } => None,
    }
}

fn trains(state: &JobState, node: &NodeId) -> bool {
    // The plan without the node may be applied together with its eviction.
    let planned = state.plan.iter().flat_map(|plan| &plan.members).map(|member| &member.worker);
    planned.chain(&state.sealed_members).any(|worker| worker.node == *node)
}

/// Ranks whose nodes are named.
const NAMED: usize = 16;

fn names(mesh: &[NodeId]) -> String {
    match mesh {
        [] => "empty, waiting".into(),
        [_, ..] if mesh.len() > NAMED => format!("of {} ranks", mesh.len()),
        _ => mesh.iter().map(NodeId::as_str).collect::<Vec<_>>().join(" "),
    }
}

fn short(state: &JobState) -> String {
    state.spec.job.to_string().chars().take(8).collect()
}
