//! Checks whether the checkpoints that a job keeps will fit its disk.

use std::path::Path;

use anyhow::{Result, ensure};
use common::print::{bytes, counted};
use dcp::storage::is_url;
use job::state::JobState;
use job_types::Step;
use settings::{Config, schema::Algorithm};
use startup::{Resolved, Start, model};

const KEEP: &str = "checkpoint.keep_latest_k";

/// The most that exist at once: the next one is complete before the older of two goes.
pub(crate) const RECOVERY_CHECKPOINTS: u64 = 3;

/// Refuses a new job that would fill its disk by the default number of checkpoints,
/// and then could not save its result.
pub(crate) fn check(resolved: &Resolved) -> Result<()> {
    let config = &resolved.config;
    let folder = config.checkpoint_folder();
    if is_url(&folder) || resolved.origins.contains_key(KEEP) {
        return Ok(());
    }
    let folder = std::path::absolute(folder)?;
    let (Some(free), Some(each)) = (folder.ancestors().find_map(free_bytes), estimate(config))
    else {
        return Ok(());
    };
    let most = config.kept_checkpoints(config.saves_after(0));
    ensure!(
        most.saturating_mul(each) <= free || !matches!(resolved.start(), Start::New),
        "the job would hold up to {} of about {} at once, but the disk of {} has \
         {} free: choose another checkpoint.folder, or set {KEEP}, the number that it keeps",
        counted(most as usize, "checkpoint"),
        bytes(each),
        folder.display(),
        bytes(free)
    );
    Ok(())
}

/// The bytes of a checkpoint, if the model is known.
fn estimate(config: &Config) -> Option<u64> {
    if config.is_script() {
        return Some(
            config.script_sizes().ok()?.memory().state.saturating_sub(config.omitted_bytes()),
        );
    }
    let model =
        model::trained_outline(config).ok().filter(|_| config.elastic.worker_bin.is_none())?;
    let own = model.parameters().into_iter().filter(|parameter| parameter.tied.is_none());
    let parameters = own.map(|it| it.shape.iter().product::<usize>() as u64).sum::<u64>();
    // Float32 weights, with Adam's two moments or another optimizer's one.
    let is_adam = matches!(config.optimizer.name, Algorithm::Adam | Algorithm::AdamW);
    Some(parameters * if is_adam { 12 } else { 8 })
}

fn free_bytes(folder: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(folder).ok()?;
    // A FUSE mount may report no size.
    Some(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
}

/// Call it when `step` has been committed. Returns `None` for a bucket, too.
pub(crate) fn warning(state: &JobState, mine: &Config, step: Step) -> Option<String> {
    let folder = mine.checkpoint_folder();
    let free = free_bytes(&folder)?;
    let files: Vec<dcp::FileDigest> =
        job_types::codec::decode(&state.checkpoints.get(&step)?.files).ok()?;
    let each: u64 = files.iter().map(|file| file.bytes).sum();

    let job: Config = serde_json::from_str(&state.spec.config).ok()?;
    let all = state.checkpoints.len() as u64;
    let is_regular = |step: &&Step| !state.is_recovery_checkpoint(**step);
    let regular = state.checkpoints.keys().filter(is_regular).count() as u64;
    let recovery = if regular < all { RECOVERY_CHECKPOINTS } else { 0 };
    let most = job.kept_checkpoints(regular + job.saves_after(step.0)) + recovery;
    let needed = most.saturating_sub(all).saturating_mul(each);
    let room = all + free / each.max(1);
    let advice = match (job.checkpoint.keep_latest_k, job.checkpoint.permanent_interval) {
        (0, _) => "set checkpoint.keep_latest_k".into(),
        (kept, None) => format!("lower checkpoint.keep_latest_k = {kept}"),
        (kept, Some(_)) => {
            format!("lower checkpoint.keep_latest_k = {kept} or raise permanent_interval")
        }
    };
    (needed > free).then(|| {
        format!(
            "the job will hold up to {most} checkpoints of {} at once, but the disk of {} has room \
             for {room}, so later saves will fail: free {}, or stop the job and {advice}",
            bytes(each),
            folder.display(),
            bytes(needed - free),
        )
    })
}
