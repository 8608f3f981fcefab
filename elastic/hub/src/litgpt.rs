//! LitGPT's model folders, and its `model_config.yaml` in terms of a Hugging Face `config.json`.
//! The meanings and defaults are those of LitGPT 0.5.13.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result, bail};
use common::text::decode;
use layouts::model::hugging_face::{self as format, Pretrained};
use serde_json::{Value, json};
use yaml_rust2::Yaml;

use super::{assets, weights, yaml};

/// The file with the weights.
pub const WEIGHTS_FILE: &str = "lit_model.pth";
/// The file that describes the model.
pub const CONFIG_FILE: &str = "model_config.yaml";

/// The fields of LitGPT's `Config` that are not null. The entries of a list or dict have dotted
/// keys.
pub type Settings = BTreeMap<String, Value>;

/// Whether a local folder has LitGPT's weights, and no complete Hugging Face weights.
pub fn is_model(folder: &Path) -> bool {
    folder.join(WEIGHTS_FILE).exists() && !weights::are_complete(folder)
}

/// The `config.json` for the model in a folder. LitGPT copies that file from a tokenizer's folder,
/// so the one that is there may describe another model.
pub fn read(folder: &Path) -> Result<Value> {
    let file = folder.join(CONFIG_FILE);
    let bytes = assets::read_file(&file)?;
    let convert = || {
        let mut settings = Settings::new();
        flatten("", &yaml::load(&decode(&bytes)?)?, &mut settings);
        to_hugging_face(settings)
    };
    convert().with_context(|| file.display().to_string())
}

/// Replaces the `config.json` in `files` with the result of [`read`], keeping its BOS and EOS IDs.
/// For an unsupported model it is only removed, so that the tokenizer stays usable.
pub(super) fn replace_config(folder: &Path, files: &mut assets::Assets) {
    let copied = files.remove(super::CONFIG_FILE).and_then(|bytes| super::parse(&bytes).ok());
    let Ok(mut config) = read(folder) else { return };
    for key in ["bos_token_id", "eos_token_id"] {
        config[key] = copied.as_ref().map_or(Value::Null, |copied| copied[key].clone());
    }
    files.insert(super::CONFIG_FILE.into(), super::pretty(&config));
}

fn flatten(key: &str, yaml: &Yaml, settings: &mut Settings) {
    let mut child = |name: &str, value: &Yaml| {
        flatten(format!("{key}.{name:.64}").trim_start_matches('.'), value, settings);
    };
    let value = match yaml {
        Yaml::Hash(map) => {
            return map.iter().for_each(|(name, value)| child(name.as_str().unwrap_or("?"), value));
        }
        Yaml::Array(items) => {
            return items.iter().enumerate().for_each(|(n, item)| child(&n.to_string(), item));
        }
        Yaml::Boolean(value) => json!(value),
        Yaml::Integer(value) => json!(value),
        Yaml::Real(_) => json!(yaml.as_f64()),
        Yaml::String(text) => json!(text),
        _ => return,
    };
    settings.insert(key.into(), value);
}

/// The unread settings. Reading one removes it, so that [`Self::finish`] can refuse the rest.
struct Fields(Settings);

impl Fields {
    fn take(&mut self, key: &str, default: Value) -> Value {
        self.0.remove(key).unwrap_or(default)
    }

    fn size(&mut self, key: &str, default: u64) -> Result<u64> {
        let value = self.take(key, json!(default));
        let size = value.as_u64().filter(|size| (1..=1 << 31).contains(size));
        size.with_context(|| format!("{key} = {value}: must be an integer from 1 to 2147483648"))
    }

    /// The index of a setting's value among the `supported` ones.
    fn one_of(&mut self, key: &str, default: Value, supported: &[Value]) -> Result<usize> {
        let value = self.take(key, default);
        let is_same = |it: &Value| *it == value || it.is_number() && it.as_f64() == value.as_f64();
        let supported_text = || Vec::from_iter(supported.iter().map(Value::to_string)).join(" or ");
        let found = supported.iter().position(is_same);
        found.with_context(|| format!("{key} = {value}: only {} is supported", supported_text()))
    }

