//! Asks a custom worker program for its model. What it says becomes a setting, because all nodes
//! need the same model.

use std::path::Path;

use anyhow::{Context as _, Result};
use layouts::model::Footprint;
use settings::Config;

use super::Context;
use crate::{Start, machine::query};

/// Asks the worker program, if it is to be asked: `PROGRAM describe CONFIG` prints a
/// [`Footprint`] as JSON.
pub(super) fn ask(config: &mut Config, context: Context) -> Result<()> {
    let Some(program) = config.custom_worker().cloned() else {
        return Ok(());
    };
    let name = &config.model.name.0;
    let failed = || format!("{program} does not describe model.name = {name:?}");
    let json = serde_json::to_string(config).with_context(failed)?;
    let [footprint, _] = query(Path::new(&program), &["describe", &json]).with_context(failed)?;
    // A worker describes a model without its extensions.
    let ours = config.shape().ok().and_then(|shape| Some(Footprint::of(&shape.outline().ok()?)));
    let is_built_in = !config.is_foreign() && serde_json::from_str(&footprint).ok() == ours;
    // A job may have used the name for a custom model before it was built in.
    if is_built_in
        && Start::read(config, context.fresh).own_job().is_none_or(|job| !job.is_foreign())
    {
        return Ok(());
    }
    config.model.footprint = Some(footprint);
    config.footprint().map(drop).with_context(failed)
}
