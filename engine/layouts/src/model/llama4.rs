//! The language model of Llama 4: one shared expert beside the routed ones, chunked attention, and
//! layers without RoPE. The flavors are torchtitan's.

use serde_json::{Value, json};

use super::{
    Family, Features, LLAMA_3_1, RopeScaling, Scores, Shape,
    features::LOAD_BALANCE_COEFF,
    hugging_face::{Format, Keys, Pretrained, nonzero},
    layers, llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "llama4",
    flavors: &[
        "17bx16e",
        "17bx128e",
        "17bx16e_irope",
        "17bx128e_irope",
        "debugmodel",
        "debugmodel_irope",
        "byte-1M",
    ],
    block_causal: &["17bx16e_irope", "17bx128e_irope", "debugmodel_irope"],
    shape,
    features: |shape, _| features(&shape.flavor),
    specialize: |extensions| {
        if let Some(moe) = &mut extensions.moe {
            moe.score_before_experts = true;
        }
    },
    interleaved_in_hugging_face: true,
    hugging_face: Format {
        model_type: "llama4_text",
        architecture: "Llama4ForCausalLM",
        layer_tensors: &[
            ("feed_forward.gate_proj.weight", &["feed_forward.w1.weight"], false),
            ("feed_forward.down_proj.weight", &["feed_forward.w2.weight"], false),
            ("feed_forward.up_proj.weight", &["feed_forward.w3.weight"], false),
            ("feed_forward.router.weight", &["moe.router.gate.weight"], false),
            ("feed_forward.experts.*.gate_proj.weight", &["moe.experts.w1"], false),
            ("feed_forward.experts.*.down_proj.weight", &["moe.experts.w2"], false),
            ("feed_forward.experts.*.up_proj.weight", &["moe.experts.w3"], false),
            (
                "feed_forward.shared_expert.gate_proj.weight",
                &["moe.shared_experts.w1.weight"],
                false,
            ),
            (
                "feed_forward.shared_expert.down_proj.weight",
                &["moe.shared_experts.w2.weight"],
                false,
            ),
            ("feed_forward.shared_expert.up_proj.weight", &["moe.shared_experts.w3.weight"], false),
        ],
        defaults,
        read,
        write,
    },
    ..llama3::FAMILY
};

/// With equal factors, each frequency is either kept or scaled fully.
const SCOUT: RopeScaling = RopeScaling { factor: 16.0, high_freq_factor: 1.0, ..LLAMA_3_1 };

fn shape(flavor: &str) -> Option<Shape> {
    let size = flavor.trim_end_matches("_irope");
    let sizes = llama3::small_sizes(size).unwrap_or([5120, 48, 40, 8, 16384, 202_048]);
    let rope_scaling = (size != "17bx128e").then_some(SCOUT);
    FAMILY.flavors.contains(&flavor).then(|| Shape { rope_scaling, ..llama3::sized(sizes, 5e5) })
}

fn features(flavor: &str) -> Features {
    let (num_experts, moe_inter_dim, moe_layers, chunk) = match flavor.trim_end_matches("_irope") {
        "17bx16e" => (16, 8192, layers::ALL, 8192),
        "17bx128e" => (128, 8192, "1::2", 8192),
        "debugmodel" => (8, 512, "1::2", 256),
        _ => (8, 64, "1::2", 0),
    };
    let (nope_layers, attention_chunk_size) =
        if flavor.ends_with("_irope") { ("0::4", chunk) } else { ("", 0) };
    Features {
        num_experts,
        moe_inter_dim,
        num_shared_experts: 1,
        moe_layers: moe_layers.into(),
        score_func: Scores::Sigmoid,
        load_balance_coeff: LOAD_BALANCE_COEFF,
        nope_layers: nope_layers.into(),
        attention_chunk_size,
        ..Features::default()
    }
}

fn defaults() -> Value {
    llama3::config_defaults(json!({
        "vocab_size": 202_048,
        "hidden_size": 5120,
        "intermediate_size": 8192,
        "intermediate_size_mlp": 16384,
        "num_hidden_layers": 48,
        "num_attention_heads": 40,
        "num_key_value_heads": 8,
        "head_dim": 128,
        "max_position_embeddings": 131_072,
        "rms_norm_eps": 1e-5,
        "rope_theta": 5e5,
        "num_local_experts": 16,
        "num_experts_per_tok": 1,
        "interleave_moe_layer_step": 1,
        "use_qk_norm": true,
        "no_rope_layer_interval": 4,
        "attention_chunk_size": 8192,
        "attn_temperature_tuning": true,
        "floor_scale": 8192,
        "attn_scale": 0.1,
    }))
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("attention_bias", &[json!(false)])?;
    let mut model = llama3::read_config(keys)?;
    let count = model.shape.n_layers;
    let rotates = keys.rotating_layers(count)?;
    let attention_chunk_size = match keys.layer_types("chunked_attention", count)? {
        Some(chunked) if chunked.is_empty() => 0,
        Some(chunked) if chunked != layers::text(count, |layer| rotates[layer]) => {
            return Err(keys.refuse("layer_types", "the chunked layers must be those with RoPE"));
        }
        _ => keys.count("attention_chunk_size")?,
    };
    let moe_layers = match keys.indexes("moe_layers")? {
        Some(listed) => layers::text(count, |layer| listed.contains(&layer)),
        None => {
            keys.size("interleave_moe_layer_step").map(|step| format!("{}::{step}", step - 1))?
        }
    };
    let is_tuned = keys.flag("attn_temperature_tuning")? && rotates.contains(&false);
    model.shape.hidden_dim = Some(keys.size("intermediate_size_mlp")?);
    model.features = Features {
        num_experts: keys.size("num_local_experts")?,
        top_k: keys.size("num_experts_per_tok")?,
        moe_inter_dim: keys.size("intermediate_size")?,
        num_shared_experts: 1,
        moe_layers,
        score_func: Scores::Sigmoid,
        attention_chunk_size,
        nope_layers: layers::text(count, |layer| !rotates[layer]),
        attn_scale: if is_tuned { keys.number_or("attn_scale", 0.0)? } else { 0.0 },
        floor_scale: keys.size("floor_scale")?,
        qk_l2_norm: keys.flag("use_qk_norm")?,
        ..model.features
    };
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    let Pretrained { shape, features, .. } = model;
    let nope = layers::parse(&features.nope_layers, shape.n_layers).unwrap_or_default();
    let rotates: Vec<_> =
        (0..shape.n_layers).map(|layer| u8::from(!nope.contains(&layer))).collect();
    let sparse = layers::parse(&features.moe_layers, shape.n_layers).unwrap_or_default();
    let own = json!({
        "intermediate_size": features.moe_inter_dim,
        "intermediate_size_mlp": shape.hidden_dim(),
        "num_local_experts": features.num_experts,
        "num_experts_per_tok": features.top_k,
        "moe_layers": sparse,
        "interleave_moe_layer_step": sparse.first().map_or(1, |first| first + 1),
        "use_qk_norm": features.qk_l2_norm,
        "no_rope_layers": rotates,
        "attention_chunk_size": nonzero(features.attention_chunk_size),
        "attn_temperature_tuning": features.attn_scale > 0.0,
        "floor_scale": features.floor_scale,
        "attn_scale": features.attn_scale,
    });
    llama3::write_config(model, own)
}
