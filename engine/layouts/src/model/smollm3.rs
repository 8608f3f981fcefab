//! SmolLM3: a Llama in which every fourth layer has no RoPE.

use serde_json::{Value, json};

use super::{
    Family, Features, Shape,
    hugging_face::{Format, Keys, Pretrained, layer_types, nonzero},
    layers, llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "smollm3",
    flavors: &["3B", "debugmodel", "byte-1M"],
    shape,
    features: |_, _| Features { nope_layers: "3::4".into(), ..Features::default() },
    hugging_face: Format {
        model_type: "smollm3",
        architecture: "SmolLM3ForCausalLM",
        layer_tensors: &[],
        defaults: || {
            llama3::config_defaults(json!({
                "vocab_size": 128_256,
                "hidden_size": 2048,
                "num_hidden_layers": 36,
                "num_attention_heads": 16,
                "num_key_value_heads": 4,
                "max_position_embeddings": 32768,
                "rope_theta": 2e6,
                "pad_token_id": 128_004,
                "tie_word_embeddings": true,
                "no_rope_layer_interval": 4,
            }))
        },
        read,
        write,
    },
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let sizes = match flavor {
        "3B" => [2048, 36, 16, 4, 11008, 128_256], // dim, layers, heads, KV heads, FFN, vocab
        _ => llama3::small_sizes(flavor)?,
    };
    Some(Shape { norm_eps: 1e-6, enable_weight_tying: true, ..llama3::sized(sizes, 5e6) })
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("attention_bias", &[json!(false)])?;
    keys.only("mlp_bias", &[json!(false)])?;
    let mut model = llama3::read_config(keys)?;
    let rotates = keys.rotating_layers(model.shape.n_layers)?;
    let nope_layers = layers::text(rotates.len(), |layer| !rotates[layer]);
    let slides = keys.flag("use_sliding_window")? && keys.count("sliding_window")? > 0;
    model.read_sliding_layers(keys, if slides { nope_layers.clone() } else { String::new() })?;
    model.features.nope_layers = nope_layers;
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    let Pretrained { shape, features, .. } = model;
    let nope = layers::parse(&features.nope_layers, shape.n_layers).unwrap_or_default();
    let rotates = Vec::from_iter((0..shape.n_layers).map(|layer| u8::from(!nope.contains(&layer))));
    let own = json!({
        "no_rope_layers": rotates,
        "use_sliding_window": features.sliding_window > 0,
        "sliding_window": nonzero(features.sliding_window),
        "layer_types": layer_types(model),
    });
    llama3::write_config(model, own)
}
