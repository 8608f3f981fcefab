//! Mixtral (arXiv 2401.04088): Mistral with experts in every layer.

use serde_json::{Value, json};

use super::{
    Family, Features, Shape,
    hugging_face::{Format, Keys, Pretrained, nonzero},
    llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "mixtral",
    flavors: &["8x7B", "8x22B", "debugmodel", "byte-1M"],
    shape,
    features: |shape, _| Features {
        num_experts: 8,
        top_k: 2,
        moe_inter_dim: shape.hidden_dim(),
        route_norm: true,
        aux_loss_coeff: 0.02,
        ..Features::default()
    },
    hugging_face: Format {
        model_type: "mixtral",
        architecture: "MixtralForCausalLM",
        layer_tensors: &[
            ("block_sparse_moe.gate.weight", &["moe.router.gate.weight"], false),
            ("block_sparse_moe.experts.*.w1.weight", &["moe.experts.w1"], false),
            ("block_sparse_moe.experts.*.w2.weight", &["moe.experts.w2"], false),
            ("block_sparse_moe.experts.*.w3.weight", &["moe.experts.w3"], false),
            // A state dict of transformers 5 has these names.
            ("mlp.gate.weight", &["moe.router.gate.weight"], false),
            ("mlp.experts.*.gate_proj.weight", &["moe.experts.w1"], false),
            ("mlp.experts.*.down_proj.weight", &["moe.experts.w2"], false),
            ("mlp.experts.*.up_proj.weight", &["moe.experts.w3"], false),
        ],
        defaults: || {
            llama3::config_defaults(json!({
                "intermediate_size": 14336,
                "num_key_value_heads": 8,
                "max_position_embeddings": 131_072,
                "rms_norm_eps": 1e-5,
                "rope_theta": 1e6,
                "num_local_experts": 8,
                "num_experts_per_tok": 2,
                "router_aux_loss_coef": 0.001,
            }))
        },
        read,
        write,
    },
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let sizes = match flavor {
        "8x7B" => [4096, 32, 32, 8, 14336, 32000], // dim, layers, heads, KV heads, FFN, vocab
        "8x22B" => [6144, 56, 48, 8, 16384, 32000],
        "byte-1M" => [128, 4, 8, 4, 64, 256],
        _ => llama3::small_sizes(flavor)?,
    };
    Some(llama3::sized(sizes, 1e6))
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    let mut model = llama3::read_config(keys)?;
    model.dropout = keys.dropout(&["attention_dropout", "router_jitter_noise"]);
    model.features = Features {
        num_experts: keys.aliased_size("num_local_experts", "num_experts")?,
        top_k: keys.size("num_experts_per_tok")?,
        moe_inter_dim: model.shape.hidden_dim(),
        route_norm: true,
        aux_loss_coeff: keys.aux_loss_coeff()?,
        sliding_window: keys.count("sliding_window")?,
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
        "sliding_window": nonzero(features.sliding_window),
    });
    llama3::write_config(model, own)
}
