//! `--summary FILE`: what a run came to, for machines. Every agent writes one,
//! also on failure.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use actors::agent::{Ended, Outcome};
use job::{
    incident::{Incident, LastStep, Pause},
    overview::Overview,
    state::{JobState, Phase},
    validations::Score,
};
use job_types::{NodeId, Step};
use serde::Serialize;
use settings::Config;

#[derive(Debug, Serialize)]
struct Summary<'a> {
    outcome: &'a str,
    reason: Option<String>,
    node: &'a NodeId,
    job: Option<String>,
    /// What carries this node's tensors: `nccl` or `host`.
    backend: &'static str,
    weights_sha256: Option<String>,
    state_sha256: Option<String>,
    loss_sha256: Option<&'a str>,
    /// For a large model, or if `elastic.final_digest` asks for them.
    weights_checksum: Option<String>,
    state_checksum: Option<String>,
    final_step: Option<u64>,
    final_loss: Option<f32>,
    val_loss: Option<f64>,
    best_validation: Option<Score>,
    /// A part of the productive time in `accounting`.
    validation_s: Option<f64>,
    loss_explosion: Option<job_types::explosion::Rise>,
    /// Target tokens of all steps that count.
    tokens_seen: Option<u64>,
    /// Over the whole wall time of the job, lost time included.
    tokens_per_s: Option<f64>,
    wall_s: Option<f64>,
    agent_s: f64,
    accounting: std::collections::BTreeMap<&'static str, f64>,
    /// Of the whole job, while `incidents` has only the latest.
    failures: u64,
    incidents: Vec<IncidentSummary<'a>>,
}

#[derive(Debug, Serialize)]
struct IncidentSummary<'a> {
    cause: &'a str,
    failure: bool,
    token_before: String,
    token_after: String,
    mesh_before: &'a [NodeId],
    mesh_after: &'a [NodeId],
    /// The figure of the console, `elastic events` and the page.
    pause_ms: f64,
    phases_ms: std::collections::BTreeMap<&'static str, f64>,
    steps_redone: u64,
    /// The job cannot know whether more steps were lost.
    steps_redone_is_lower_bound: bool,
    restore_tier: &'a str,
    restore_step: Option<u64>,
}

/// Writes the summary, durably enough to be read after a crash of this process. A start
/// that was refused has a reason and nothing else.
pub(crate) fn write(
    path: &Path,
    node: &NodeId,
    ended: &Result<Ended, String>,
    config: &Config,
    agent: Duration,
) -> Result<(), String> {
    let json = serde_json::to_vec_pretty(&summarize(node, ended, config, agent))
        .map_err(|error| error.to_string())?;
    let (done, result) = mpsc::channel();
    let (target, until) = (path.to_owned(), Instant::now() + RETRY_FOR);
    let writer = thread::Builder::new().spawn(move || done.send(replace(&target, &json, until)));
    let hangs = |_| Err(io::Error::other("the write hangs"));
    writer
        .and_then(|_| result.recv_timeout(RETRY_FOR * 2).unwrap_or_else(hangs))
        .map_err(|error| format!("cannot write the summary {}: {error}", path.display()))
}

/// Short, because a preempted node or a requeue is waiting for the exit.
const RETRY_FOR: Duration = Duration::from_secs(10);

fn replace(path: &Path, json: &[u8], until: Instant) -> io::Result<()> {
    use ErrorKind::{IsADirectory, NotADirectory, NotFound, PermissionDenied};
    let draft = path.with_extension("draft");
    loop {
        let Err(error) = fs::write(&draft, json).and_then(|()| fs::rename(&draft, path)) else {
            return Ok(());
        };
        let _ = fs::remove_file(&draft);
        let is_bad_path =
            matches!(error.kind(), NotFound | PermissionDenied | NotADirectory | IsADirectory);
        if is_bad_path || Instant::now() >= until {
            return Err(error);
        }
        thread::sleep(Duration::from_millis(200));
    }
}

