//! Qwen 3 (arXiv 2505.09388), the dense ones: a Llama whose queries and keys are normalised
//! head by head. Names as in torchtitan.

use serde_json::json;

use super::{
    Block, Declaration, Family, Initial, Outline, Shape, Split,
    hugging_face::{Format, merged},
    llama3, qwen2,
};

pub(super) const FAMILY: Family = Family {
    name: "qwen3",
    flavors: &["debugmodel", "0.6B", "1.7B", "4B", "8B", "14B", "32B", "byte-1M"],
    block: Block::Llama { interleaved_rope: false, qk_norm: true },
    shape,
    outline: |shape| Ok(outline(shape)),
    hugging_face: Format {
        model_type: "qwen3",
        architecture: "Qwen3ForCausalLM",
        layer_tensors: &[],
        defaults: || merged(qwen2::config_defaults(), json!({"head_dim": 128})),
        read: |keys| {
            keys.only("attention_bias", &[json!(false)])?;
            qwen2::read_config(keys)
        },
        write: |model| merged(qwen2::write_config(model), json!({"attention_bias": false})),
    },
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let qwen = |dim, n_layers, n_heads, hidden_dim| Shape {
        dim,
        n_layers,
        n_heads,
        n_kv_heads: 8,
        head_dim: Some(128),
        vocab_size: 151_936,
        hidden_dim: Some(hidden_dim),
        norm_eps: 1e-6,
        rope_theta: Some(1e6),
        ..Shape::default()
    };
    let tied = |shape| Shape { enable_weight_tying: true, ..shape };
    Some(match flavor {
        "debugmodel" => tied(Shape { vocab_size: 2048, ..qwen(256, 8, 16, 3072) }),
        "0.6B" => tied(qwen(1024, 28, 16, 3072)),
        "1.7B" => tied(qwen(2048, 28, 16, 6144)),
        "4B" => tied(qwen(2560, 36, 32, 9728)),
        "8B" => qwen(4096, 36, 32, 12288),
        "14B" => qwen(5120, 40, 40, 17408),
        "32B" => qwen(5120, 64, 64, 25600),
        "byte-1M" => tied(Shape {
            n_kv_heads: 4,
            head_dim: Some(32),
            vocab_size: 256,
            ..qwen(128, 4, 8, 384)
        }),
        _ => return None,
    })
}

pub(super) fn outline(shape: &Shape) -> Outline {
    let mut outline = llama3::outline(shape);
    let norm = |name| Declaration::new(name, &[shape.head_dim()], Split::Copied, Initial::Ones);
    for block in &mut outline.blocks {
        block.extend(["attention.q_norm.weight", "attention.k_norm.weight"].map(norm));
    }
    // Queries and keys, before and after their norm.
    let facts = &mut outline.facts;
    facts.kept.divided += facts.queries + facts.keys;
    outline
}
