//! The dense models of Granite 3 (arXiv 2408.13359): a Llama with multipliers on the embedding, the
//! attention logits, the residual branches and the output logits. The flavors are those of 3.3.

use serde_json::{Value, json};

use super::{
    Family, Features, Shape,
    hugging_face::{Format, Keys, Pretrained},
    llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "granite",
    flavors: &["2B", "8B", "debugmodel", "byte-1M"],
    shape,
    features: |shape, _| Features {
        attention_multiplier: 1.0 / shape.head_dim() as f64,
        embedding_multiplier: 12.0,
        residual_multiplier: 0.22,
        logits_scaling: if shape.flavor == "8B" { 16.0 } else { 8.0 },
        ..Features::default()
    },
    hugging_face: Format {
        model_type: "granite",
        architecture: "GraniteForCausalLM",
        layer_tensors: &[],
        defaults: || {
            llama3::config_defaults(json!({
                "attention_multiplier": 1.0,
                "embedding_multiplier": 1.0,
                "residual_multiplier": 1.0,
                "logits_scaling": 1.0,
            }))
        },
        read,
        write,
    },
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let sizes = match flavor {
        "2B" => [2048, 40, 32, 8, 8192, 49159], // dim, layers, heads, KV heads, FFN, vocab
        "8B" => [4096, 40, 32, 8, 12800, 49159],
        _ => llama3::small_sizes(flavor)?,
    };
    Some(Shape { enable_weight_tying: true, ..llama3::sized(sizes, 1e7) })
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("attention_bias", &[json!(false)])?;
    keys.only("mlp_bias", &[json!(false)])?;
    let mut model = llama3::read_config(keys)?;
    model.set_attention_multiplier(keys.number("attention_multiplier")?);
    model.features.embedding_multiplier = keys.number("embedding_multiplier")?;
    model.features.residual_multiplier = keys.number("residual_multiplier")?;
    model.features.logits_scaling = keys.number("logits_scaling")?;
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    let own = json!({
        "attention_multiplier": model.attention_multiplier(),
        "embedding_multiplier": model.features.embedding_multiplier,
        "residual_multiplier": model.features.residual_multiplier,
        "logits_scaling": model.features.logits_scaling,
    });
    llama3::write_config(model, own)
}
