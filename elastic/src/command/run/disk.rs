//! Warns if the checkpoints that a job keeps will not fit its disk.

use common::print::bytes;
use config::Config;
use job::{Step, unstable::JobState};

/// The most that exist at once: the next one is complete before the older of two goes.
pub(in crate::command) const RECOVERY_CHECKPOINTS: u64 = 3;

/// Call it when `step` has been committed. Returns `None` for a bucket, too.
pub(super) fn warning(state: &JobState, mine: &Config, step: Step) -> Option<String> {
    let folder = mine.checkpoint_folder();
    let disk = rustix::fs::statvfs(&folder).ok()?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let files: Vec<dcp::FileDigest> =
        job::codec::decode(&state.checkpoints.get(&step)?.files).ok()?;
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
