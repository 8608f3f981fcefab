//! Qwen 3 with experts (arXiv 2505.09388). The flavors are torchtitan's.

use serde_json::{Value, json};

use super::{
    Family, Features, Shape,
    features::LOAD_BALANCE_COEFF,
    hugging_face::{Format, Keys, Pretrained, nonzero},
    layers, llama3, qwen3,
};

pub(super) const FAMILY: Family = Family {
    name: "qwen3_moe",
    flavors: &["30B-A3B", "235B-A22B", "debugmodel_moe", "byte-1M"],
    shape,
    features: |shape, _| features(&shape.flavor),
    hugging_face: Format {
        model_type: "qwen3_moe",
        architecture: "Qwen3MoeForCausalLM",
        layer_tensors: &[
            ("mlp.gate.weight", &["moe.router.gate.weight"], false),
            ("mlp.experts.*.gate_proj.weight", &["moe.experts.w1"], false),
            ("mlp.experts.*.down_proj.weight", &["moe.experts.w2"], false),
            ("mlp.experts.*.up_proj.weight", &["moe.experts.w3"], false),
        ],
        defaults,
        read,
        write,
    },
    ..qwen3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let (sizes, head_dim, rope_theta) = match flavor {
        "30B-A3B" => ([2048, 48, 32, 4, 6144, 151_936], 128, 1e6),
        "235B-A22B" => ([4096, 94, 64, 4, 12288, 151_936], 128, 5e6),
        "debugmodel_moe" => ([256, 8, 16, 8, 3072, 2048], 128, 1e6),
        "byte-1M" => (llama3::small_sizes(flavor)?, 16, 1e6),
        _ => return None,
    };
    Some(Shape { head_dim: Some(head_dim), norm_eps: 1e-6, ..llama3::sized(sizes, rope_theta) })
}

fn features(flavor: &str) -> Features {
    let (num_experts, top_k, moe_inter_dim) = match flavor {
        "30B-A3B" => (128, 8, 768),
        "235B-A22B" => (128, 8, 1536),
        "debugmodel_moe" => (64, 8, 768),
        _ => (8, 2, 64),
    };
    Features {
        num_experts,
        top_k,
        moe_inter_dim,
        route_norm: true,
        load_balance_coeff: LOAD_BALANCE_COEFF,
        ..Features::default()
    }
}

fn defaults() -> Value {
    llama3::config_defaults(json!({
        "vocab_size": 151_936,
        "hidden_size": 2048,
        "intermediate_size": 6144,
        "num_hidden_layers": 24,
        "num_key_value_heads": 4,
        "max_position_embeddings": 32768,
        "sliding_window": 4096,
        "decoder_sparse_step": 1,
        "moe_intermediate_size": 768,
        "num_experts": 128,
        "num_experts_per_tok": 8,
        "router_aux_loss_coef": 0.001,
    }))
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("attention_bias", &[json!(false)])?;
    let mut model = llama3::read_config(keys)?;
    let step = keys.size("decoder_sparse_step")?;
    let dense = keys.indexes("mlp_only_layers")?.unwrap_or_default();
    let is_sparse = |layer: usize| (layer + 1).is_multiple_of(step) && !dense.contains(&layer);
    let slides = keys.flag("use_sliding_window")?;
    model.features = Features {
        num_experts: keys.aliased_size("num_experts", "num_local_experts")?,
        top_k: keys.size("num_experts_per_tok")?,
        moe_inter_dim: keys.size("moe_intermediate_size")?,
        moe_layers: layers::text(model.shape.n_layers, is_sparse),
        route_norm: keys.flag("norm_topk_prob")?,
        aux_loss_coeff: keys.aux_loss_coeff()?,
        sliding_window: if slides { keys.count("sliding_window")? } else { 0 },
        ..model.features
    };
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    let Pretrained { shape, features, .. } = model;
    let sparse = layers::parse(&features.moe_layers, shape.n_layers).unwrap_or_default();
    let dense: Vec<_> = (0..shape.n_layers).filter(|layer| !sparse.contains(layer)).collect();
    let own = json!({
        "num_experts": features.num_experts,
        "num_experts_per_tok": features.top_k,
        "moe_intermediate_size": features.moe_inter_dim,
        "decoder_sparse_step": 1,
        "mlp_only_layers": dense,
        "norm_topk_prob": features.route_norm,
        "use_sliding_window": features.sliding_window > 0,
        "sliding_window": nonzero(features.sliding_window),
    });
    llama3::write_config(model, own)
}
