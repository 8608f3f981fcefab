//! The settings of a job that a Python script defines.

use crate::{
    Config,
    schema::ComputePrecision,
    value::{Field, Value},
};

/// The value of `job.script` that names the package's script.
pub const SCRIPT: &str = "elastic:finetune";

impl Config {
    /// Whether `validation.patience` is set, which the package's script has among its arguments.
    #[must_use]
    pub fn has_patience(&self) -> bool {
        self.validation.patience.is_some() || self.trainer_argument("patience").is_some()
    }

    /// Whether the data is of a kind that only TRL trains on, whatever the model.
    #[must_use]
    pub fn needs_trl(&self) -> bool {
        self.dpo.enable || self.sft.images
    }

    /// The compute dtype, which the package's script has among its arguments.
    #[must_use]
    pub fn precision(&self) -> ComputePrecision {
        let argument = self.trainer_argument("precision").map(Value::Text);
        let argument = argument.as_ref().and_then(ComputePrecision::from_value);
        argument.unwrap_or(self.training.mixed_precision_param)
    }

    /// Whether a Python script defines the model and the data.
    pub fn is_script(&self) -> bool {
        self.job.script.is_some()
    }

    /// Whether the package's script trains this fine-tune.
    #[must_use]
    pub fn is_trainer_script(&self) -> bool {
        self.job.script.as_deref() == Some(SCRIPT)
    }

    /// The value that this job gives one of that script's arguments.
    #[must_use]
    pub fn trainer_argument(&self, name: &str) -> Option<String> {
        if !self.is_trainer_script() {
            return None;
        }
        let words = shlex::split(&self.job.script_args)?;
        words.iter().find_map(|word| Some(word.strip_prefix(&format!("--{name}="))?.into()))
    }
}
