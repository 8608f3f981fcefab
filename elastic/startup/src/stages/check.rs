//! The rules between settings, with those that need the formats of other tools or the data's path.
//! A stored configuration has passed these, so only a restart that changes it runs them again.

use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use common::error::describe;
use datasets::mixture;
use job_types::optimizer::ParamGroup;
use settings::{Config, ConfigError};

use crate::model::{self, config_json};

/// Fails with every rule that `config` breaks.
pub fn rules(config: &Config) -> Result<(), ConfigError> {
    let rules = [param_groups, mixtures, hugging_face_export, lora, litgpt_export];
    let broken = rules.into_iter().filter_map(|rule| rule(config).err()).map(describe);
    ConfigError::of_conflicts(config.conflicts().into_iter().chain(broken).collect())
}

fn param_groups(config: &Config) -> Result<()> {
    let groups = config.optimizer.groups().unwrap_or_default();
    // The worker of a custom model checks the patterns.
    if !groups.is_empty()
        && !config.is_foreign()
        && let Ok(model) = model::trained_outline(config)
    {
        let parameters = model.parameters();
        let own = parameters.iter().filter(|param| param.tied.is_none());
        let names: Vec<_> = own.map(|param| param.name.as_str()).collect();
        ParamGroup::assign(&groups, &names)
            .map_err(|error| anyhow!("optimizer.param_groups: {error}"))?;
    }
    Ok(())
}

fn mixtures(config: &Config) -> Result<()> {
    let path = Path::new(&config.training.dataset_path);
    for (step, weights) in config.mixture_schedule().unwrap_or_default() {
        let given = weights.len();
        let Ok(datasets) = mixture::parse(path).map(|entries| entries.len()) else { break };
        ensure!(
            given == datasets,
            "training.mixture_schedule has {given} weights after step {step}, but \
             training.dataset_path has {datasets} with a weight above 0: give one for each. To \
             leave a dataset out at first, give it the weight 0 in an entry for step 0"
        );
    }
    Ok(())
}

fn hugging_face_export(config: &Config) -> Result<()> {
    if !config.checkpoint.last_save_in_hf || config.outline().is_err() {
        return Ok(());
    }
    config_json::check_exportable(&config.description()?).context("checkpoint.last_save_in_hf")
}

fn lora(config: &Config) -> Result<()> {
    if config.is_script() || !config.uses_lora() || config.uses_float8() {
        return Ok(());
    }
    model::check_lora(config)
}

fn litgpt_export(config: &Config) -> Result<()> {
    if !config.checkpoint.last_save_in_litgpt || config.checkpoint.last_save_in_hf {
        return Ok(());
    }
    let context = config.training.seq_len as usize;
    let file = config.description().and_then(|model| config_json::litgpt_config(&model, context));
    file.map(drop).context("checkpoint.last_save_in_litgpt")
}
