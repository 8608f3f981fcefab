//! The weights that are not trained in full precision: frozen, quantized or in float8.

use anyhow::{Result, bail};
use layouts::model::{BaseFormat, Float8, Float8Recipe, Outline};

use crate::{Config, value::Field};

/// torchtitan's name of the converter, and its earlier one.
const FLOAT8: [&str; 2] = ["quantize.linear.float8", "float8"];

impl Config {
    /// Whether the job trains adapters.
    #[must_use]
    pub fn uses_lora(&self) -> bool {
        self.lora.r > 0
    }

    /// Whether linear layers compute in float8.
    #[must_use]
    pub fn uses_float8(&self) -> bool {
        self.model.converters.0.iter().any(|name| FLOAT8.contains(&name.as_str()))
    }

    /// How they do.
    #[must_use]
    pub fn float8_settings(&self) -> Float8 {
        let (keys, mut float8) = (&self.quantize, Float8::default());
        float8.recipe = keys.recipe_name.unwrap_or_default();
        float8.filter_fqns.clone_from(&keys.filter_fqns.0);
        (float8.all_gather, float8.emulate) = (keys.enable_fsdp_float8_all_gather, keys.emulate);
        float8
    }

    pub(crate) fn check_precision(&self) -> Result<()> {
        if let Some(name) =
            self.model.converters.0.iter().find(|name| !FLOAT8.contains(&name.as_str()))
        {
            bail!("model.converters has {name:?}: only {:?} is supported", FLOAT8[0]);
        }
        match (self.uses_lora(), self.uses_float8()) {
            (true, true) => bail!(
                "model.converters: float8 needs trained weights, and lora.r freezes \
                     them: use quantize.base instead"
            ),
            (true, false) => Ok(()),
            _ if self.quantize.base != BaseFormat::Plain => bail!(
                "quantize.base = {} needs LoRA, because quantized weights cannot be trained: set lora.r",
                self.quantize.base.to_value()
            ),
            (false, true) => self.check_float8(),
            (false, false) => Ok(()),
        }
    }

    fn check_float8(&self) -> Result<()> {
        let (float8, training) = (self.float8_settings(), &self.training);
        let tokens = u64::from(training.seq_len / self.parallelism.context_parallel_degree)
            * u64::from(training.local_batch_size);
        if float8.all_gather && float8.recipe != Float8Recipe::Tensorwise {
            bail!(
                "quantize.linear.float8.enable_fsdp_float8_all_gather needs tensorwise scaling, but \
                 recipe_name is {}",
                float8.recipe.to_value()
            );
        }
        if !float8.emulate && !tokens.is_multiple_of(16) {
            bail!(
                "float8 matmuls need a multiple of 16 tokens, but a micro-batch has {tokens} on \
                 each rank: change training.seq_len"
            );
        }
        // Skip the first unit, which is the embedding.
        let converts =
            |whole: Outline| whole.units().skip(1).flatten().any(|param| float8.converts(&param));
        if self.outline().is_ok_and(|whole| !converts(whole)) {
            bail!(
                "model.converters: no linear layer would use float8: each one matches \
                 quantize.linear.float8.filter_fqns, or has a size that 16 does not divide"
            );
        }
        Ok(())
    }
}
