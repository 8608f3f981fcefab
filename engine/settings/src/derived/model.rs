//! The model: a built-in one, from its flavor and the `[model]` settings, or a *foreign* one, which
//! only the user's worker program knows.

use anyhow::{Context as _, Result, anyhow, bail};
use layouts::model::{
    self, Extensions, Family, Features, Footprint, NAMES, Outline, PRETRAINED, RopeScaling, Shape,
    hugging_face::Pretrained,
};
use serde_json::json;

use crate::{Config, Key, value::Value};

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
    pub fn architecture(&self) -> Result<Extensions> {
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

    pub(crate) fn check_architecture(&self) -> Result<()> {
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
        Ok(())
    }

    /// The parameters of a built-in model, without adapters.
    pub fn outline(&self) -> Result<Outline> {
        let shape = self.shape()?;
        Ok(self.architecture()?.apply(&shape, shape.outline()?)?)
    }

    /// The model's shape, where it is known here.
    ///
    /// # Errors
    /// One line that names what is unknown or does not go together.
    pub fn shape(&self) -> Result<Shape> {
        let name = &self.model.name.0;
        if let Some(script) = &self.job.script {
            bail!("this needs a built-in model, but {script} defines its own");
        }
        if name == "flux" {
            bail!(
                "model.name = \"flux\": diffusion models are not built in: train one with \
                 its own Python script, by `elastic run train.py`"
            );
        }
        if self.is_foreign() {
            bail!(
                "model.name = {name:?}: the built-in models are {}; for a custom model, set \
                 elastic.worker_bin to the program that implements it, or call elastic.fit in a \
                 Python script, like the train.py of `elastic init`",
                Family::names().join(", ")
            );
        }
        self.sized(model::find(name, &self.model.flavor.0).map_err(|error| match error {
            model::Error::Flavor { .. } => anyhow!(
                "{error}; for any other, take one of these, and set model.dim, n_layers, n_heads, \
                 n_kv_heads and hidden_dim, as examples/pretrain-1b-spot.toml does for 1B"
            ),
            error => error.into(),
        })?)
    }

    /// A flavor's shape, apart from what is said beside it.
    ///
    /// # Errors
    /// One line that names a key without a meaning for the model.
    pub fn sized(&self, mut shape: Shape) -> Result<Shape> {
        let keys = &self.model;
        let refuse = |key: &str, why: &str| Err(anyhow!("model.{key}: {} {why}", keys.name.0));
        if shape.rope_theta.is_none() {
            let rotary = "does not use RoPE; leave it unset";
            if keys.rope_theta.is_some() {
                return refuse("rope_theta", rotary);
            }
            if keys.rope_scaling_factor.is_some() {
                return refuse("rope_scaling_factor", rotary);
            }
        }
        if shape.max_seq_len.is_none() && keys.max_seq_len.is_some() {
            return refuse(
                "max_seq_len",
                "has no learned position embedding; set training.seq_len instead",
            );
        }
        let set =
            |size: &mut usize, key: Option<u32>| *size = key.map_or(*size, |key| key as usize);
        set(&mut shape.dim, keys.dim);
        set(&mut shape.n_layers, keys.n_layers);
        set(&mut shape.n_heads, keys.n_heads);
        set(&mut shape.n_kv_heads, keys.n_kv_heads);
        set(&mut shape.vocab_size, keys.vocab_size);
        let size = |key: Option<u32>| key.map(|key| key as usize);
        shape.head_dim = size(keys.head_dim).or(shape.head_dim);
        shape.hidden_dim = size(keys.hidden_dim).or(shape.hidden_dim);
        shape.max_seq_len = size(keys.max_seq_len).or(shape.max_seq_len);
        shape.norm_eps = keys.norm_eps.unwrap_or(shape.norm_eps);
        shape.rope_theta = keys.rope_theta.or(shape.rope_theta);
        shape.enable_weight_tying = keys.enable_weight_tying.unwrap_or(shape.enable_weight_tying);
        if let Some(factor) = keys.rope_scaling_factor {
            let scaling = shape.rope_scaling.unwrap_or(model::LLAMA_3_1);
            shape.rope_scaling = (factor > 1.0).then_some(RopeScaling { factor, ..scaling });
        }
        let (low, high) = (keys.rope_low_freq_factor, keys.rope_high_freq_factor);
        let original = size(keys.rope_original_seq_len);
        if let Some(scaling) = &mut shape.rope_scaling {
            scaling.low_freq_factor = low.unwrap_or(scaling.low_freq_factor);
            scaling.high_freq_factor = high.unwrap_or(scaling.high_freq_factor);
            scaling.original_context = original.unwrap_or(scaling.original_context);
        } else if keys.rope_scaling_factor.is_none()
            && (low.or(high).is_some() || original.is_some())
        {
            return refuse("rope_scaling_factor", "needs it for the other RoPE scaling settings");
        }
        Ok(shape)
    }

    /// What a mesh has to know of the model.
    pub fn footprint(&self) -> Result<Footprint> {
        if let Some(text) = self.model.footprint.as_ref().filter(|_| self.is_foreign()) {
            return serde_json::from_str(text).context("model.footprint");
        }
        Ok(Footprint::of(&self.outline()?))
    }

    /// Whether only a worker program knows the model.
    pub fn is_foreign(&self) -> bool {
        let name = self.model.name.0.as_str();
        Family::named(name).is_err() || self.model.footprint.is_some() && !NAMES.contains(&name)
    }

    /// The worker program, if it may define the model.
    pub fn custom_worker(&self) -> Option<&String> {
        let is_ours = NAMES.contains(&self.model.name.0.as_str())
            || self.model.flavor.0 == PRETRAINED && !self.is_foreign();
        self.elastic.worker_bin.as_ref().filter(|_| !is_ours)
    }
}
