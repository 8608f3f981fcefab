//! Compares a Hugging Face `config.json` with the `[model]` keys of a job.

use anyhow::{Result, bail, ensure};
use common::error::describe;
use hub::{flavor, litgpt, new_config, parse, pretty};
use layouts::model::{Family, Features, Shape, hugging_face as format, hugging_face::Pretrained};
use serde_json::{Value, json};
use settings::value::Value as Setting;

/// Refuses experts or attention that the family's `config.json` cannot express.
pub fn check_exportable(model: &Pretrained) -> Result<()> {
    let lost = match format::read(&parse(&new_config(model, 1, "float32", None))?) {
        Ok(read) => {
            differences(model, &Pretrained::new(model.shape.clone(), read.features)).join(", ")
        }
        Err(why) => why,
    };
    if lost.is_empty() {
        return Ok(());
    }
    bail!(
        "transformers has no {} model with {lost}; `elastic ckpt to-safetensors` exports such \
         weights under torchtitan's names",
        model.shape.name
    )
}

/// The `model_config.yaml` of a model with a context of this length, if LitGPT can express it.
pub fn litgpt_config(model: &Pretrained, context: usize) -> Result<String> {
    let settings = litgpt::settings(model, context);
    let read = litgpt::to_hugging_face(settings.clone())
        .map_err(describe)
        .and_then(|it| format::read(&it));
    let name = model.shape.name.as_str();
    let lost = match read {
        _ if !["llama2", "llama3", "mistral", "qwen2", "qwen3", "qwen3_moe"].contains(&name) => {
            bail!(
                "{name} models cannot be exported for LitGPT: export for Hugging Face, with `elastic ckpt to-hf` or --checkpoint.last_save_in_hf"
            )
        }
        Ok(mut read) => {
            // LitGPT stores a tied matrix twice.
            read.shape.enable_weight_tying = model.shape.enable_weight_tying;
            differences(model, &read).join(", ")
        }
        Err(why) => why,
    };
    ensure!(lost.is_empty(), "this {name} model cannot be exported for LitGPT: {lost}");
    Ok(litgpt::to_yaml(&settings))
}

/// The `source` file, changed only as far as the trained model differs from it. None if it
/// cannot describe that model. With `is_exact`, a longer context than `context` is not kept.
pub fn updated_config(
    source: &[u8],
    model: &Pretrained,
    (context, is_exact): (usize, bool),
    dtype: &str,
) -> Option<Vec<u8>> {
    let (mut config, format) = (
        format::imported(&parse(source).ok()?),
        &Family::named(&model.shape.name).ok()?.hugging_face,
    );
    if config["model_type"] != format.model_type {
        return None;
    }
    set_dtype(&mut config, dtype);
    let is_short = config["max_position_embeddings"].as_u64().is_some_and(|it| it < context as u64);
    // A model that only lends its tokenizer says nothing about the context.
    let is_other = config["hidden_size"].as_u64().is_some_and(|dim| dim != model.shape.dim as u64);
    if is_short || (is_exact || is_other) && model.shape.max_seq_len.is_none() {
        config["max_position_embeddings"] = json!(context);
    }
    let fits = |config: &Value| {
        format::read(config).is_ok_and(|read| differences(&read, model).is_empty())
    };
    if !fits(&config) {
        let superseded = ["rope_parameters", "layer_types", "original_max_position_embeddings"];
        config.as_object_mut()?.retain(|key, _| !superseded.contains(&key.as_str()));
        config = format.describe(model, config);
    }
    fits(&config).then(|| pretty(&config))
}

/// States the dtype of the stored weights.
pub fn set_dtype(config: &mut Value, dtype: &str) {
    config["torch_dtype"] = json!(dtype);
    if let Some(newer) = config.get_mut("dtype") {
        *newer = json!(dtype);
    }
}

/// What the section `model` has to say for a model with this `config.json`; empty when
/// `shape` is its shape.
///
/// # Errors
/// One line on an architecture that is none of ours.
pub fn differing(config: &Value, shape: &Shape) -> std::result::Result<Vec<String>, String> {
    Ok(conflicts(&format::read(config)?, &flavor(shape, 0)))
}

