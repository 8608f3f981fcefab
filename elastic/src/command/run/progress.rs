//! Lines for the person who watches: steps from the node that holds rank 0,
//! incidents from the one that leads.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use actors::unstable::Notice;
pub(super) use actors::unstable::format_duration as clock;
use common::print::bytes;
use config::{Config, schema::ComputePrecision};
use job::{NodeId, failure::FailureKind, report::Progress, state::JobState, unstable::Event};
use tokio::sync::mpsc;

use super::{
    gpus::DeadGpu,
    join_line, opening,
    pace::Pace,
    recovery::{Line, Recoveries, unmarked},
    relaunch,
    restart::Restart,
    signals::Received,
    silence::{Silence, TICK},
    tensorboard::{self, Board},
    watch::Watch,
};
use crate::{
    command::{timeline, usage::Usage},
    console::{self, out as say},
    launch::{
        STANDALONE, STANDALONE_OPENS,
        supervisor::{self, Report},
    },
};

/// How other nodes get in.
pub(super) struct Door {
    /// This node's, where the line for them is kept.
    pub(super) folder: PathBuf,
    /// That line as far as it does not depend on where this node listens.
    pub(super) command: String,
}

/// Prints until the agent has ended.
pub(super) async fn print(
    mut notices: mpsc::Receiver<Notice>,
    restart: &Restart,
    node: &NodeId,
    door: Door,
    mut silence: Silence,
    watch: &Watch,
    received: &Received,
) {
    let config = &restart.resolved.config;
    let mut pace = Pace::new(config);
    let mut board = Board::new(config, node.as_str());
    let mut wait = None;
    let mut newest: Option<std::sync::Arc<JobState>> = None;
    let standalone = std::env::var_os(STANDALONE).is_some();
    let mut warns_of_loss = !standalone;
    let (mut dead_gpu, mut noted) = (DeadGpu::default(), Vec::new());
    let mut recoveries = Recoveries::default();
    let mut opens = !standalone || std::env::var_os(STANDALONE_OPENS).is_some();
    loop {
        let tick = || {
            silence.tick(watch);
            report(recoveries.overdue(Instant::now()), newest.as_deref(), watch);
        };
        let Some(notice) = next(&mut notices, &mut wait, tick).await else {
            return report(recoveries.release(), newest.as_deref(), watch);
        };
        if let Notice::Founded { state, .. } | Notice::Joined { state } = &notice
            && std::mem::take(&mut opens)
        {
            let here = if standalone { String::new() } else { format!(", node {node}") };
            say(&format!("job {}{here}\n{}", short(state), opening::summary(restart, state)));
        }
        if let Notice::Founded { state, .. } | Notice::Joined { state } = &notice {
            // The summary has said it.
            noted.extend(batch_note(state, restart));
        }
        if let Notice::Founded { state, .. } | Notice::Joined { state } = &notice
            && let Some(line) = restart.not_applied(state)
        {
            console::err(&format!("elastic: {line}"));
        }
        if let Notice::Founded { state, .. } | Notice::Joined { state } = &notice
            && let Err(error) = report::About::write(&door.folder, &state.spec)
        {
            tracing::warn!(%error, "cannot write job.json");
        }
        if let Notice::Event { event, state, leads } = &notice {
            report(recoveries.on_event(event, state, *leads), Some(state), watch);
            watch.on_event(event, state, *leads);
            newest = Some(std::sync::Arc::clone(state));
        }
        match notice {
            Notice::Founded { address, token, .. } => {
                let line = format!("{} --join {address} --token {token}", door.command);
                let line = join_line::keep(&door.folder, &line);
                let ranks = config.elastic.min_nodes.saturating_mul(config.elastic.nproc_per_node);
                let notices = super::preemption::note(config).filter(|_| !standalone);
                for note in [config.schedule_note(), config.precision_note(ranks, None), notices]
                    .iter()
                    .flatten()
                {
                    console::err(&format!("elastic: note: {note}"));
                }
                if !standalone {
                    say(&format!("listening on {address}; {}", join_line::invite(config, &line)));
                }
            }
            Notice::Joined { .. } => {}
            Notice::Admitted => relaunch::note_admission(&door.folder),
            // It may crash before it has left.
            Notice::Drained if !standalone => supervisor::report(Report::StaysOut),
            Notice::Drained => {}
            Notice::Stepped { progress, state } => {
                wait = None;
                board.iter_mut().for_each(|board| board.stepped(&progress, &state));
                skipped(&progress, config).inspect(|line| say(line));
                if let Some(measured) = pace.measure(&progress, &state) {
                    say(&measured.line());
                    let tokens_seen = state.incidents.last_step().and_then(|last| last.tokens_seen);
                    let values = tensorboard::scalars(&measured, tokens_seen);
                    board.iter().for_each(|board| board.measured(progress.step.0, &values));
                    watch.log(progress.step.0, values, &state);
                }
            }
            Notice::Validated { step, loss } => {
                say(&format!("validate step {step}  loss {loss:.5}"));
                if let Some(state) = newest.as_deref() {
                    board.iter_mut().for_each(|board| board.validated(step.0, loss, state));
                    watch.log(step.0, vec![(tensorboard::VALIDATION, loss)], state);
                }
            }
            Notice::Event { event, state, leads } => {
                if let Event::Sealed { .. } = event {
                    wait = None;
                    if warns_of_loss
                        && leads
                        && let Some(why) = costly_loss(config, &state)
                    {
                        console::err(&format!("elastic: warning: {why}"));
                        warns_of_loss = false;
                    }
                }
                if let Some(line) = describe(&event, &state) {
                    tracing::info!("{}", unmarked(&line));
                    // The log has the details of a recovery, and the console its plain line.
                    if leads && !matches!(event, Event::Planned { .. } | Event::Resumed { .. }) {
                        say(&line);
                    }
                }
                let is_mine = |of: &NodeId| of == node && !standalone;
                let changes_usage = match &event {
                    Event::Sealed { .. } => leads,
                    Event::NodeAdmitted { node, .. } => leads || is_mine(node),
                    _ => false,
                };
                if changes_usage {
                    note_usage(&state, restart, &mut noted);
                }
            }
            Notice::Vitals(vitals) => {
                // Nothing would replace a node of a standalone group.
                if let Some(why) = dead_gpu.reason(&vitals, node).filter(|_| !standalone) {
                    received.dead_gpu.get_or_init(|| why);
                }
                watch.on_vitals(&vitals);
                silence.on_vitals(vitals, watch);
            }
            Notice::Stall(alert) => silence.on_alert(alert, watch),
            Notice::Alert { event, message } => {
                tracing::warn!("{message}");
                say(&format!("! {message}"));
                watch.on_alert(event, message, silence.vitals());
            }
            Notice::Waiting(what) => {
                let due =
                    wait.take().map_or_else(|| Instant::now() + PATIENCE, |wait: Wait| wait.due);
                wait = Some(Wait { what, due });
            }
            Notice::WaitEnded => wait = None,
            Notice::Warning(what) => console::err(&format!("elastic: {what}")),
            Notice::TaskProgress { task, done, total } => {
                say(&format!("{task}: {} of {}", bytes(done), bytes(total)))
            }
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
    config.node_loss_warning(nodes, ranks, state.micro_batches?).filter(|_| !has_spare)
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

/// The next notice. Meanwhile it calls `tick`, and tells a wait that is due.
async fn next(
    notices: &mut mpsc::Receiver<Notice>,
    wait: &mut Option<Wait>,
    mut tick: impl FnMut(),
) -> Option<Notice> {
    loop {
        tick();
        if let Some(Wait { what, .. }) = wait.take_if(|wait| wait.due <= Instant::now()) {
            say(&what);
        }
        if let Ok(notice) = tokio::time::timeout(TICK, notices.recv()).await {
            return notice;
        }
    }
}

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
