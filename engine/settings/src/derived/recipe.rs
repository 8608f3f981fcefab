//! Parses and checks the settings for parameter groups, Muon, z-losses, loss spikes and data schedules.

use anyhow::{Context, Result, anyhow, bail, ensure};
use job_types::{optimizer::ParamGroup, tokens::are_weights};

use crate::{
    Config,
    schema::{Algorithm, KEYS, Optimizer},
};

impl Optimizer {
    /// Parses `optimizer.param_groups`.
    pub fn groups(&self) -> Result<Vec<ParamGroup>> {
        let groups = self.param_groups.0.iter().map(|text| text.parse());
        groups.collect::<Result<_, _>>().map_err(|error| anyhow!("optimizer.param_groups: {error}"))
    }
}

impl Config {
    /// Parses `training.mixture_schedule` into steps, each with the datasets' weights after it.
    pub fn mixture_schedule(&self) -> Result<Vec<(u64, Vec<f64>)>> {
        let parse = |text: &str| {
            let (step, weights) = text.split_once(':')?;
            let weights = weights.split_whitespace().map(|weight| weight.parse().ok());
            let weights = weights.collect::<Option<Vec<f64>>>()?;
            Some((step.trim().parse().ok()?, weights)).filter(|of| are_weights(&of.1))
        };
        let stage = |text: &String| {
            parse(text).with_context(|| {
                format!(
                    "training.mixture_schedule: {text:?} is not a step and weights with a sum \
                     above 0, as in \"5000: 0.2 0.8\""
                )
            })
        };
        self.training.mixture_schedule.0.iter().map(stage).collect()
    }

    /// Whether a diverged run would return to a checkpoint by itself.
    #[must_use]
    pub fn may_roll_back(&self) -> bool {
        self.training.skip_batches.0.len() < self.training.max_rollbacks as usize
    }

    /// Checks the recipe, as far as that needs neither the model nor the data.
    pub(crate) fn check_recipe(&self) -> Result<()> {
        let default = Self::default();
        let groups = self.optimizer.groups()?;
        if self.optimizer.name != Algorithm::Muon {
            let mut keys = KEYS.iter().filter(|key| key.name.starts_with("muon_"));
            let set = keys.find(|key| (key.get)(self) != (key.get)(&default));
            let in_group = groups.iter().any(|group| !group.muon);
            let in_group = in_group.then(|| "muon=false in optimizer.param_groups".into());
            if let Some(what) = set.map(|key| key.full_name()).or(in_group) {
                bail!("{what} needs optimizer.name = \"Muon\"");
            }
        }
        let training = &self.training;
        if training.spike_sigma.is_none() && training.spike_window != default.training.spike_window
        {
            bail!("training.spike_window needs training.spike_sigma");
        }
        let is_dense = || self.is_foreign() || self.architecture().is_ok_and(|of| of.moe.is_none());
        if training.router_z_loss_coeff > 0.0 && is_dense() {
            bail!("training.router_z_loss_coeff needs a model with experts");
        }
        self.check_batch_sizes()?;
        check_order("training.mixture_schedule", &self.mixture_schedule()?)
    }

    fn check_batch_sizes(&self) -> Result<()> {
        const KEY: &str = "training.batch_size_schedule";
        let training = &self.training;
        let micro = u64::from(self.micro_batch_size());
        let stages = &training.batch_size_schedule.0;
        if stages.is_empty() {
            return Ok(());
        }
        check_order(KEY, stages)?;
        let Ok(most) = u64::try_from(training.global_batch_size) else {
            bail!("{KEY} needs training.global_batch_size, as the largest size");
        };
        if training.epochs.is_some() {
            bail!("{KEY} cannot be used with training.epochs: set training.steps");
        }
        for (step, size) in stages {
            ensure!(
                (1..=most).contains(size) && size.is_multiple_of(micro),
                "{KEY}: the size {size} after step {step} must be a multiple of the micro-batch \
                 size {micro}, from there up to training.global_batch_size = {most}"
            );
        }
        Ok(())
    }
}

fn check_order<T>(key: &str, stages: &[(u64, T)]) -> Result<()> {
    for ((before, _), (step, _)) in stages.iter().zip(stages.iter().skip(1)) {
        ensure!(
            before < step,
            "{key}: step {step} follows step {before}, but the steps must increase"
        );
    }
    Ok(())
}