/// The settings that a job of the shape `ours` needs to load a model of the shape `theirs`.
pub fn conflicts(theirs: &Pretrained, ours: &Pretrained) -> Vec<String> {
    if !same_type(&theirs.shape.name, &ours.shape.name) {
        return vec![format!("name = {:?}", theirs.shape.name)];
    }
    let keys = differences(theirs, ours);
    // A job may untie the weights: its output projection begins as a copy of the embedding.
    if keys == ["enable_weight_tying = true"] { Vec::new() } else { keys }
}

/// Whether two model names have the same `model_type`.
pub fn same_type(one: &str, other: &str) -> bool {
    let kind = |name| Family::named(name).map(|family| family.hugging_face.model_type);
    kind(one) == kind(other)
}

/// The `[model]` settings of `theirs` that `ours` does not have.
pub fn differences(theirs: &Pretrained, ours: &Pretrained) -> Vec<String> {
    let ours = model_keys(ours);
    let is_all_sparse = ours.contains(&("moe_layers".into(), Setting::Text("0:".into())));
    let differs = |(key, theirs): &(String, Setting)| {
        let is_for_training = ["load_balance_coeff", "aux_loss_coeff"].contains(&key.as_str());
        if is_for_training || key == "hidden_dim" && is_all_sparse {
            return false;
        }
        match (ours.iter().find(|(own, _)| own == key).map(|(_, value)| value), theirs) {
            // Some programs keep single precision.
            (Some(Setting::Real(own)), Setting::Real(theirs)) => *own as f32 != *theirs as f32,
            (own, theirs) => own != Some(theirs),
        }
    };
    let keys = model_keys(theirs).into_iter().filter(differs);
    keys.map(|(key, value)| format!("{key} = {value}")).collect()
}

/// [`model_keys`] without the features that have their defaults.
pub(crate) fn essential_keys(model: &Pretrained) -> Vec<(String, Setting)> {
    let (mut keys, defaults) = (model_keys(model), Features::default().keys());
    keys.retain(|(key, value)| defaults.get(key) != Some(&json!(value)));
    keys
}

