//! DeepSeek-V3 (arXiv 2412.19437): latent attention, and shared and routed experts, without
//! multi-token prediction. The flavors are torchtitan's.

use serde_json::{Value, json};

use super::{
    Family, Features, Scores, Shape,
    features::LOAD_BALANCE_COEFF,
    hugging_face::{Format, Keys, Pretrained, nonzero},
    layers, llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "deepseek_v3",
    flavors: &["16B", "236B", "671B", "debugmodel", "debugmodel_flex_attn", "byte-1M"],
    block_causal: &["16B", "236B", "671B", "debugmodel_flex_attn"],
    shape,
    features,
    specialize: |extensions| {
        // The bias is a part of the model, even if it is not updated.
        if let Some(moe) = &mut extensions.moe {
            moe.load_balance_coeff.get_or_insert(0.0);
        }
    },
    interleaved_in_hugging_face: true,
    hugging_face: Format {
        model_type: "deepseek_v3",
        architecture: "DeepseekV3ForCausalLM",
        layer_tensors: &[
            ("self_attn.q_a_proj.weight", &["attention.wq_a.weight"], false),
            ("self_attn.q_a_layernorm.weight", &["attention.q_norm.weight"], false),
            ("self_attn.q_b_proj.weight", &["attention.wq_b.weight"], false),
            ("self_attn.kv_a_proj_with_mqa.weight", &["attention.wkv_a.weight"], false),
            ("self_attn.kv_a_layernorm.weight", &["attention.kv_norm.weight"], false),
            ("self_attn.kv_b_proj.weight", &["attention.wkv_b.weight"], false),
            ("mlp.gate.weight", &["moe.router.gate.weight"], false),
            ("mlp.gate.e_score_correction_bias", &["moe.expert_bias"], false),
            ("mlp.experts.*.gate_proj.weight", &["moe.experts.w1"], false),
            ("mlp.experts.*.down_proj.weight", &["moe.experts.w2"], false),
            ("mlp.experts.*.up_proj.weight", &["moe.experts.w3"], false),
            ("mlp.shared_experts.gate_proj.weight", &["moe.shared_experts.w1.weight"], false),
            ("mlp.shared_experts.down_proj.weight", &["moe.shared_experts.w2.weight"], false),
            ("mlp.shared_experts.up_proj.weight", &["moe.shared_experts.w3.weight"], false),
        ],
        defaults,
        read,
        write,
    },
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let (sizes, head_dim) = match flavor {
        "16B" => ([2048, 27, 16, 16, 10944, 102_400], 192), // [dim layers heads kv ffn vocab]
        "236B" => ([5120, 60, 128, 128, 12288, 102_400], 192),
        "671B" => ([7168, 61, 128, 128, 18432, 129_280], 192),
        "debugmodel" | "debugmodel_flex_attn" => ([256, 6, 16, 16, 1024, 2048], 192),
        "byte-1M" => ([128, 4, 4, 4, 512, 256], 32),
        _ => return None,
    };
    Some(Shape { head_dim: Some(head_dim), ..llama3::sized(sizes, 1e4) })
}

fn features(shape: &Shape, seq_len: usize) -> Features {
    let default = Features::default();
    let mscale = if matches!(&*shape.flavor, "236B" | "671B") { 1.0 } else { 0.7 };
    let debug = Features {
        num_experts: 8,
        top_k: 3,
        moe_inter_dim: 256,
        num_shared_experts: 2,
        moe_layers: "1:".into(),
        load_balance_coeff: LOAD_BALANCE_COEFF,
        kv_lora_rank: 512,
        yarn_factor: if seq_len > default.yarn_original_seq_len { 40.0 } else { 1.0 },
        yarn_mscale: mscale,
        yarn_mscale_all_dim: mscale,
        ..default
    };
    let sigmoid = Features {
        score_func: Scores::Sigmoid,
        route_norm: true,
        route_scale: 2.5,
        num_shared_experts: 1,
        ..debug.clone()
    };
    match &*shape.flavor {
        "16B" => Features { num_experts: 64, top_k: 6, moe_inter_dim: 1408, ..debug },
        "236B" => Features {
            num_experts: 160,
            top_k: 6,
            moe_inter_dim: 1536,
            num_expert_groups: 8,
            num_limited_groups: 3,
            route_scale: 16.0,
            q_lora_rank: 1536,
            ..debug
        },
        "671B" => Features {
            num_experts: 256,
            top_k: 8,
            moe_inter_dim: 2048,
            moe_layers: "3:".into(),
            num_expert_groups: 8,
            num_limited_groups: 4,
            q_lora_rank: 1536,
            ..sigmoid
        },
        "byte-1M" => Features {
            moe_inter_dim: 64,
            kv_lora_rank: 32,
            qk_rope_head_dim: 16,
            v_head_dim: 16,
            ..sigmoid
        },
        _ => debug,
    }
}

