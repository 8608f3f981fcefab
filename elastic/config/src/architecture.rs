//! Derives a built-in model's experts and attention variants from its flavor and `[model]` keys.

use anyhow::{Context, Result, bail};
use hub::weights;
use layouts::model::{Extensions, Family, Features, Scores, hugging_face::Pretrained};
use serde_json::json;

use super::{
    Config, Key, Resolved,
    value::{Value, choices},
};

choices!(Scores { Scores::Softmax = "softmax", Scores::Sigmoid = "sigmoid" });

impl Config {
    /// The flavor of a built-in model, with the keys that override it.
    pub fn description(&self) -> Result<Pretrained> {
        let shape = self.shape()?;
        let mut keys = Features::of(&shape, self.training.seq_len as usize).keys();
        let written = self.explicit_features();
        keys.extend(written.iter().map(|(key, value)| (key.clone(), json!(value))));
        let features: Features = serde_json::from_value(keys.into())?;
        let is_unset = |switch: &&str| written.iter().all(|(key, _)| key != switch);
        for (key, value) in &written {
            if let Some(switch) = features.disabled_by(key).filter(is_unset) {
                bail!("model.{key} = {value} has no effect without model.{switch}: set that too");
            }
        }
        Ok(Pretrained::new(shape, features))
    }

    /// The experts and attention variants of a built-in model.
    pub(super) fn architecture(&self) -> Result<Extensions> {
        let Pretrained { shape, features, .. } = self.description()?;
        let mut extensions = features.extensions(&shape, self.training.seq_len as usize)?;
        if let Some(moe) = &mut extensions.moe {
            // This is true if the experts are spread over more ranks than the tensor-parallel ones.
            moe.expert_parallel = self.expert_batches() > 1;
            moe.tensor_parallel = self.parallelism.tensor_parallel_degree as usize;
        }
        Ok(extensions)
    }

    fn explicit_features(&self) -> Vec<(String, Value)> {
        let written = |(name, _): (String, _)| {
            let value = (Key::find(&format!("model.{name}"))?.get)(self);
            (value != Value::Unset).then_some((name, value))
        };
        Features::default().keys().into_iter().filter_map(written).collect()
    }

    pub(super) fn check_architecture(&self) -> Result<()> {
        if self.is_foreign() {
            let Some((key, _)) = self.explicit_features().into_iter().next() else { return Ok(()) };
            bail!("model.{key} is for built-in models, and {} is not one", self.model.name.0);
        }
        if let Some(step) = self.model.load_balance_coeff
            && step > 0.0
            && self.uses_lora()
        {
            bail!(
                "model.load_balance_coeff = {step}: LoRA freezes the expert bias, so leave it unset"
            );
        }
        if self.checkpoint.last_save_in_hf {
            crate::model_json::check_exportable(&self.description()?)
                .context("checkpoint.last_save_in_hf")?;
        }
        Ok(())
    }
}

impl Resolved {
    /// Applies the flavor's attention mask, and warns of an export that will be inexact.
    pub(super) fn complete_architecture(&mut self) -> Result<()> {
        let config = &self.config;
        // An invalid model is reported later.
        let Ok(shape) = config.shape() else { return Ok(()) };
        let Ok(family) = Family::named(&shape.name) else { return Ok(()) };
        // By default, a new job has no bias that its export would lose.
        let is_balanced = config.model.load_balance_coeff.is_some_and(|step| step > 0.0);
        let exports = config.checkpoint.last_save_in_hf || config.checkpoint.last_save_in_litgpt;
        if is_balanced && exports && !config.uses_lora() {
            self.notes.extend(weights::lost_bias_warning(family));
        }
        if family.block_causal.contains(&shape.flavor.as_str()) {
            let mask = Value::Text("block_causal".into());
            self.derive("model.attn_mask_type", &mask, "model.flavor")?;
        }
        Ok(())
    }
}
