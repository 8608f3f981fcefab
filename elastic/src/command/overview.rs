//! A job's [`Overview`] in words, for `elastic status`, the console and the alerts (OBS-2).

use std::time::{Duration, UNIX_EPOCH};

use actors::agent::core::duration::format_duration;
use job::{
    overview::{Condition, Overview},
    plan::Timestamp,
};

use super::counted;

/// The condition and the step, as in `waiting for nodes (1 of 3) at step 514/900`.
pub(super) fn headline(job: &Overview) -> String {
    let mut text = job.condition.label().to_owned();
    if job.condition == Condition::WaitingForNodes {
        text += &format!(" ({} of {})", job.capacity.present, job.capacity.needed);
    }
    if !job.counts_steps() {
        return text;
    }
    text += &format!(" at step {}/{}", job.step, job.total_steps);
    text.extend(job.loss.map(|loss| format!("  loss {loss:.5}")));
    text.extend(job.validation_loss.map(|loss| format!("  validation loss {loss:.5}")));
    text
}

pub(super) fn eta(job: &Overview) -> Option<String> {
    job.time_left.map(|micros| format!("  eta {}", format_duration(Duration::from_micros(micros))))
}

/// What has become of a job that does not run, and what starts it again.
pub(super) fn outcome(job: &Overview) -> String {
    let step = job.step;
    let reason = job.reason.as_deref().unwrap_or_default();
    let nodes = counted(job.capacity.needed as usize, "node");
    match job.condition {
        Condition::Finished if !job.counts_steps() => "the job has finished".into(),
        Condition::Finished => format!("the job finished at step {step}"),
        Condition::Failed => format!("the job failed: {reason}"),
        Condition::Preempted => {
            let verb = if job.capacity.needed == 1 { "starts" } else { "start" };
            format!("{reason}. {}; the job continues when {nodes} {verb}", saved(job))
        }
        Condition::Stopped => {
            let how = match &job.reason {
                Some(reason) if !job.is_stop_requested() => {
                    format!("has stopped, because {reason}")
                }
                _ => "was stopped".into(),
            };
            let scaled = match job.capacity.wanted {
                0 => ". If a script scales its machines, run `elastic resume`",
                _ => "",
            };
            format!(
                "the job {how}. {}; to resume it, run its training command again on {nodes}{scaled}",
                saved(job)
            )
        }
        Condition::Silent => {
            let since = job.since.map(|since| format!(" since {}", time(since)));
            format!(
                "the job has been silent{}: its nodes have died or cannot reach the checkpoint \
                 folder. {}; start {nodes} to resume",
                since.unwrap_or_default(),
                saved(job)
            )
        }
        Condition::Starting
        | Condition::Training
        | Condition::Recovering
        | Condition::WaitingForNodes
        | Condition::Stopping => format!("the job is {}", headline(job)),
    }
}

/// The lines that name the final weights, as the console prints them.
pub(super) fn digest_lines(job: &Overview) -> Vec<String> {
    let Some(digests) = &job.digests else { return Vec::new() };
    let checksum = digests.weights_checksum.iter().map(|sum| format!("weights checksum {sum}"));
    let sha256 = digests.weights_sha256.iter().map(|sum| format!("weights sha256 {sum}"));
    checksum.chain(sha256).collect()
}

/// Formats `at` in RFC 3339, to the second.
pub(super) fn time(at: Timestamp) -> String {
    /// humantime cannot format a time after the year 9999, which a damaged file may hold.
    const LATEST: Duration = Duration::from_secs(253_402_300_799);
    let at = UNIX_EPOCH + Duration::from_micros(at.0).min(LATEST);
    humantime::format_rfc3339_seconds(at).to_string()
}

fn saved(job: &Overview) -> String {
    let step = job.step;
    if !job.counts_steps() {
        return "Saving is up to its script".into();
    }
    if job.condition == Condition::Silent {
        // Its last steps may not have been recorded.
        let saved = job
            .checkpoint
            .map_or("it has no checkpoint".into(), |saved| format!("step {saved} is saved"));
        return format!("Its last recorded step is {step}, and {saved}");
    }
    match job.checkpoint {
        Some(saved) if saved >= step => format!("Step {saved} is saved"),
        Some(saved) => format!("It had reached step {step}, and step {saved} is saved"),
        None if step.0 == 0 => "It has saved no step".into(),
        None => format!("It had reached step {step}, and has no checkpoint"),
    }
}
