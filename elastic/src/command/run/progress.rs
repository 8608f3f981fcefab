//! Lines for the person who watches: steps from the node that holds rank 0,
//! incidents from the one that leads.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

pub(super) use actors::unstable::format_duration as clock;
use actors::{
    agent::{Ended, Outcome},
    unstable::Notice,
};
use common::print::bytes;
use config::{Config, schema::ComputePrecision};
use job::{
    NodeId, Step,
    failure::FailureKind,
    incident::Incident,
    report::Progress,
    state::{JobState, Phase},
    unstable::Event,
};
use tokio::sync::mpsc;

use super::{
    gpus::DeadGpu,
    join_line,
    pace::Pace,
    restart::Restart,
    signals::Received,
    silence::{Silence, TICK},
    tensorboard::{self, Board},
    watch::Watch,
};
use crate::{
    command::{counted, timeline, usage::Usage},
    console::{self, out as say},
    launch::{STANDALONE, allocation::Size},
};

/// How other nodes get in.
pub(super) struct Door {
    /// This node's, where the line for them is kept.
    pub(super) folder: PathBuf,
    /// That line as far as it does not depend on where this node listens.
    pub(super) command: String,
}

/// Prints until the agent ended.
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
    let (mut wait, mut newest) = (None, None);
    let standalone = std::env::var_os(STANDALONE).is_some();
    let mut warns_of_loss = !standalone;
    let (mut dead_gpu, mut noted) = (DeadGpu::default(), Vec::new());
    while let Some(notice) = next(&mut notices, &mut wait, || silence.tick(watch)).await {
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
            watch.on_event(event, state, *leads);
            newest = Some(std::sync::Arc::clone(state));
        }
        match notice {
            Notice::Founded { address, token, state } => {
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
                let how = if state.has_advanced() { "resumed" } else { "created" };
                if !standalone {
                    say(&format!(
                        "job {} {how}, backend {}, listening on {address}; run this on every \
                         other node:\n  {line}",
                        short(&state),
                        config.backend()
                    ));
                }
            }
            Notice::Joined { state } => {
                if !standalone {
                    say(&format!("joined job {}, backend {}", short(&state), config.backend()));
                }
            }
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
                    tracing::info!("{}", line.trim_start_matches(['!', '-', ' ']));
                    if leads {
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
            Notice::Waiting(what) => {
                let due =
                    wait.take().map_or_else(|| Instant::now() + PATIENCE, |wait: Wait| wait.due);
                wait = Some(Wait { what, due });
            }
            Notice::Warning(what) => console::err(&format!("elastic: {what}")),
            Notice::TaskProgress { task, done, total } => {
                say(&format!("{task}: {} of {}", bytes(done), bytes(total)))
            }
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
    let sized = restart.batch.as_ref().filter(|(count, _)| Some(*count) == state.micro_batches);
    let mut notes = usage.idle();
    let nodes = |size: &Size| counted(size.nodes.min(state.spec.max_nodes) as usize, "node");
    let sized_for = sized.map(|(_, size)| format!("{} ({})", nodes(size), size.source));
    notes.extend(usage.derived_batch(sized_for.as_deref()));
    for note in notes.iter().filter(|note| !noted.contains(note)) {
        console::err(&format!("elastic: note: {note}"));
    }
    *noted = notes;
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
        Event::Resumed { generation, incident, .. } => {
            Some(format!("- generation {generation} {}", timeline::sentence(incident.as_ref()?)))
        }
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
    let plan = state.plan.as_ref();
    plan.is_some_and(|plan| plan.members.iter().any(|member| member.worker.node == *node))
}

/// The last lines of a run.
pub(super) fn farewell(ended: &Ended, kind: FailureKind, config: &Config) {
    let Some(state) = &ended.state else { return };
    let mut text = String::new();
    let healthy = |step: &&Step| {
        kind.divergence()
            .is_none_or(|found| found.is_healthy(**step) && !state.is_recovery_checkpoint(**step))
    };
    let newest = state.checkpoints.keys().rfind(healthy);
    let newest = newest.map(|step| config.checkpoint_folder().join(format!("step-{step}")));
    let newest = newest.map(|folder| folder.display().to_string());
    let mut further = None;
    if let (Outcome::Finished, Phase::Finished(report)) = (&ended.outcome, &state.phase) {
        text += &format!("{}\n", state.final_digests().finished_lines(report));
        if !report.sample.is_empty() {
            text += &format!("sample:\n{}\n", indent(&report.sample));
            further = newest.as_ref();
        }
    }
    if state.committed > Step(0) || state.incidents.last_step().is_some() {
        text += &incidents(state);
        text += &format!("{}\n", timeline::wall_time(&state.incidents.accounting()));
    }
    if let Some(folder) = &newest {
        text += &format!("checkpoint {folder}");
    }
    if let Some(folder) = further {
        // Who knows the model also speaks with it.
        let own = config.elastic.worker_bin.as_deref().filter(|_| config.is_foreign());
        let program = own.unwrap_or("elastic");
        text += &format!(
            "; to generate more text:\n  {program} generate --ckpt {folder} --prompt ROMEO:"
        );
    }
    if ended.outcome == Outcome::Stopped {
        text = format!("{}\n{}", text.trim_end(), stopped(state));
    }
    if !text.is_empty() {
        say(text.trim());
    }
}

/// Failures that are listed at the end.
const LISTED: usize = 20;

fn incidents(state: &JobState) -> String {
    let all = state.incidents();
    let failures: Vec<&Incident> =
        all.iter().map(|incident| &**incident).filter(|incident| incident.failure).collect();
    let (count, _) = state.incidents.counts();
    if count == 0 {
        return "no failures\n".into();
    }
    let newest = &failures[failures.len().saturating_sub(LISTED)..];
    let all = match newest.len() as u64 == count {
        true => "",
        false => ", of which these are the latest (elastic events shows all)",
    };
    let noun = if count == 1 { "failure" } else { "failures" };
    format!("{count} {noun}{all}:\n{}", timeline::table(newest.iter().copied()))
}

/// Whether a stop kept everything, and if not, why.
fn stopped(state: &JobState) -> String {
    let saved = state.checkpoints.keys().next_back().copied();
    // A restore from a checkpoint sets `committed` back, but its incident remembers.
    let unresolved = state
        .incidents()
        .last()
        .filter(|incident| incident.resumed.is_none() && incident.to == state.generation());
    let reached = state.committed.max(unresolved.map_or(Step(0), |incident| incident.committed));
    if reached == Step(0) {
        return "stopped before the first step: there was nothing to save\n".into();
    }
    if saved.is_some_and(|saved| saved >= reached) {
        return "stopped with a checkpoint; the same command resumes from it\n".into();
    }
    let why = match state.spec.checkpoints {
        true => "the remaining nodes do not hold all shards of the state",
        false => "checkpoints are off (checkpoint.enable = false)",
    };
    let from =
        saved.map_or("the beginning".into(), |saved| format!("the checkpoint of step {saved}"));
    let lost = reached.0 - saved.unwrap_or_default().0;
    format!(
        "stopped without saving step {reached}: {why}; the same command resumes from {from}, so \
         {lost} steps are lost\n"
    )
}

fn indent(text: &str) -> String {
    text.lines().map(|line| format!("  | {line}")).collect::<Vec<_>>().join("\n")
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

#[cfg(test)]
mod tests {
    use job::{
        Era, Generation, JobId,
        plan::Timestamp,
        spec::{JobSpec, Sharding},
        state::CheckpointRecord,
    };

    use super::*;

    #[track_caller]
    fn check(checkpoints: bool, saved: &[u64], reached: u64, expected: &str) {
        let spec = JobSpec {
            job: JobId(uuid::Uuid::nil()),
            config: String::new(),
            config_digest: [0; 32],
            min_nodes: 2,
            max_nodes: 2,
            micro_batches: None,
            total_steps: Step(100),
            sharding: Sharding::Zero1,
            parallel: Default::default(),
            max_failures: 5,
            max_preemptions: 5,
            exact: true,
            checkpoints,
            keep_latest_k: 2,
            encrypt_tensors: false,
            authority: String::new(),
            join_secret: String::new(),
        };
        let mut state = JobState::found(spec, Era(0), Timestamp(0));
        state.committed = Step(reached);
        state.checkpoints.extend(saved.iter().map(|step| {
            let (stage, files) = (String::new(), Vec::new());
            let (era, generation, micro_batches) = (Era(0), Generation(1), None);
            let record = CheckpointRecord { era, generation, stage, files, micro_batches };
            (Step(*step), record)
        }));
        let text = stopped(&state);
        assert!(text.contains(expected), "{text:?} does not say {expected:?}");
    }

    #[test]
    fn a_stop_says_what_it_kept() {
        check(true, &[], 0, "nothing to save");
        check(true, &[10, 20], 20, "stopped with a checkpoint");
        check(true, &[10], 15, "without saving step 15: the remaining nodes do not hold");
        check(true, &[10], 15, "resumes from the checkpoint of step 10, so 5 steps are lost");
        check(
            false,
            &[],
            15,
            "(checkpoint.enable = false); the same command resumes from the beginning",
        );
    }
}