/// The `[model]` settings that turn any flavor of its family into this model.
pub fn model_keys(Pretrained { shape, features, .. }: &Pretrained) -> Vec<(String, Setting)> {
    let (size, real) = (|size: usize| Setting::Integer(size as i64), Setting::Real);
    let mut keys = vec![
        ("dim", size(shape.dim)),
        ("n_layers", size(shape.n_layers)),
        ("n_heads", size(shape.n_heads)),
        ("n_kv_heads", size(shape.n_kv_heads)),
        ("head_dim", size(shape.head_dim())),
        ("hidden_dim", size(shape.hidden_dim())),
        ("vocab_size", size(shape.vocab_size)),
        ("norm_eps", real(shape.norm_eps)),
        ("enable_weight_tying", Setting::Bool(shape.enable_weight_tying)),
    ];
    keys.extend(shape.max_seq_len.map(|positions| ("max_seq_len", size(positions))));
    if let Some(theta) = shape.rope_theta {
        let factor = shape.rope_scaling.map_or(1.0, |scaling| scaling.factor);
        keys.extend([("rope_theta", real(theta)), ("rope_scaling_factor", real(factor))]);
    }
    if let Some(scaling) = shape.rope_scaling {
        keys.extend([
            ("rope_low_freq_factor", real(scaling.low_freq_factor)),
            ("rope_high_freq_factor", real(scaling.high_freq_factor)),
            ("rope_original_seq_len", size(scaling.original_context)),
        ]);
    }
    let features = features.effective_keys(shape.n_layers).into_iter();
    let features = features
        .filter_map(|(key, value)| Some((key, serde_json::from_value::<Setting>(value).ok()?)));
    keys.into_iter().map(|(key, value)| (key.to_owned(), value)).chain(features).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_the_shape_again() {
        for name in Family::names() {
            for flavor in layouts::model::flavors(name) {
                let shape = layouts::model::find(name, flavor).expect("a flavor");
                let text = hub::config(&shape, 2048, "float32", None);
                let config: Value = serde_json::from_slice(&text).expect("JSON");
                let is_softmax = name == "deepseek_v3" && !["671B", "byte-1M"].contains(flavor);
                let lost =
                    Vec::from_iter(is_softmax.then(|| "score_func = \"sigmoid\"".to_owned()));
                assert_eq!(differing(&config, &shape), Ok(lost), "{name} {flavor}");
            }
        }
    }

    #[test]
    fn litgpt_reads_the_same_model_or_the_export_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(litgpt::WEIGHTS_FILE), "").unwrap();
        let mut exported = Vec::new();
        for name in Family::names() {
            for size in layouts::model::flavors(name) {
                let mut model = flavor(&layouts::model::find(name, size).unwrap(), 2048);
                let Ok(text) = litgpt_config(&model, 2048) else { continue };
                std::fs::write(folder.path().join(litgpt::CONFIG_FILE), text).unwrap();
                model.shape.enable_weight_tying = false;
                assert_eq!(differences(&model, &hub::read(folder.path()).unwrap()), [""; 0]);
                exported.push(name);
            }
        }
        exported.sort_unstable();
        exported.dedup();
        assert_eq!(exported, ["llama2", "llama3", "mistral", "qwen2", "qwen3", "qwen3_moe"]);
        let config = crate::load(None, &["--model.sliding_window=16".into()]).unwrap();
        let error = describe(litgpt_config(&config.description().unwrap(), 2048).unwrap_err());
        assert!(error.contains("sliding_window = 16"), "{error}");
    }

    #[test]
    fn another_model_says_what_to_write() {
        let shape = layouts::model::find("llama3", "debugmodel").expect("a flavor");
        let config = json!({
            "model_type": "llama", "hidden_size": 576, "num_hidden_layers": 6,
            "num_attention_heads": 16, "rope_scaling": null, "rms_norm_eps": 1e-5,
            "head_dim": 16, "intermediate_size": 768, "vocab_size": 2048,
        });
        let keys = differing(&config, &shape);
        assert_eq!(
            keys,
            Ok(vec![
                "dim = 576".into(),
                "rope_theta = 10000.0".into(),
                "rope_scaling_factor = 1.0".into()
            ])
        );
        let other = differing(&json!({"model_type": "bert"}), &shape);
        let expected = "model_type = \"bert\": the supported types are deepseek_v3, gemma2, \
                        gemma3, gemma3_text, gpt2, gpt_oss, granite, llama, llama4, llama4_text, \
                        mistral, mixtral, olmo3, phi3, qwen2, qwen3, qwen3_moe, smollm3";
        assert_eq!(other, Err(expected.into()));
        let other = differing(&json!({"model_type": "gpt2"}), &shape);
        assert_eq!(other, Ok(vec!["name = \"gpt2\"".into()]));
    }

    #[test]
    fn an_export_changes_only_what_the_job_changed() {
        let source = json!({
            "model_type": "mistral", "eos_token_id": [2, 3], "max_position_embeddings": 4096,
            "rope_parameters": {"rope_theta": 1e4}, "torch_dtype": "bfloat16", "hidden_size": 4096,
        });
        let mut model = format::read(&source).unwrap();
        let export = |model: &Pretrained, context| {
            parse(&updated_config(&pretty(&source), model, (context, false), "bfloat16").unwrap())
                .unwrap()
        };
        assert_eq!(export(&model, 64), source);
        model.shape.rope_theta = Some(1e6);
        let config = export(&model, 8192);
        assert_eq!(format::read(&config), Ok(model));
        assert!(config["max_position_embeddings"] == 8192 && config["eos_token_id"][1] == 3);
        let mut small = format::read(&source).unwrap();
        small.shape.dim = 64;
        assert_eq!(export(&small, 32)["max_position_embeddings"], 32);
    }
}
