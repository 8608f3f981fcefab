//! Chooses the `config.json` of a result: the source's, the job's, or one that the user gives.

use std::path::Path;

use anyhow::{Result, bail};
use common::console;
use hub::CONFIG_FILE;

use super::Description;

const GIVE_CONFIG: &str = "give a folder with the job's config.json as --hf-assets-path";

impl Description {
    /// The job's configuration, unless the one that was `found`, in the source or in a `given` folder,
    /// has the job's values.
    pub(super) fn config(
        &self,
        found: &serde_json::Value,
        given: Option<&Path>,
    ) -> Result<serde_json::Value> {
        let given = given.and_then(|it| hub::assets_folder(&it.to_string_lossy()).ok());
        let is_given = given.is_some_and(|it| it.join(CONFIG_FILE).exists());
        if let Some(name) = &self.lacking
            && !(is_given && self.layer_counts_differ(found))
        {
            bail!(
                "the script's model lacks {}, which its configuration has: {GIVE_CONFIG}",
                name.escape_debug()
            );
        }
        let changed = Vec::from_iter(self.changed_keys());
        let keys =
            Vec::from_iter(changed.iter().map(|key| key.escape_debug().to_string())).join(", ");
        let Some(own) = self.config.as_ref().filter(|own| own["model_type"] == found["model_type"])
        else {
            self.check_unrecorded(&keys, is_given)?;
            return Ok(found.clone());
        };
        let has_value = |&key: &&str| {
            own[key] == found[key] && own["text_config"][key] == found["text_config"][key]
        };
        if is_given && changed.iter().all(has_value) {
            return Ok(found.clone());
        }
        if is_given {
            console::err(&format!(
                "elastic: warning: the config.json of --hf-assets-path lacks the job's {keys}, so the \
                 result has the job's configuration instead"
            ));
        } else if !keys.is_empty() {
            console::err(&format!("elastic: note: the result has the job's {keys}"));
        }
        Ok(own.clone())
    }

    /// Whether a configuration has another number of layers than the one that the job began with.
    fn layer_counts_differ(&self, config: &serde_json::Value) -> bool {
        let text = config.get("text_config").unwrap_or(config);
        ["num_hidden_layers", "n_layer", "n_layers", "num_layers"]
            .iter()
            .any(|key| text[key].as_u64().is_some_and(|count| Some(count) != self.layers))
    }

    /// Refuses to go on without the job's configuration, unless that is known to be the source's.
    fn check_unrecorded(&self, keys: &str, is_given: bool) -> Result<()> {
        if is_given {
            if !keys.is_empty() {
                console::err(&format!(
                    "elastic: note: the result has the config.json of --hf-assets-path, which must \
                     have the job's {keys}"
                ));
            }
        } else if !keys.is_empty() {
            bail!(
                "the job had another {keys} than its source, and has not recorded the value: \
                 {GIVE_CONFIG}"
            );
        } else if self.config.is_some() {
            bail!("the job could not read its source's config.json: {GIVE_CONFIG}");
        }
        Ok(())
    }
}
