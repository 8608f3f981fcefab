//! Llama 3 (arXiv 2407.21783): parameters, their names and initial values as torchtitan
//! has them.

use serde_json::{Value, json};

use super::{
    Block, Declaration, Dimension, Elements, Facts, Family, Features, Initial, Outline,
    RopeScaling, Shape, Split, Variant,
    hugging_face::{Format, Keys, Pretrained, merged, rope_scaling},
};

pub(super) const FAMILY: Family = Family {
    name: "llama3",
    flavors: &["debugmodel", "8B", "70B", "405B", "byte-1M"],
    block: Block::Llama { interleaved_rope: true, qk_norm: false },
    variant: Variant::LLAMA,
    shape,
    outline: |shape| Ok(outline(shape)),
    block_causal: &[],
    features: |_, _| Features::default(),
    specialize: |_| {},
    interleaved_in_hugging_face: false,
    hugging_face: Format {
        model_type: "llama",
        architecture: "LlamaForCausalLM",
        layer_tensors: &[],
        defaults: || config_defaults(json!({})),
        read: |keys| {
            keys.only("attention_bias", &[json!(false)])?;
            keys.only("mlp_bias", &[json!(false)])?;
            read_config(keys)
        },
        write: |model| write_config(model, json!({"attention_bias": false})),
    },
};

/// What Llama 3.1 was stretched with.
pub const LLAMA_3_1: RopeScaling = RopeScaling {
    factor: 8.0,
    low_freq_factor: 1.0,
    high_freq_factor: 4.0,
    original_context: 8192,
};

fn shape(flavor: &str) -> Option<Shape> {
    let llama = |dim, n_layers, n_heads, n_kv_heads, vocab_size| Shape {
        dim,
        n_layers,
        n_heads,
        n_kv_heads,
        vocab_size,
        rope_scaling: Some(LLAMA_3_1),
        ..Shape::default()
    };
    let large = |shape, multiple_of, factor| Shape {
        multiple_of,
        ffn_dim_multiplier: Some(factor),
        ..shape
    };
    Some(match flavor {
        "debugmodel" => llama(256, 6, 16, 16, 2048),
        "8B" => large(llama(4096, 32, 32, 8, 128_256), 1024, 1.3),
        "70B" => large(llama(8192, 80, 64, 8, 128_256), 4096, 1.3),
        "405B" => large(llama(16384, 126, 128, 8, 128_256), 4096, 1.2),
        "byte-1M" => Shape::default(),
        _ => return None,
    })
}

/// Hidden size, layers, query heads, key/value heads, intermediate size and vocabulary.
pub(super) type Sizes = [usize; 6];

pub(super) fn sized(sizes: Sizes, rope_theta: f64) -> Shape {
    let [dim, n_layers, n_heads, n_kv_heads, hidden_dim, vocab_size] = sizes;
    let (hidden_dim, rope_theta) = (Some(hidden_dim), Some(rope_theta));
    Shape {
        dim,
        n_layers,
        n_heads,
        n_kv_heads,
        hidden_dim,
        vocab_size,
        rope_theta,
        ..Shape::default()
    }
}

/// The test flavors of the families that derive from this one.
pub(super) fn small_sizes(flavor: &str) -> Option<Sizes> {
    match flavor {
        "debugmodel" => Some([256, 6, 16, 16, 768, 2048]),
        "byte-1M" => Some([128, 4, 8, 4, 512, 256]),
        _ => None,
    }
}

pub(super) fn outline(shape: &Shape) -> Outline {
    use Split::{Columns, Copied, Rows};
    let (dim, hidden, vocab_size) = (shape.dim, shape.hidden_dim(), shape.vocab_size);
    let [queries, keys] = [shape.n_heads, shape.n_kv_heads].map(|heads| heads * shape.head_dim());
    // Truncated at ±2, which is not two deviations.
    let matrix = |std| Initial::Truncated { std, bound: 2.0 };
    let block = |layer: usize| {
        // What writes into the residual stream is smaller with depth.
        let deep = 0.02 / (2.0 * (layer + 1) as f64).sqrt();
        vec![
            Declaration::new("attention.wq.weight", &[queries, dim], Rows, matrix(0.02)),
            Declaration::new("attention.wk.weight", &[keys, dim], Rows, matrix(0.02)),
            Declaration::new("attention.wv.weight", &[keys, dim], Rows, matrix(0.02)),
            Declaration::new("attention.wo.weight", &[dim, queries], Columns, matrix(deep)),
            Declaration::new("feed_forward.w1.weight", &[hidden, dim], Rows, matrix(0.02)),
            Declaration::new("feed_forward.w2.weight", &[dim, hidden], Columns, matrix(deep)),
            Declaration::new("feed_forward.w3.weight", &[hidden, dim], Rows, matrix(deep)),
            Declaration::new("attention_norm.weight", &[dim], Copied, Initial::Ones),
            Declaration::new("ffn_norm.weight", &[dim], Copied, Initial::Ones),
        ]
    };
    let (vocabulary, std) = ([vocab_size, dim], 1.0 / (dim as f64).sqrt());
    let normal = Initial::Normal { std: 1.0 };
    let mut embedding = Declaration::new("tok_embeddings.weight", &vocabulary, Rows, normal);
    let output = Initial::Truncated { std, bound: 3.0 * std };
    let mut output = Declaration::new("output.weight", &vocabulary, Rows, output);
    if shape.enable_weight_tying {
        Declaration::tie(&mut embedding, &mut output);
    }
    Outline {
        embedding: vec![embedding],
        blocks: (0..shape.n_layers).map(block).collect(),
        head: vec![Declaration::new("norm.weight", &[dim], Copied, Initial::Ones), output],
        facts: Facts {
            vocab_size,
            dim,
            queries,
            keys,
            // Both norms' output, of all tokens. Of the own ones their input; and divided
            // queries, keys, values and what is mixed of them, the gate, its silu, the other
            // branch and their product.
            kept: Elements {
                copied: 2 * dim,
                divided: 2 * dim + 2 * queries + 2 * keys + 4 * hidden,
            },
            cheap: Elements { copied: 2 * dim, divided: hidden },
            divides: divides(shape),
            context_parallel: true,
            max_seq_len: None,
        },
    }
}

