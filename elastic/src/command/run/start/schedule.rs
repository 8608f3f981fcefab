//! Judges whether the learning rate of a restart is the one that the user means.

use anyhow::{Result, ensure};
use settings::Config;
use startup::Resolved;

use super::dataset::has_own_reader;

/// The most that the rate may rise unasked, as a part of its peak.
const LARGEST_JUMP: f64 = 0.1;
/// The part of the peak rate below which a fine-tune's new data needs a new schedule.
const LEAST_RATE: f64 = 0.25;

/// Refuses more steps if the longer schedule would take back the `job`'s decay up to `step`.
pub(crate) fn check_jump(wanted: &Config, job: &Config, step: u64) -> Result<()> {
    // A script or a custom worker may have a schedule of its own.
    let is_unknown = has_own_reader(wanted) && !wanted.is_trainer_script();
    ensure!(
        is_unknown || rate(wanted, step) <= rate(job, step) + LARGEST_JUMP,
        "its learning rate has decayed by step {step}, and would jump back up in a schedule of {} \
         steps instead of {}: add --job.reconfigure to continue with that rate",
        wanted.schedule_steps(),
        job.schedule_steps()
    );
    Ok(())
}

/// Refuses a schedule that begins too late. The one before it is not stored, so a return to its
/// steps needs its settings.
pub(crate) fn check_start(resolved: &Resolved) -> Result<()> {
    let Resolved { config, origins, .. } = resolved;
    let begun = config.lr_scheduler.start_step;
    if begun == 0 {
        return Ok(());
    }
    let start = resolved.start();
    let is_before =
        start.resumed_job().is_none() && start.position().is_some_and(|at| at.step < begun);
    ensure!(
        !is_before || origins.contains_key("lr_scheduler.start_step"),
        "the job began a new learning-rate schedule at step {begun}, after this checkpoint: set \
         lr_scheduler.start_step and lr_scheduler.warmup_steps to the values that it had then"
    );
    let total = config.schedule_steps();
    ensure!(
        begun < total,
        "lr_scheduler.start_step = {begun}, but the schedule ends at step {total}"
    );
    Ok(())
}

/// Whether the rate of a fine-tune that finished at `step` has decayed, so that its schedule is of no
/// use for new data. A restart that changes the decay or its start has thought of that.
pub(crate) fn is_spent(wanted: &Config, job: &Config, step: u64) -> bool {
    let mut keys = wanted.lr_scheduler.clone();
    keys.warmup_steps = job.lr_scheduler.warmup_steps;
    let is_same = keys == job.lr_scheduler;
    wanted.sft.enable && is_same && wanted.schedule_steps() > step && rate(job, step) < LEAST_RATE
}

/// Refuses such data if it has not got a new schedule, as when `lr_scheduler.start_step` is set.
pub(crate) fn check_new_data(wanted: &Config, job: &Config, step: u64) -> Result<()> {
    ensure!(
        !is_spent(wanted, job, step),
        "it finished at step {step}, so the learning rate has decayed, and the new data would \
         hardly be learned. For a new schedule, add --lr_scheduler.start_step {step}. To continue \
         this one, add --lr_scheduler.total_steps {}",
        wanted.schedule_steps()
    );
    Ok(())
}

/// Roughly the part of the peak that the decay has left after `step`. Every shape counts as linear.
fn rate(config: &Config, step: u64) -> f64 {
    let keys = &config.lr_scheduler;
    let [total, step] =
        [config.schedule_steps(), step].map(|it| it.saturating_sub(keys.start_step));
    // The Trainer script derives its warmup, which is short.
    let warmup = if config.is_trainer_script() { 0 } else { keys.warmup_steps };
    let after_warmup = total.saturating_sub(warmup) as f64;
    let decay = after_warmup.min(keys.decay_ratio.unwrap_or(1.0) * total as f64);
    let left = total.saturating_sub(step) as f64;
    let share = if left >= decay { 1.0 } else { left / decay };
    keys.min_lr_factor + (1.0 - keys.min_lr_factor) * share
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_steps_are_refused_only_if_the_rate_would_jump() {
        let job = |steps, decay_ratio| {
            let mut config = Config::default();
            (config.training.steps, config.lr_scheduler.decay_ratio) = (steps, decay_ratio);
            config
        };
        for (step, steps, ratio, is_allowed) in [
            (10_000, 20_000, None, false),
            (10_000, 10_500, None, true),
            (1_000, 20_000, None, true),
            (8_000, 20_000, Some(0.1), true),
            (9_500, 20_000, Some(0.1), false),
            (5_000, 6_000, None, true),
        ] {
            let checked = check_jump(&job(steps, ratio), &job(10_000, ratio), step);
            assert_eq!(checked.is_ok(), is_allowed, "{steps} steps from step {step}");
        }
    }
}