    fn flag(&mut self, key: &str) -> Result<bool> {
        Ok(self.one_of(key, json!(false), &[json!(false), json!(true)])? == 1)
    }

    fn rope_scaling(&mut self) -> Value {
        let Some(factor) = self.0.remove("rope_adjustments.factor") else {
            let factor = self.take("rope_condense_ratio", json!(1));
            return json!({"rope_type": "linear", "factor": factor});
        };
        let mut take = |key: &str| self.0.remove(&format!("rope_adjustments.{key}"));
        let Some(low) = take("low_freq_factor") else {
            return json!({"rope_type": "linear", "factor": factor});
        };
        json!({
            "rope_type": "llama3",
            "factor": factor,
            "low_freq_factor": low,
            "high_freq_factor": take("high_freq_factor"),
            "original_max_position_embeddings": take("original_max_seq_len"),
        })
    }

    /// Fails if an unread setting is unknown or differs from its default.
    fn finish(mut self) -> Result<()> {
        let off = "post_attention_norm post_mlp_norm shared_attention_norm rope_interleave \
                   scale_embeddings lm_head_bias attn_bias norm_qk";
        let defaults = off.split_whitespace().map(|key| (key, json!(false))).chain([
            ("norm_1", json!(true)),
            ("norm_2", json!(true)),
            ("norm_qk_type", json!("default")),
            ("rope_condense_ratio", json!(1)),
            ("routed_scaling_factor", json!(1.0)),
            ("n_expert", json!(0)),
            ("n_expert_per_token", json!(0)),
        ]);
        for (key, default) in defaults {
            self.one_of(key, default.clone(), &[default])?;
        }
        // The last two have no effect on these models.
        let is_ignored = |key: &str| {
            key.starts_with("hf_config.") || ["gelu_approximate", "norm_topk_prob"].contains(&key)
        };
        match self.0.iter().find(|(key, _)| !is_ignored(key)) {
            Some((key, value)) => bail!("{} = {value} is not supported", key.escape_debug()),
            None => Ok(()),
        }
    }
}

/// The `config.json` of the same model. A setting that changes the computation is either honored
/// or refused by name.
pub fn to_hugging_face(settings: Settings) -> Result<Value> {
    let mut lit = Fields(settings);
    lit.one_of("norm_class_name", json!("LayerNorm"), &[json!("RMSNorm")])?;
    let mlps = [json!("LLaMAMLP"), json!("LLaMAMoE")];
    let has_experts = lit.one_of("mlp_class_name", json!("GptNeoxMLP"), &mlps)? == 1;
    lit.one_of("rotary_percentage", json!(0.25), &[json!(1.0)])?;
    lit.one_of("parallel_residual", json!(true), &[json!(false)])?;
    lit.one_of("bias", json!(true), &[json!(false)])?;
    if lit.take("name", Value::Null).as_str().is_some_and(|name| name.contains("Gemma")) {
        bail!("a name with Gemma in it selects Gemma's norms, which are not supported");
    }
    let (dim, heads) = (lit.size("n_embd", 4096)?, lit.size("n_head", 32)?);
    let padded =
        lit.size("vocab_size", 50254)?.next_multiple_of(lit.size("padding_multiple", 512)?);
    let mut config = json!({
        "model_type": "llama",
        "hidden_size": dim,
        "num_attention_heads": heads,
        "num_key_value_heads": lit.size("n_query_groups", heads)?,
        "head_dim": lit.size("head_size", dim / heads)?,
        "num_hidden_layers": lit.size("n_layer", 16)?,
        "intermediate_size": lit.size("intermediate_size", 0)?,
        "vocab_size": lit.size("padded_vocab_size", padded)?,
        "max_position_embeddings": lit.size("block_size", 4096)?,
        "rms_norm_eps": lit.take("norm_eps", json!(1e-5)),
        "rope_theta": lit.take("rope_base", json!(10_000)),
        "rope_scaling": lit.rope_scaling(),
        "tie_word_embeddings": false,
    });
    if lit.flag("norm_qk")? {
        config["model_type"] = json!(if has_experts { "qwen3_moe" } else { "qwen3" });
    } else if has_experts {
        bail!("mlp_class_name = \"LLaMAMoE\" is only supported with norm_qk, as in Qwen3");
    } else if lit.flag("attn_bias")? {
        config["model_type"] = json!("qwen2");
    } else if let Some(window) = lit.0.remove("sliding_window_size") {
        (config["model_type"], config["sliding_window"]) = (json!("mistral"), window);
        lit.0.retain(|key, value| !(key.starts_with("sliding_window_indices.") && *value == 1));
    }
    if has_experts {
        let dense = config["intermediate_size"].clone();
        config["moe_intermediate_size"] = lit.take("moe_intermediate_size", dense);
        config["num_experts"] = json!(lit.size("n_expert", 0)?);
        config["num_experts_per_tok"] = json!(lit.size("n_expert_per_token", 0)?);
        // LitGPT takes the softmax over the chosen experts.
        config["norm_topk_prob"] = json!(true);
    }
    lit.finish()?;
    let model = format::read(&config).map_err(anyhow::Error::msg)?;
    let family = format::family(&config).map_err(anyhow::Error::msg)?;
    Ok(family.hugging_face.describe(&model, config))
}

