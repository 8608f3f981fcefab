//! Reads the descriptions of earlier releases, and describes checkpoints that have none.

use std::collections::BTreeMap;

use dcp::Checkpoint;
use hub::saved::is_model_key;
use serde_json::json;
use settings::Config;

use super::{Adapter, Description};

const HEAD: &str = "lm_head.weight";

impl Description {
    /// The changed keys of the configuration. 0.5.0 also listed nested configurations in vain.
    pub(super) fn changed_keys(&self) -> impl Iterator<Item = &str> {
        self.changed.iter().map(String::as_str).filter(|key| !key.ends_with("_config"))
    }

    /// Describes a checkpoint of 0.4.0's `elastic finetune`, which has no description.
    pub(super) fn of_arguments(job: &Config, checkpoint: &Checkpoint) -> Self {
        let [source, revision] = ["model", "revision"].map(|name| job.trainer_argument(name));
        let number = |name| job.trainer_argument(name)?.parse::<serde_json::Number>().ok();
        let names = || checkpoint.tensors().map(|it| it.fqn).filter(|it| is_model_key(it));
        let factors = names().filter(|name| name.contains(".lora_"));
        let tensors = BTreeMap::from_iter(
            factors.map(|name| (name.replace(".default.", "."), Some(name.to_owned()))),
        );
        let modules = tensors.keys().filter_map(|name| {
            name.strip_prefix("base_model.model.")?.strip_suffix(".lora_A.weight")
        });
        let config = json!({
            "peft_type": "LORA",
            "base_model_name_or_path": source,
            "revision": revision,
            "r": number("lora_r"),
            "lora_alpha": number("lora_alpha"),
            "target_modules": Vec::from_iter(modules),
            "inference_mode": true,
        });
        let is_trained =
            |name: &str| checkpoint.tensor(&format!("optimizer.state.{name}.exp_avg")).is_some();
        Self {
            source,
            revision,
            frozen: names().filter(|name| !is_trained(name)).map(String::from).collect(),
            adapter: (!tensors.is_empty()).then(|| Adapter {
                config: format!("{config:#}"),
                tensors,
                unsaved: Vec::new(),
            }),
            tied: Vec::from_iter((!is_trained(HEAD)).then(|| HEAD.into())),
            ..Self::default()
        }
    }
}
