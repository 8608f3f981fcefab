//! The language model of Gemma 3 (arXiv 2503.19786): Gemma 2 with a norm on each query and key head
//! in place of the soft caps. Five of six layers have a sliding window and a RoPE base of their own.

use serde_json::{Value, json};

use super::{
    Block, Family, Features, LLAMA_3_1, RopeScaling, Shape, gemma2,
    hugging_face::{Format, Keys, Pretrained, merged},
    layers, llama3, qwen3,
};

pub(super) const FAMILY: Family = Family {
    name: "gemma3",
    flavors: &["270M", "1B", "4B", "12B", "27B", "debugmodel", "byte-1M"],
    block: Block::Llama { interleaved_rope: false, qk_norm: true },
    shape,
    outline: |shape| Ok(qwen3::outline(shape)),
    features: |shape, _| Features {
        attention_multiplier: if shape.flavor == "27B" { 168_f64.powf(-0.5) } else { 0.0 },
        sliding_window: if ["270M", "1B"].contains(&&*shape.flavor) { 512 } else { 1024 },
        sliding_layers: layers::all_but_every(shape.n_layers, FULL_ATTENTION_PERIOD),
        sliding_rope_theta: LOCAL_THETA,
        ..Features::default()
    },
    hugging_face: Format {
        model_type: "gemma3_text",
        architecture: "Gemma3ForCausalLM",
        layer_tensors: gemma2::NORMS,
        defaults,
        read,
        write,
    },
    ..gemma2::FAMILY
};

const FULL_ATTENTION_PERIOD: usize = 6;
const LOCAL_THETA: f64 = 1e4;

fn shape(flavor: &str) -> Option<Shape> {
    let (sizes, head_dim, is_scaled) = match flavor {
        "270M" => ([640, 18, 4, 1, 2048, 262_144], 256, false), // [dim layers heads kv ffn vocab]
        "1B" => ([1152, 26, 4, 1, 6912, 262_144], 256, false),
        "4B" => ([2560, 34, 8, 4, 10240, 262_208], 256, true),
        "12B" => ([3840, 48, 16, 8, 15360, 262_208], 256, true),
        "27B" => ([5376, 62, 32, 16, 21504, 262_208], 128, true),
        _ => (llama3::small_sizes(flavor)?, 16, false),
    };
    // An `original_context` of 0 means linear scaling.
    let rope_scaling = is_scaled.then_some(RopeScaling { original_context: 0, ..LLAMA_3_1 });
    Some(Shape { rope_scaling, ..gemma2::sized(sizes, head_dim, 1e6) })
}

fn defaults() -> Value {
    let own = json!({
        "vocab_size": 262_208,
        "max_position_embeddings": 131_072,
        "rope_theta": 1e6,
        "rope_local_base_freq": LOCAL_THETA,
        "sliding_window_pattern": FULL_ATTENTION_PERIOD,
    });
    merged(gemma2::config_defaults(), own)
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("attn_logit_softcapping", &[Value::Null])?;
    let (full, theta) = keys.rope_by_layer_type(keys.number("rope_local_base_freq")?)?;
    let (count, pattern) = (keys.size("num_hidden_layers")?, keys.size("sliding_window_pattern")?);
    let mut model = gemma2::read_config(&full, layers::all_but_every(count, pattern))?;
    model.features.sliding_rope_theta = theta;
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    merged(gemma2::write_config(model), json!({"rope_local_base_freq": model.sliding_rope_theta()}))
}
