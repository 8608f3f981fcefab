//! The stages of the start-up that need the data, after those of [`Resolved::load_with`]. `run` takes
//! them in full. `plan` and `init` take them through `preview`, with a sample of large data.

use anyhow::anyhow;
use common::console;
use prepare::examples::{self, Leeway};
use startup::{Resolved, Start};

use super::{
    batch,
    dataset::{download, entries, has_own_reader, open, other_data_note, tokenize, unreadable},
    epochs::last_step,
    fitted, schedule,
};
use crate::{command::ExitError, launch::role};

/// Prepares the data, and sets the keys that follow from it. `standalone` is that flag's value.
pub(crate) fn prepare(resolved: &mut Resolved, standalone: Option<u32>) -> Result<(), ExitError> {
    prepare_quietly(resolved, standalone)?;
    batch::check_steps(resolved)?;
    schedule::check_start(resolved)?;
    if resolved.config.sft.enable && role().prints_notes() {
        for (_, folder) in entries(&resolved.config).unwrap_or_default() {
            examples::report(&folder);
        }
    }
    Ok(())
}

/// [`prepare()`], without its checks of the steps, and the report on cached examples.
pub(crate) fn prepare_quietly(
    resolved: &mut Resolved,
    standalone: Option<u32>,
) -> Result<(), ExitError> {
    // Skip reading a slow bucket if nothing below depends on the stored job.
    let config = &resolved.config;
    let may_validate = config.is_script() || config.validation.enable;
    let is_settled = has_own_reader(config) && config.training.epochs.is_none() && !may_validate;
    let start = if is_settled { Start::New } else { resolved.start() };
    prepare_for(resolved, &start, standalone)
}

/// [`prepare()`], for a given `start`.
pub(crate) fn prepare_for(
    resolved: &mut Resolved,
    start: &Start,
    standalone: Option<u32>,
) -> Result<(), ExitError> {
    prepare_with(resolved, start, batch::leeway(resolved, standalone))?;
    fitted::apply(resolved, start, standalone.is_some());
    Ok(())
}

/// [`prepare_for`], without the defaults that follow from the data.
pub(crate) fn prepare_with(
    resolved: &mut Resolved,
    start: &Start,
    leeway: Leeway,
) -> Result<(), ExitError> {
    let config = &mut resolved.config;
    if config.training.epochs.is_some() {
        // Cache the position now: a running job may delete the checkpoint while this node prepares.
        let _ = start.position();
    }
    download(config, start)?;
    tokenize(config, leeway, start)?;
    let is_first_start = role().prints_notes() && start.resumed_job().is_none();
    if is_first_start && let Some(note) = other_data_note(config, start) {
        console::err(&format!("elastic: note: {note}"));
    }
    count_steps(resolved, start, leeway)
}

/// Turns `training.epochs` into steps.
fn count_steps(
    Resolved { config, origins, .. }: &mut Resolved,
    start: &Start,
    leeway: Leeway,
) -> Result<(), ExitError> {
    let Some(epochs) = config.training.epochs else { return Ok(()) };
    let corpus = open(config).map_err(unreadable)?;
    // An epoch of all records is as long as several of a sample.
    let passes = epochs * leeway.sampling.map_or(1.0, |one_in| one_in.get() as f64);
    let steps = last_step(config, passes, corpus.train.files(), start);
    let training = &mut config.training;
    if steps > training.steps && !origins.contains_key("training.steps") {
        return Err(ExitError::usage(anyhow!(
            "training.epochs = {epochs} takes {steps} steps: raise lr_scheduler.total_steps to that"
        )));
    }
    training.steps = steps.clamp(1, training.steps);
    Ok(())
}