fn summarize<'a>(
    node: &'a NodeId,
    ended: &'a Result<Ended, String>,
    config: &Config,
    agent: Duration,
) -> Summary<'a> {
    let (outcome, reason) = match ended.as_ref().map(|ended| &ended.outcome) {
        Ok(Outcome::Finished) => ("finished", None),
        Ok(Outcome::Stopped) => ("stopped", None),
        Ok(Outcome::Left) => ("left", None),
        Ok(Outcome::Interrupted) => ("interrupted", None),
        Ok(Outcome::Fenced(why)) => ("fenced", Some(why.as_str())),
        Ok(Outcome::Refused(why)) | Err(why) => ("refused", Some(why.as_str())),
        Ok(Outcome::Failed(why, _)) => ("failed", Some(why.as_str())),
    };
    let state = ended.as_ref().ok().and_then(|ended| ended.state.as_deref());
    let report = state.and_then(|state| match &state.phase {
        Phase::Finished(report) => Some(report),
        _ => None,
    });
    let digests = state.map(JobState::final_digests).unwrap_or_default();
    let [(weights_sha256, state_sha256), (weights_checksum, state_checksum)] =
        [digests.sha256, digests.checksums].map(|pair| pair.map(<(_, _)>::from).unzip());
    let accounting = state.map(|state| state.incidents.accounting());
    let wall_s = accounting.map(|accounting| accounting.total() as f64 / 1e6);
    let last = state.and_then(|state| state.incidents.last_step());
    let validations = state.map(|state| Overview::of(state).validations);
    let wall = wall_s.filter(|wall| *wall > 0.0 && !config.is_script());
    let tokens_per_s =
        state.zip(wall).and_then(|(state, wall)| Some(tokens(state, config)? / wall));
    Summary {
        outcome,
        reason: reason.map(appender::hide_passwords),
        node,
        job: state.map(|state| state.spec.job.to_string()),
        backend: config.backend(),
        weights_sha256,
        state_sha256,
        weights_checksum,
        state_checksum,
        loss_sha256: report.map(|report| report.loss_sha256.as_str()),
        final_step: state.map(|state| final_step(state).0),
        final_loss: report.map(|report| report.loss),
        val_loss: report.and_then(|report| report.validation_loss),
        best_validation: validations.and_then(|all| all.best()),
        validation_s: validations.map(|all| all.micros() as f64 / 1e6),
        loss_explosion: state.and_then(JobState::loss_explosion),
        tokens_seen: last.and_then(|last| last.tokens_seen),
        tokens_per_s,
        wall_s,
        agent_s: agent.as_secs_f64(),
        accounting: accounting
            .map(|accounting| {
                accounting.kinds().into_iter().map(|(kind, us)| (kind, us as f64 / 1e6)).collect()
            })
            .unwrap_or_default(),
        failures: state.map_or(0, |state| state.incidents.counts().0),
        incidents: state
            .map(|state| {
                let pauses = state.incidents.with_pauses().enumerate();
                pauses.map(|(index, (_, pause))| incident(state, index, pause)).collect()
            })
            .unwrap_or_default(),
    }
}

/// While a generation trains, `committed` only moves with its checkpoints.
fn final_step(state: &JobState) -> Step {
    let trained = |last: &LastStep| state.seal.as_ref().is_some_and(|seal| seal.at < last.at);
    let last = state.incidents.last_step().filter(trained);
    last.map_or(state.committed, |last| last.step.max(state.committed))
}

/// The tokens that were trained in the job's wall time.
fn tokens(state: &JobState, config: &Config) -> Option<f64> {
    let steps = final_step(state).0.saturating_sub(state.incidents.first_step().0) as f64;
    Some(match state.incidents.last_step() {
        Some(LastStep { step, tokens_seen: Some(tokens), .. }) => {
            tokens as f64 * (steps / step.0.max(1) as f64)
        }
        // This trainer does not count them.
        _ => {
            let samples = f64::from(state.micro_batches?) * f64::from(config.micro_batch_size());
            steps * samples * f64::from(config.training.seq_len)
        }
    })
}

fn incident(state: &JobState, index: usize, pause: Pause) -> IncidentSummary<'_> {
    let (incident, (before, after)) = (&state.incidents()[index], state.eras_of_incident(index));
    IncidentSummary {
        cause: &incident.cause,
        failure: incident.failure,
        token_before: format!("{before}.{}", incident.from),
        token_after: format!("{after}.{}", incident.to),
        mesh_before: &incident.mesh_before,
        mesh_after: &incident.mesh_after,
        pause_ms: pause.micros() as f64 / 1e3,
        phases_ms: phases_ms(incident).into(),
        steps_redone: incident.steps_redone,
        steps_redone_is_lower_bound: pause.steps_redone_is_lower_bound,
        restore_tier: &incident.tier,
        restore_step: incident.restore.map(|step| step.0),
    }
}

/// Milliseconds of an incident by phase. They add up to the time from the loss being noticed to the
/// first step after it, less what nobody measured.
fn phases_ms(incident: &Incident) -> [(&'static str, f64); 6] {
    let between = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e3;
    // An incident that is still open may have been planned again since its last seal.
    let sealed = incident.sealed.map_or(0, |at| at.0).max(incident.planned.0);
    let resumed = incident.resumed.map_or(sealed, |at| at.0);
    let timing = &incident.timing;
    [
        // Agreeing on a plan.
        ("agree", between(incident.noticed.0, incident.planned.0)),
        // Stopping the old generation, and agreeing on where to go on from.
        ("stop_and_seal", between(incident.planned.0, sealed)),
        // Connecting the new mesh, as the slowest rank saw it.
        ("rebuild", timing.rebuild_micros as f64 / 1e3),
        // Restoring state, as the slowest rank saw it.
        ("restore", timing.restore_micros as f64 / 1e3),
        // The first step, which would have taken time anyway.
        ("first_step", timing.step_micros as f64 / 1e3),
        ("total", between(incident.noticed.0, resumed)),
    ]
}