/// What tensor parallelism divides evenly of a decoder. The vocabulary may have any size.
pub(super) fn divides(shape: &Shape) -> Vec<(String, usize)> {
    let widths = [
        (Dimension::QueryHeads.label(), shape.n_heads),
        ("key and value heads", shape.n_kv_heads),
        ("feed-forward columns", shape.hidden_dim()),
    ];
    widths.map(|(what, width)| (what.to_owned(), width)).into()
}

/// The defaults of `LlamaConfig`, overridden by a family's `own`.
pub(super) fn config_defaults(own: Value) -> Value {
    let llama = json!({
        "vocab_size": 32000,
        "hidden_size": 4096,
        "intermediate_size": 11008,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "max_position_embeddings": 2048,
        "rms_norm_eps": 1e-6,
        "rope_theta": 1e4,
    });
    merged(llama, own)
}

/// Reads the keys that all Llama-like families share.
pub(super) fn read_config(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("hidden_act", &[json!("silu"), json!("swish")])?;
    let (dim, n_heads) = (keys.size("hidden_size")?, keys.size("num_attention_heads")?);
    let (rope_theta, rope_scaling, features) = keys.rope()?;
    let shape = Shape {
        dim,
        n_layers: keys.size("num_hidden_layers")?,
        n_heads,
        n_kv_heads: keys.optional_size("num_key_value_heads")?.unwrap_or(n_heads),
        head_dim: keys.optional_size("head_dim")?.or(Some(dim / n_heads)),
        hidden_dim: Some(keys.size("intermediate_size")?),
        norm_eps: keys.number("rms_norm_eps")?,
        rope_theta: Some(rope_theta),
        rope_scaling,
        ..Shape::default()
    };
    let (padding_idx, dropout) = (keys.padding_idx()?, keys.dropout(&["attention_dropout"]));
    Ok(Pretrained { padding_idx, dropout, ..Pretrained::new(shape, features) })
}

/// Writes the keys that all Llama-like families share, and a family's `own`.
pub(super) fn write_config(model: &Pretrained, own: Value) -> Value {
    let shape = &model.shape;
    let shared = json!({
        "hidden_act": "silu",
        "hidden_size": shape.dim,
        "intermediate_size": shape.hidden_dim(),
        "num_hidden_layers": shape.n_layers,
        "num_attention_heads": shape.n_heads,
        "num_key_value_heads": shape.n_kv_heads,
        "head_dim": shape.head_dim(),
        "rms_norm_eps": shape.norm_eps,
        "rope_theta": shape.rope_theta,
        "rope_scaling": rope_scaling(model),
    });
    merged(shared, own)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    #[test]
    fn parameters_start_as_torchtitans_do() {
        let shape = Shape { dim: 64, n_layers: 12, ..Shape::default() };
        let all = outline(&shape).parameters();
        #[track_caller]
        fn check(all: &[Declaration], name: &str, expected: Initial) {
            let found = all.iter().find(|param| param.name == name).unwrap();
            assert_eq!(found.initial, expected, "{name}");
        }
        let matrix = |std| Initial::Truncated { std, bound: 2.0 };
        check(&all, "tok_embeddings.weight", Initial::Normal { std: 1.0 });
        check(&all, "layers.3.attention.wq.weight", matrix(0.02));
        check(&all, "layers.0.attention.wo.weight", matrix(0.02 / 2.0_f64.sqrt()));
        check(&all, "layers.11.feed_forward.w1.weight", matrix(0.02));
        check(&all, "layers.7.feed_forward.w3.weight", matrix(0.005));
        check(&all, "layers.7.attention_norm.weight", Initial::Ones);
        check(&all, "norm.weight", Initial::Ones);
        check(&all, "output.weight", Initial::Truncated { std: 0.125, bound: 0.375 });
    }
}
