//! Parses and checks the keys for parameter groups, Muon, z-losses, loss spikes and data schedules.

use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use datasets::mixture;
use job_types::optimizer::{MuonOptions, ParamGroup};

use super::{
    Config,
    schema::{AdjustLr, Algorithm, KEYS},
};

impl Config {
    /// `optimizer.param_groups`.
    pub fn param_groups(&self) -> Result<Vec<ParamGroup>> {
        let groups = self.optimizer.param_groups.0.iter().map(|text| text.parse());
        groups.collect::<Result<_, _>>().map_err(|error| anyhow!("optimizer.param_groups: {error}"))
    }

    /// The keys `optimizer.muon_*`.
    #[must_use]
    pub fn muon(&self) -> MuonOptions {
        let (keys, mut muon) = (&self.optimizer, MuonOptions::default());
        muon.match_rms_adamw = keys.muon_adjust_lr_fn == AdjustLr::MatchRmsAdamW;
        (muon.momentum, muon.nesterov) = (keys.muon_momentum, keys.muon_nesterov);
        (muon.lr, muon.ns_steps) = (keys.muon_lr, keys.muon_ns_steps);
        muon
    }

    /// Parses `training.mixture_schedule` into steps, each with the datasets' weights after it.
    pub fn mixture_schedule(&self) -> Result<Vec<(u64, Vec<f64>)>> {
        let parse = |text: &str| {
            let (step, weights) = text.split_once(':')?;
            let weights = weights.split_whitespace().map(|weight| weight.parse().ok());
            let weights = weights.collect::<Option<Vec<f64>>>()?;
            Some((step.trim().parse().ok()?, weights)).filter(|of| mixture::are_weights(&of.1))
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

    /// Says if the warmup leaves no room for the decay. Call it once the epochs have become steps.
    pub fn schedule_note(&self) -> Option<String> {
        let (keys, ends) = (&self.lr_scheduler, [self.last_step().0, self.schedule_steps()]);
        let [steps, total] = ends.map(|end| end.saturating_sub(keys.start_step));
        let (warmup, ratio) = (keys.warmup_steps, keys.decay_ratio.unwrap_or(0.0));
        let effect = match total.saturating_sub(warmup) {
            _ if self.is_script() || steps == 0 => return None,
            _ if warmup >= steps => {
                let usual = steps / 10;
                let steps = common::print::counted(steps as usize, "step");
                format!(
                    "covers all {steps}: the rate never decays; a tenth of the steps is usual, so try \
                     {usual}"
                )
            }
            left if ratio >= 1.0 || (total as f64 * ratio).floor() <= left as f64 => return None,
            left => format!("shortens the decay of decay_ratio = {ratio} to {left} steps"),
        };
        Some(format!("lr_scheduler.warmup_steps = {warmup} {effect}"))
    }

    /// Checks the keys of this module against each other.
    pub(super) fn check_recipe(&self) -> Result<()> {
        let default = Self::default();
        let groups = self.param_groups()?;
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
        if training.router_z_loss_coeff > 0.0 && self.extensions().is_ok_and(|of| of.moe.is_none())
        {
            bail!("training.router_z_loss_coeff needs a model with experts");
        }
        // The worker of a custom model checks the patterns.
        if !groups.is_empty()
            && !self.is_foreign()
            && let Ok(model) = self.trained_outline()
        {
            let parameters = model.parameters();
            let own = parameters.iter().filter(|param| param.tied.is_none());
            let names: Vec<_> = own.map(|param| param.name.as_str()).collect();
            ParamGroup::assign(&groups, &names)
                .map_err(|error| anyhow!("optimizer.param_groups: {error}"))?;
        }
        self.check_batch_sizes()?;
        self.check_mixtures()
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

    fn check_mixtures(&self) -> Result<()> {
        const KEY: &str = "training.mixture_schedule";
        let stages = self.mixture_schedule()?;
        check_order(KEY, &stages)?;
        let path = Path::new(&self.training.dataset_path);
        for (step, weights) in stages {
            let given = weights.len();
            let Ok(datasets) = mixture::parse(path).map(|entries| entries.len()) else { break };
            ensure!(
                given == datasets,
                "{KEY} has {given} weights after step {step}, but training.dataset_path has \
                 {datasets} with a weight above 0: give one for each. To leave a dataset out at \
                 first, give it the weight 0 in an entry for step 0"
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

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    fn load(keys: &str) -> Result<Config, crate::ConfigError> {
        let keys: Vec<_> = keys.split(';').map(|key| format!("--{key}")).collect();
        Config::load(None, &keys)
    }

    #[test]
    fn a_recipe_that_cannot_take_effect_is_refused_by_name() {
        let ramp = "training.global_batch_size=32;training.batch_size_schedule";
        let mix = "training.dataset_path=1:a,1:b;training.mixture_schedule";
        for (keys, why) in [
            ("optimizer.param_groups=embed* lr_scale=2", "matches no trained parameter"),
            ("optimizer.param_groups=* decay=0", "is not a pattern followed by"),
            ("optimizer.param_groups=* muon=false", "needs optimizer.name = \"Muon\""),
            ("optimizer.muon_lr=0.02", "optimizer.muon_lr needs optimizer.name"),
            ("training.spike_window=64", "needs training.spike_sigma"),
            ("training.router_z_loss_coeff=0.1", "needs a model with experts"),
            ("training.batch_size_schedule=0:8", "needs training.global_batch_size"),
            ("training.batch_size_schedule=8", "STEP:SIZE pairs"),
            (&format!("{ramp}=0:12"), "the size 12 after step 0"),
            (&format!("{ramp}=0:8,5:40"), "the size 40 after step 5"),
            (&format!("{ramp}=5:8,5:16"), "step 5 follows step 5"),
            (&format!("{ramp}=0:8;training.epochs=1"), "cannot be used with training.epochs"),
            (&format!("{mix}=5: 1 2 3"), "has 3 weights after step 5"),
            (&format!("{mix}=5: 0 0"), "with a sum above 0"),
        ] {
            let error = load(keys).unwrap_err().to_string();
            assert!(error.contains(why), "{keys}: {error}");
        }
        let config = load(&format!("{mix}=0: 1 0, 9: 1 3;{ramp}=0:8,4:32")).unwrap();
        assert_eq!(config.mixture_schedule().unwrap(), [(0, vec![1.0, 0.0]), (9, vec![1.0, 3.0])]);
        assert_eq!(config.muon(), MuonOptions::default());
    }

    #[test]
    fn a_warmup_that_displaces_the_decay_is_noted() {
        for (keys, effect) in [
            ("training.steps=200", Some("covers all 200 steps: the rate never decays")),
            ("training.steps=9;lr_scheduler.total_steps=999", Some("covers all 9 steps")),
            ("training.steps=250;lr_scheduler.decay_ratio=0.8", Some("= 0.8 to 50 steps")),
            ("training.steps=250;lr_scheduler.decay_ratio=0.2", None),
            ("training.steps=201", None),
            ("training.steps=9;checkpoint.create_seed_checkpoint", None),
        ] {
            let note = load(keys).unwrap().schedule_note();
            assert_eq!(note.is_some(), effect.is_some(), "{keys}: {note:?}");
            assert!(note.unwrap_or_default().contains(effect.unwrap_or_default()), "{keys}");
        }
    }

    #[test]
    fn the_example_recipes_exempt_only_the_embedding_from_weight_decay() {
        for name in ["olmo3", "smollm3"] {
            let file = format!("{}/../../examples/{name}.toml", env!("CARGO_MANIFEST_DIR"));
            let groups = Config::load(Some(Path::new(&file)), &[]).unwrap().param_groups();
            assert_eq!(groups.unwrap(), ["tok_embeddings.weight weight_decay=0".parse().unwrap()]);
        }
    }
}