fn defaults() -> Value {
    llama3::config_defaults(json!({
        "vocab_size": 129_280,
        "hidden_size": 7168,
        "intermediate_size": 18432,
        "num_hidden_layers": 61,
        "num_attention_heads": 128,
        "num_key_value_heads": 128,
        "max_position_embeddings": 4096,
        "n_routed_experts": 256,
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 2048,
        "n_shared_experts": 1,
        "first_k_dense_replace": 3,
        "norm_topk_prob": true,
        "routed_scaling_factor": 2.5,
        "n_group": 8,
        "topk_group": 4,
        "kv_lora_rank": 512,
        "q_lora_rank": 1536,
        "qk_nope_head_dim": 128,
        "qk_rope_head_dim": 64,
        "v_head_dim": 128,
    }))
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("attention_bias", &[json!(false)])?;
    keys.only("rope_interleave", &[json!(true)])?;
    // transformers ignores these three, but DeepSeek's own code does not.
    keys.only("scoring_func", &[json!("sigmoid")])?;
    keys.only("topk_method", &[json!("noaux_tc")])?;
    keys.only("moe_layer_freq", &[json!(1)])?;
    let mut model = llama3::read_config(keys)?;
    let qk_rope_head_dim = keys.size("qk_rope_head_dim")?;
    model.shape.head_dim = Some(keys.count("qk_nope_head_dim")? + qk_rope_head_dim);
    model.features = Features {
        num_experts: keys.aliased_size("n_routed_experts", "num_local_experts")?,
        top_k: keys.size("num_experts_per_tok")?,
        moe_inter_dim: keys.size("moe_intermediate_size")?,
        num_shared_experts: keys.size("n_shared_experts")?,
        moe_layers: format!("{}:", keys.count("first_k_dense_replace")?),
        score_func: Scores::Sigmoid,
        route_norm: keys.flag("norm_topk_prob")?,
        route_scale: keys.number("routed_scaling_factor")?,
        num_expert_groups: keys.size("n_group")?,
        num_limited_groups: keys.size("topk_group")?,
        kv_lora_rank: keys.size("kv_lora_rank")?,
        q_lora_rank: keys.count("q_lora_rank")?,
        qk_rope_head_dim,
        v_head_dim: keys.size("v_head_dim")?,
        ..model.features
    };
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    let Pretrained { shape, features, .. } = model;
    let sparse = layers::parse(&features.moe_layers, shape.n_layers).unwrap_or_default();
    let own = json!({
        "n_routed_experts": features.num_experts,
        "num_experts_per_tok": features.top_k,
        "moe_intermediate_size": features.moe_inter_dim,
        "n_shared_experts": features.num_shared_experts,
        "first_k_dense_replace": sparse.first(),
        "scoring_func": "sigmoid",
        "topk_method": "noaux_tc",
        "norm_topk_prob": features.route_norm,
        "routed_scaling_factor": features.route_scale,
        "n_group": features.num_expert_groups,
        "topk_group": features.num_limited_groups,
        "kv_lora_rank": features.kv_lora_rank,
        "q_lora_rank": nonzero(features.q_lora_rank),
        "head_dim": features.qk_rope_head_dim,
        "qk_nope_head_dim": shape.head_dim().saturating_sub(features.qk_rope_head_dim),
        "qk_rope_head_dim": features.qk_rope_head_dim,
        "v_head_dim": features.v_head_dim,
        "num_nextn_predict_layers": 0,
    });
    llama3::write_config(model, own)
}
