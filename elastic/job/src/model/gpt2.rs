//! GPT-2 (Radford et al. 2019): learned positions, norms and matrices with biases. Flavors
//! are OpenAI's, parameter names follow those of the other models.

use super::{
    Declaration, Elements, Error, Facts, Initial, Outline, Shape, Split, check, llama3::divides,
};

pub(super) const FLAVORS: [&str; 6] = ["124M", "355M", "774M", "1558M", "debugmodel", "byte-1M"];

pub(super) fn shape(flavor: &str) -> Option<Shape> {
    let gpt = |dim, n_layers, n_heads, vocab_size| Shape {
        dim,
        n_layers,
        n_heads,
        n_kv_heads: n_heads,
        vocab_size,
        // Four times the width of the residual stream, by the rule for the others.
        multiple_of: 4,
        ffn_dim_multiplier: Some(1.5),
        rope_theta: None,
        max_seq_len: Some(1024),
        enable_weight_tying: true,
        ..Shape::default()
    };
    Some(match flavor {
        "124M" => gpt(768, 12, 12, 50_257),
        "355M" => gpt(1024, 24, 16, 50_257),
        "774M" => gpt(1280, 36, 20, 50_257),
        "1558M" => gpt(1600, 48, 25, 50_257),
        "debugmodel" => gpt(256, 6, 16, 2048),
        "byte-1M" => gpt(128, 4, 8, 256),
        _ => return None,
    })
}

pub(super) fn outline(shape: &Shape) -> Result<Outline, Error> {
    let (dim, hidden, vocab_size) = (shape.dim, shape.hidden_dim(), shape.vocab_size);
    let (heads, positions) = (shape.n_heads, shape.max_seq_len.unwrap_or_default());
    let rule = format!("must equal n_heads = {heads}, because gpt2 has no grouped-query attention");
    check(shape.n_kv_heads == heads, "n_kv_heads", shape.n_kv_heads, &rule)?;
    check(
        positions > 0,
        "max_seq_len",
        "unset",
        "gpt2 needs it as the size of its position embedding",
    )?;
    let wide = heads * shape.head_dim();
    let normal = |std| Initial::Normal { std };
    // What writes into the residual stream is smaller the more of it there is.
    let deep = normal(0.02 / (2.0 * shape.n_layers as f64).sqrt());
    let block = [
        norm("attention_norm", dim),
        matrix("attention.wq", [wide, dim], Split::Rows, normal(0.02)),
        matrix("attention.wk", [wide, dim], Split::Rows, normal(0.02)),
        matrix("attention.wv", [wide, dim], Split::Rows, normal(0.02)),
        matrix("attention.wo", [dim, wide], Split::Columns, deep),
        norm("ffn_norm", dim),
        matrix("feed_forward.w1", [hidden, dim], Split::Rows, normal(0.02)),
        matrix("feed_forward.w2", [dim, hidden], Split::Columns, deep),
    ];
    let table = |name, rows, split| Declaration::new(name, &[rows, dim], split, normal(0.02));
    let mut embedding = table("tok_embeddings.weight", vocab_size, Split::Rows);
    let mut output = table("output.weight", vocab_size, Split::Rows);
    if shape.enable_weight_tying {
        Declaration::tie(&mut embedding, &mut output);
    }
    let [weight, bias] = norm("norm", dim);
    Ok(Outline {
        embedding: vec![embedding, table("pos_embeddings.weight", positions, Split::Copied)],
        blocks: vec![block.concat(); shape.n_layers],
        head: vec![weight, bias, output],
        facts: Facts {
            vocab_size,
            dim,
            queries: wide,
            keys: wide,
            // As of a Llama, but for the second branch.
            kept: Elements { copied: 2 * dim, divided: 2 * dim + 4 * wide + 2 * hidden },
            cheap: Elements { copied: 2 * dim, divided: hidden },
            divides: divides(shape),
            context_parallel: true,
            max_seq_len: shape.max_seq_len,
        },
    })
}

fn norm(name: &str, dim: usize) -> [Declaration; 2] {
    let part = |what: &str, initial| {
        Declaration::new(&format!("{name}.{what}"), &[dim], Split::Copied, initial)
    };
    [part("weight", Initial::Ones), part("bias", Initial::Zeros)]
}

/// A matrix and its bias, which goes with the outputs.
fn matrix(name: &str, shape: [usize; 2], split: Split, initial: Initial) -> [Declaration; 2] {
    let bias = if split == Split::Rows { split } else { Split::Copied };
    [
        Declaration::new(&format!("{name}.weight"), &shape, split, initial),
        Declaration::new(&format!("{name}.bias"), &shape[..1], bias, Initial::Zeros),
    ]
}
