//! GPT-OSS (arXiv 2508.10925): attention sinks, alternating sliding windows, and experts with
//! biases and a clamped SwiGLU. The flavors are torchtitan's.

use serde_json::{Value, json};

use super::{
    Block, ClampedSwiglu, Family, Features, Shape,
    features::LOAD_BALANCE_COEFF,
    hugging_face::{Format, Keys, Pretrained, layer_types},
    llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "gpt_oss",
    flavors: &["20b", "120b", "debugmodel", "byte-1M"],
    block: Block::Llama { interleaved_rope: false, qk_norm: false },
    shape,
    features: |shape, _| features(shape),
    specialize: |extensions| {
        (extensions.attention.bias, extensions.attention.sinks) = (true, true);
        if let Some(moe) = &mut extensions.moe {
            (moe.gate_bias, moe.clamped) = (true, Some(SWIGLU));
        }
    },
    hugging_face: Format {
        model_type: "gpt_oss",
        architecture: "GptOssForCausalLM",
        layer_tensors: &[
            ("self_attn.q_proj.bias", &["attention.wq.bias"], false),
            ("self_attn.k_proj.bias", &["attention.wk.bias"], false),
            ("self_attn.v_proj.bias", &["attention.wv.bias"], false),
            ("self_attn.o_proj.bias", &["attention.wo.bias"], false),
            ("self_attn.sinks", &["attention.sinks"], false),
            ("mlp.router.weight", &["moe.router.gate.weight"], false),
            ("mlp.router.bias", &["moe.router.gate.bias"], false),
            ("mlp.experts.*.gate_up_proj.weight", &["moe.experts.mlp1_weight"], false),
            ("mlp.experts.gate_up_proj_bias", &["moe.experts.mlp1_bias"], false),
            ("mlp.experts.*.down_proj.weight", &["moe.experts.mlp2_weight"], false),
            ("mlp.experts.down_proj_bias", &["moe.experts.mlp2_bias"], false),
        ],
        defaults,
        read,
        write,
    },
    ..llama3::FAMILY
};

const SWIGLU: ClampedSwiglu = ClampedSwiglu { alpha: 1.702, limit: 7.0 };
const SLIDING_LAYERS: &str = "0::2";

fn shape(flavor: &str) -> Option<Shape> {
    let (sizes, head_dim) = match flavor {
        "20b" => ([2880, 24, 64, 8, 2880, 201_088], 64), // dim, layers, heads, KV heads, FFN, vocab
        "120b" => ([2880, 36, 64, 8, 2880, 201_088], 64),
        "debugmodel" => ([256, 4, 64, 8, 2880, 201_088], 64),
        "byte-1M" => ([128, 4, 8, 4, 64, 256], 16),
        _ => return None,
    };
    Some(Shape { head_dim: Some(head_dim), ..llama3::sized(sizes, 150_000.0) })
}

fn features(shape: &Shape) -> Features {
    Features {
        num_experts: match &*shape.flavor {
            "20b" => 32,
            "120b" => 128,
            _ => 8,
        },
        top_k: 4,
        moe_inter_dim: shape.hidden_dim(),
        route_norm: true,
        load_balance_coeff: LOAD_BALANCE_COEFF,
        sliding_window: 128,
        sliding_layers: SLIDING_LAYERS.into(),
        yarn_factor: 32.0,
        yarn_truncate: false,
        ..Features::default()
    }
}

fn defaults() -> Value {
    llama3::config_defaults(json!({
        "vocab_size": 201_088,
        "hidden_size": 2880,
        "intermediate_size": 2880,
        "num_hidden_layers": 36,
        "num_attention_heads": 64,
        "num_key_value_heads": 8,
        "head_dim": 64,
        "max_position_embeddings": 131_072,
        "rms_norm_eps": 1e-5,
        "rope_theta": 150_000.0,
        "sliding_window": 128,
        "num_local_experts": 128,
        "num_experts_per_tok": 4,
        "router_aux_loss_coef": 0.001,
    }))
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("attention_bias", &[json!(true)])?;
    keys.only("swiglu_alpha", &[json!(SWIGLU.alpha)])?;
    keys.only("swiglu_limit", &[json!(SWIGLU.limit), json!(7)])?;
    let yarn = json!({
        "rope_type": "yarn",
        "factor": 32.0,
        "truncate": false,
        "original_max_position_embeddings": 4096,
    });
    let mut model = llama3::read_config(&keys.or("rope_parameters", yarn))?;
    let sliding = keys.layer_types("sliding_attention", model.shape.n_layers)?;
    let sliding_layers = sliding.unwrap_or_else(|| SLIDING_LAYERS.into());
    model.features = Features {
        num_experts: keys.aliased_size("num_local_experts", "num_experts")?,
        top_k: keys.size("num_experts_per_tok")?,
        moe_inter_dim: model.shape.hidden_dim(),
        route_norm: true,
        aux_loss_coeff: keys.aux_loss_coeff()?,
        sliding_window: if sliding_layers.is_empty() { 0 } else { keys.size("sliding_window")? },
        sliding_layers,
        ..model.features
    };
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    let features = &model.features;
    let own = json!({
        "intermediate_size": features.moe_inter_dim,
        "num_local_experts": features.num_experts,
        "num_experts_per_tok": features.top_k,
        "swiglu_limit": SWIGLU.limit,
        "sliding_window": features.sliding_window.max(1),
        "layer_types": layer_types(model),
    });
    let mut config = llama3::write_config(model, own);
    // Null would mean YaRN.
    if config["rope_scaling"].is_null() {
        config["rope_scaling"] = json!({"rope_type": "default"});
    }
    config
}
