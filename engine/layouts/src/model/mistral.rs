//! Mistral 7B (arXiv 2310.06825): Llama's architecture. The flavor `7B` is v0.3, which has no
//! sliding window.

use serde_json::{Value, json};

use super::{
    Family, Shape,
    hugging_face::{Format, Keys, Pretrained, nonzero},
    llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "mistral",
    flavors: &["7B", "debugmodel", "byte-1M"],
    shape,
    hugging_face: Format {
        model_type: "mistral",
        architecture: "MistralForCausalLM",
        layer_tensors: &[],
        defaults,
        read,
        write: |model| {
            let window = nonzero(model.features.sliding_window);
            llama3::write_config(model, json!({"sliding_window": window}))
        },
    },
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let sizes = match flavor {
        "7B" => [4096, 32, 32, 8, 14336, 32768], // dim, layers, heads, KV heads, FFN, vocab
        _ => llama3::small_sizes(flavor)?,
    };
    Some(llama3::sized(sizes, 1e6))
}

fn defaults() -> Value {
    llama3::config_defaults(json!({
        "intermediate_size": 14336,
        "num_key_value_heads": 8,
        "max_position_embeddings": 131_072,
        "sliding_window": 4096,
    }))
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    // With this key, transformers loads the model as Ministral.
    keys.only("layer_types", &[Value::Null])?;
    let mut model = llama3::read_config(keys)?;
    model.features.sliding_window = keys.count("sliding_window")?;
    Ok(model)
}
