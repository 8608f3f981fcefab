//! LitGPT's model names and its `model_config`, as our `[model]` keys.

use anyhow::Result;
use common::error::describe;
use hub::litgpt::{Settings, to_hugging_face};
use layouts::model::{PRETRAINED, hugging_face as format};
use serde_json::{Value, json};

use super::{Import, plain};
use crate::model::config_json::essential_keys;

const TABLE: &str = include_str!("litgpt_models.txt");
const HUB: &str = include_str!("litgpt_hub.txt");
/// The settings in the first columns of the table.
const COLUMNS: &str = "n_embd n_layer n_head n_query_groups head_size intermediate_size \
                       padded_vocab_size block_size rope_base norm_eps";

/// LitGPT's name, and our name and flavor, where the model is built in.
const FLAVORS: [(&str, &str, &str); 7] = [
    ("tiny-llama-1.1b", "llama2", "TinyLlama-1.1B"),
    ("Llama-2-7b-hf", "llama2", "7B"),
    ("Llama-2-13b-hf", "llama2", "13B"),
    ("Llama-2-70b-hf", "llama2", "70B"),
    ("Llama-3.1-8B", "llama3", "8B"),
    ("Llama-3.1-70B", "llama3", "70B"),
    ("Mistral-7B-v0.3", "mistral", "7B"),
];

/// Each row of a table: the settings in [`TABLE`] or the owner in [`HUB`], and the models' names.
fn rows(table: &'static str) -> impl Iterator<Item = (&'static str, &'static str)> {
    table.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(": "))
}

/// The names of LitGPT's models that can be trained here without the hub's `config.json`.
pub fn litgpt_names() -> impl Iterator<Item = &'static str> {
    rows(TABLE).flat_map(|(_, names)| names.split(' '))
}

/// One of LitGPT's models on the hub.
pub(super) struct OnHub {
    /// As LitGPT spells it.
    name: &'static str,
    pub(super) repository: String,
    /// A built-in family reads its `config.json`, although [`TABLE`] cannot express it.
    pub(super) has_family: bool,
}

/// Finds a name of LitGPT or of the hub, in any case and with or without `-hf`.
pub(super) fn on_hub(given: &str) -> Option<OnHub> {
    let bare = |name: &str| name.to_lowercase().trim_end_matches("-hf").to_owned();
    let wanted = bare(given.rsplit('/').next().unwrap_or_default());
    rows(HUB).flat_map(|(owner, names)| names.split(' ').map(move |name| (owner, name))).find_map(
        |(owner, entry)| {
            let (name, theirs) = entry.split_once('=').unwrap_or((entry, entry));
            let repository = format!("{}/{theirs}", owner.trim_start_matches('+'));
            (bare(name) == wanted || bare(theirs) == wanted).then(|| OnHub {
                name,
                repository,
                has_family: owner.starts_with('+'),
            })
        },
    )
}

fn settings_of(name: &str) -> Option<Settings> {
    let (row, _) = rows(TABLE).find(|(_, names)| names.split(' ').any(|known| known == name))?;
    let mut settings = Settings::from([
        ("norm_class_name".into(), json!("RMSNorm")),
        ("mlp_class_name".into(), json!("LLaMAMLP")),
        ("rotary_percentage".into(), json!(1.0)),
        ("parallel_residual".into(), json!(false)),
        ("bias".into(), json!(false)),
    ]);
    let mut columns = COLUMNS.split_whitespace();
    for word in row.split(' ') {
        let (key, value) = word.split_once('=').or_else(|| Some((columns.next()?, word)))?;
        settings.insert(key.into(), serde_json::from_str(value).ok()?);
    }
    Some(settings)
}

/// Converts `model_name`, `model_config` and the folder of the initial weights. If the engine
/// cannot train the model, returns the reason.
pub(super) fn convert(import: &mut Import) -> Result<Option<String>> {
    let name: Option<String> = import.take("model_name")?;
    let name = import.take("model_config.name")?.or(name).unwrap_or_else(|| "unnamed".into());
    let (short, known) = (name.rsplit('/').next().unwrap_or_default(), on_hub(&name));
    // Only a bare name is respelled. `OWNER/NAME` may be a different model on the hub.
    let respelled = known.as_ref().filter(|_| !name.contains('/') && settings_of(short).is_none());
    let short = respelled.map_or(short, |known| known.name);
    let mut custom = Settings::new();
    import.theirs.retain(|key, value| {
        let field = key.strip_prefix("model_config.");
        custom.extend(field.map(|field| (field.to_owned(), json!(value))));
        field.is_none()
    });
    let is_custom = !custom.is_empty();
    let config = if is_custom { Some(custom) } else { settings_of(short) }.map(to_hugging_face);
    if let Some(Ok(config)) = &config {
        import.set("training.seq_len", &config["max_position_embeddings"])?;
    }
    let initial = import.take::<String>("initial_checkpoint_dir")?;
    if let Some(folder) = import.take("checkpoint_dir")?.or(initial) {
        import.set("model.pretrained", hub_name(&folder))?;
        let why =
            "model_config: the architecture is that of the checkpoint; model.* settings change it";
        import.skipped.extend(is_custom.then(|| why.into()));
        return Ok(None);
    }
    if let Some(Ok(config)) = &config {
        import.set("model.context_length", &config["max_position_embeddings"])?;
    }
    let flavor = FLAVORS.iter().find(|(litgpt_name, ..)| *litgpt_name == short && !is_custom);
    match (flavor, config) {
        (Some((_, name, flavor)), _) => {
            import.set("model.name", name)?;
            import.set("model.flavor", flavor)?;
        }
        (None, Some(Ok(config))) => set_model_keys(import, &config)?,
        // These two arms take only the architecture from the hub, without its weights.
        (None, None) if name.contains('/') => {
            import.set("model.pretrained", &name)?;
            import.set("checkpoint.initial_load_in_hf", false)?;
        }
        (None, None) if known.as_ref().is_some_and(|known| known.has_family) => {
            import.set("model.pretrained", known.map(|it| it.repository).unwrap_or_default())?;
            import.set("checkpoint.initial_load_in_hf", false)?;
            import.set("checkpoint.last_save_in_hf", true)?;
        }
        (None, config) => {
            import.set("model.name", &name)?;
            return Ok(Some(match config.and_then(Result::err) {
                Some(error) => format!("model_config: {}", describe(error)),
                None => format!("the model {name:?} is not built in"),
            }));
        }
    }
    Ok(None)
}

/// `litgpt download` puts a hub model into `checkpoints/OWNER/MODEL`.
pub(super) fn hub_name(folder: &str) -> &str {
    folder.strip_prefix("checkpoints/").unwrap_or(folder).trim_end_matches('/')
}

fn set_model_keys(import: &mut Import, config: &Value) -> Result<()> {
    let model = format::read(config).map_err(anyhow::Error::msg)?;
    import.set("model.name", &model.shape.name)?;
    import.set("model.flavor", PRETRAINED)?;
    if config["num_experts"].is_number() {
        // LitGPT does not balance its experts.
        import.set("model.load_balance_coeff", 0)?;
    }
    let keys = essential_keys(&model);
    keys.iter().try_for_each(|(key, value)| import.set(&format!("model.{key}"), plain(value)))
}
