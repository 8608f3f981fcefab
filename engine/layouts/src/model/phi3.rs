//! Phi-3, Phi-3.5 and Phi-4 (arXiv 2404.14219, 2412.08905): Llama's architecture, optionally with
//! LongRoPE on a part of each head. transformers stores the projections fused.

use serde_json::{Value, json};

use super::{
    Block, Family, Features, Shape,
    hugging_face::{Format, Keys, Pretrained, nonzero},
    llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "phi3",
    flavors: &["3.8B", "14B", "debugmodel", "byte-1M"],
    block: Block::Llama { interleaved_rope: false, qk_norm: false },
    shape,
    features: |shape, _| Features {
        sliding_window: if shape.flavor == "3.8B" { 2047 } else { 0 },
        ..Features::default()
    },
    hugging_face: Format {
        model_type: "phi3",
        architecture: "Phi3ForCausalLM",
        layer_tensors: &[
            (
                "self_attn.qkv_proj.weight",
                &["attention.wq.weight", "attention.wk.weight", "attention.wv.weight"],
                false,
            ),
            (
                "mlp.gate_up_proj.weight",
                &["feed_forward.w1.weight", "feed_forward.w3.weight"],
                false,
            ),
        ],
        defaults: || {
            llama3::config_defaults(json!({
                "vocab_size": 32064,
                "hidden_size": 3072,
                "intermediate_size": 8192,
                "max_position_embeddings": 4096,
                ORIGINAL: 4096,
                "rms_norm_eps": 1e-5,
                "pad_token_id": 32000,
            }))
        },
        read,
        write,
    },
    ..llama3::FAMILY
};

const ORIGINAL: &str = "original_max_position_embeddings";

/// Phi-3-mini-4k and Phi-4.
fn shape(flavor: &str) -> Option<Shape> {
    Some(match flavor {
        "3.8B" => llama3::sized([3072, 32, 32, 32, 8192, 32064], 1e4),
        "14B" => llama3::sized([5120, 40, 40, 10, 17920, 100_352], 25e4),
        _ => llama3::sized(llama3::small_sizes(flavor)?, 1e4),
    })
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    let (section, rope) = keys.rope_section()?;
    let plain = json!({"rope_theta": rope.get("rope_theta"), "partial_rotary_factor": 1.0});
    let mut model = llama3::read_config(&keys.with("rope_scaling", plain))?;
    model.dropout = keys.dropout(&["attention_dropout", "resid_pdrop", "embd_pdrop"]);
    let features = &mut model.features;
    features.sliding_window = keys.count("sliding_window")?;
    features.partial_rotary_factor = rope.number_or("partial_rotary_factor", 1.0)?;
    let mut read_long_rope = || {
        let original = keys.size(ORIGINAL)?;
        let growth = keys.number("max_position_embeddings")? / original as f64;
        let growth = rope.number_or("factor", growth)?.max(1.0);
        let magnitude = (1.0 + growth.ln() / (original as f64).ln()).sqrt();
        features.longrope_original_seq_len = original;
        features.longrope_short_factor = rope.numbers("short_factor")?;
        features.longrope_long_factor = rope.numbers("long_factor")?;
        features.longrope_attention_factor = rope.number_or("attention_factor", magnitude)?;
        Ok(())
    };
    match rope.get("rope_type").as_str() {
        Some("default") => Ok(()),
        // Early Phi-3 files call LongRoPE `su` or `yarn`.
        Some("longrope" | "su" | "yarn") => read_long_rope(),
        _ => Err(rope.refuse("rope_type", "only default and longrope are supported")),
    }
    .map_err(|why: String| format!("{section}.{why}"))?;
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    let features = &model.features;
    let mut own = json!({
        "sliding_window": nonzero(features.sliding_window),
        "partial_rotary_factor": features.partial_rotary_factor,
    });
    if let Ok(Some([short, long])) = features.longrope_factors() {
        own[ORIGINAL] = json!(features.longrope_original_seq_len);
        own["rope_scaling"] = json!({
            "rope_type": "longrope",
            "short_factor": short,
            "long_factor": long,
            "attention_factor": features.longrope_attention_factor,
        });
    }
    llama3::write_config(model, own)
}