/// The settings that come closest to a model with a context of this length.
pub fn settings(model: &Pretrained, context: usize) -> Settings {
    let config = super::parse(&super::new_config(model, context, "float32", None));
    let config = config.unwrap_or_default();
    let kind = config["model_type"].as_str().unwrap_or_default();
    // LitGPT's own export chooses the tensor names by the model's name.
    let name = match kind {
        "qwen2" => "Qwen2.5",
        "qwen3" | "qwen3_moe" => "Qwen3",
        _ => "Llama",
    };
    let has_experts = kind == "qwen3_moe";
    let mut settings = vec![
        ("name", json!(name)),
        ("block_size", json!(context)),
        ("norm_class_name", json!("RMSNorm")),
        ("mlp_class_name", json!(if has_experts { "LLaMAMoE" } else { "LLaMAMLP" })),
        ("rotary_percentage", json!(1.0)),
        ("parallel_residual", json!(false)),
        ("bias", json!(false)),
        ("attn_bias", json!(kind == "qwen2")),
        ("norm_qk", json!(name == "Qwen3")),
    ];
    let renamed = [
        ("n_embd", "/hidden_size"),
        ("n_layer", "/num_hidden_layers"),
        ("n_head", "/num_attention_heads"),
        ("n_query_groups", "/num_key_value_heads"),
        ("head_size", "/head_dim"),
        ("intermediate_size", "/intermediate_size"),
        ("vocab_size", "/vocab_size"),
        ("padded_vocab_size", "/vocab_size"),
        ("norm_eps", "/rms_norm_eps"),
        ("rope_base", "/rope_theta"),
        ("rope_adjustments.factor", "/rope_scaling/factor"),
        ("rope_adjustments.low_freq_factor", "/rope_scaling/low_freq_factor"),
        ("rope_adjustments.high_freq_factor", "/rope_scaling/high_freq_factor"),
        ("rope_adjustments.original_max_seq_len", "/rope_scaling/original_max_position_embeddings"),
        ("sliding_window_size", "/sliding_window"),
        ("moe_intermediate_size", "/moe_intermediate_size"),
        ("n_expert", "/num_experts"),
        ("n_expert_per_token", "/num_experts_per_tok"),
    ];
    settings
        .extend(renamed.map(|(key, at)| (key, config.pointer(at).cloned().unwrap_or_default())));
    let set = settings.into_iter().filter(|(_, value)| !value.is_null());
    set.map(|(key, value)| (key.to_owned(), value)).collect()
}

/// The text of a `model_config.yaml`.
pub fn to_yaml(settings: &Settings) -> String {
    let (mut text, mut current_dict) = (String::new(), "");
    for (key, value) in settings {
        // PyYAML takes 1e-5 for a string.
        let value = value.as_f64().map_or_else(|| value.to_string(), |number| number.to_string());
        text += &match key.split_once('.') {
            None => format!("{key}: {value}\n"),
            Some((dict, key)) if std::mem::replace(&mut current_dict, dict) == dict => {
                format!("  {key}: {value}\n")
            }
            Some((dict, key)) => format!("{dict}:\n  {key}: {value}\n"),
        };
    }
    text
}
