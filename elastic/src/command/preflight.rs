//! The checks that `run`, `run --print-config` and `plan` share, beyond those of loading.
//!
//! They are not rules of [`Config`], because those also apply to recorded configurations: a job
//! that breaks one of these must stay readable, so that a restart can correct it.

use anyhow::{Context, Result, bail};
use layouts::mesh::Mesh;
use settings::Config;
use startup::{Resolved, Start, model};

use super::{
    checkpoint::rehearse_export,
    run::{
        machine::preemption,
        start::{
            initial,
            preview::{Preview, preview},
        },
    },
};

/// Refuses settings that would fail in the agent, in a worker or in the final export.
pub(super) fn check(resolved: &Resolved) -> Result<()> {
    let config = &resolved.config;
    config.check_encryption()?;
    preemption::Source::new(config)?;
    // The checks below need the model's parameters, which only the script or custom worker knows.
    if config.is_script() || config.is_foreign() {
        return Ok(());
    }
    check_min_nodes(config)?;
    if let Some(float8) = model::extensions(config)?.float8 {
        let degree = config.parallelism.tensor_parallel_degree as usize;
        layouts::model::check_float8_shards(&float8, &config.outline()?, degree)
            .map_err(anyhow::Error::msg)?;
    }
    // A restarted LoRA job may omit the keys of its frozen weights: take them from the stored job.
    let start = config.uses_lora().then(|| resolved.start());
    let job = start.as_ref().and_then(Start::resumed_job);
    rehearse_export(&job.map_or_else(|| config.clone(), |job| config.over(job, |_| true)))
}

/// Refuses a job that would wait for ever, because its batch has no work for some of its nodes.
fn check_min_nodes(config: &Config) -> Result<()> {
    let (ranks, nodes) = (mesh(config, u32::MAX)?.ranks(), config.elastic.min_nodes);
    if config.micro_batches().is_none() || ranks >= nodes {
        return Ok(());
    }
    bail!(
        "training.global_batch_size = {} has micro-batches for at most {ranks} ranks, but \
         elastic.min_nodes = {nodes}: raise the batch size, or lower that or the micro-batch size",
        config.training.global_batch_size
    )
}

/// For commands that start nothing: [`check`], and what `run` checks later about the data and the
/// initial weights. This machine's memory, GPUs and programs are not checked.
/// Returns the configuration with the keys that follow from the data. See [`preview`] for
/// `estimates`.
pub(super) fn dry_run(
    resolved: &Resolved,
    standalone: Option<u32>,
    estimates: bool,
) -> Result<(Config, Preview)> {
    check(resolved)?;
    let mut resolved = resolved.clone();
    let data = preview(&mut resolved, standalone, estimates)?;
    for what in data.unchecked.iter().chain(&initial::preview(&resolved)?) {
        common::console::err(&format!("elastic: note: not checked: {what}"));
    }
    Ok((resolved.config, data))
}

/// Returns the configured mesh on as many of `ranks` as the batch and the parallelism can use.
pub(super) fn mesh(config: &Config, ranks: u32) -> Result<Mesh> {
    let parallel = config.parallel();
    parallel.fit(config.sharding(), ranks, config.micro_batches()).with_context(|| {
        let (context, tensor) = (parallel.context, parallel.tensor);
        format!(
            "{ranks} ranks are fewer than the {} that one model replica needs (cp {context} × tp \
             {tensor}): use more devices or smaller degrees",
            parallel.team()
        )
    })
}

/// Refuses a `--standalone` group that is too small to train, unless it is to wait for more nodes.
pub(super) fn check_group(config: &Config, standalone: Option<u32>) -> Result<()> {
    let nodes = standalone.filter(|nodes| *nodes >= config.elastic.min_nodes);
    let ranks = nodes.map(|nodes| nodes.saturating_mul(config.elastic.nproc_per_node));
    ranks.map_or(Ok(()), |ranks| mesh(config, ranks).map(drop))
}
