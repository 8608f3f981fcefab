//! Gemma 2 (arXiv 2408.00118): GeGLU, a norm before and after each sublayer, alternating sliding
//! windows, and soft-capped attention and output logits.

use serde_json::{Value, json};

use super::{
    Block, Family, Features, Shape, Variant,
    hugging_face::{Format, Keys, Pretrained, Row, layer_types, merged, nonzero},
    llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "gemma2",
    flavors: &["2B", "9B", "27B", "debugmodel", "byte-1M"],
    block: Block::Llama { interleaved_rope: false, qk_norm: false },
    variant: Variant {
        post_norms: true,
        zero_centered_norms: true,
        gelu: true,
        scales_embedding: true,
        ..Variant::LLAMA
    },
    shape,
    features: |shape, _| Features {
        attention_multiplier: if shape.flavor == "27B" { 1.0 / 12.0 } else { 0.0 },
        attn_logit_softcapping: 50.0,
        final_logit_softcapping: 30.0,
        sliding_window: 4096,
        sliding_layers: SLIDING_LAYERS.into(),
        ..Features::default()
    },
    hugging_face: Format {
        model_type: "gemma2",
        architecture: "Gemma2ForCausalLM",
        layer_tensors: NORMS,
        defaults: || {
            let caps = json!({"attn_logit_softcapping": 50.0, "final_logit_softcapping": 30.0});
            merged(config_defaults(), caps)
        },
        read: |keys| {
            let mut model = read_config(keys, SLIDING_LAYERS.into())?;
            model.features.attn_logit_softcapping =
                keys.number_or("attn_logit_softcapping", 0.0)?;
            Ok(model)
        },
        write: |model| {
            let cap = nonzero(model.features.attn_logit_softcapping);
            merged(write_config(model), json!({"attn_logit_softcapping": cap}))
        },
    },
    ..llama3::FAMILY
};

const SLIDING_LAYERS: &str = "0::2";

/// In these models, `post_attention_layernorm` normalizes the attention's output.
pub(super) const NORMS: &[Row] = &[
    ("post_attention_layernorm.weight", &["post_attention_norm.weight"], false),
    ("pre_feedforward_layernorm.weight", &["ffn_norm.weight"], false),
    ("post_feedforward_layernorm.weight", &["post_ffn_norm.weight"], false),
];

fn shape(flavor: &str) -> Option<Shape> {
    let (sizes, head_dim) = match flavor {
        "2B" => ([2304, 26, 8, 4, 9216, 256_000], 256), // dim, layers, heads, KV heads, FFN, vocab
        "9B" => ([3584, 42, 16, 8, 14336, 256_000], 256),
        "27B" => ([4608, 46, 32, 16, 36864, 256_000], 128),
        _ => (llama3::small_sizes(flavor)?, 16),
    };
    Some(sized(sizes, head_dim, 1e4))
}

pub(super) fn sized(sizes: llama3::Sizes, head_dim: usize, rope_theta: f64) -> Shape {
    let shape = llama3::sized(sizes, rope_theta);
    Shape { head_dim: Some(head_dim), norm_eps: 1e-6, enable_weight_tying: true, ..shape }
}

pub(super) fn config_defaults() -> Value {
    llama3::config_defaults(json!({
        "vocab_size": 256_000,
        "hidden_size": 2304,
        "intermediate_size": 9216,
        "num_hidden_layers": 26,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "max_position_embeddings": 8192,
        "pad_token_id": 0,
        "tie_word_embeddings": true,
        "query_pre_attn_scalar": 256,
        "sliding_window": 4096,
    }))
}

/// Reads the keys that Gemma 2 and 3 share. `sliding` is the default for an absent `layer_types`.
pub(super) fn read_config(keys: &Keys, sliding: String) -> Result<Pretrained, String> {
    keys.only("hidden_activation", &[json!("gelu_pytorch_tanh"), json!("gelu_new")])?;
    keys.only("attention_bias", &[json!(false)])?;
    keys.only("use_bidirectional_attention", &[json!(false), Value::Null])?;
    // transformers ignores `hidden_act` here.
    let mut model = llama3::read_config(&keys.with("hidden_act", json!("silu")))?;
    model.read_sliding_layers(keys, sliding)?;
    model.set_attention_multiplier(keys.number("query_pre_attn_scalar")?.powf(-0.5));
    model.features.final_logit_softcapping = keys.number_or("final_logit_softcapping", 0.0)?;
    Ok(model)
}

pub(super) fn write_config(model: &Pretrained) -> Value {
    let own = json!({
        "hidden_act": "gelu_pytorch_tanh",
        "hidden_activation": "gelu_pytorch_tanh",
        "query_pre_attn_scalar": model.attention_multiplier().powi(-2).round() as u64,
        "final_logit_softcapping": nonzero(model.features.final_logit_softcapping),
        "sliding_window": model.features.sliding_window.max(1),
        "layer_types": layer_types(model),
    });
    llama3::write_config(model, own)
}
