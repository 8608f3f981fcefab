//! GPT-2 (Radford et al. 2019): learned positions, norms and matrices with biases. Flavors
//! are OpenAI's, parameter names follow those of the other models.

use serde_json::{Value, json};

use super::{
    Block, Declaration, Elements, Error, Facts, Family, Initial, Outline, Shape, Split, check,
    hugging_face::{Format, Keys, Pretrained},
    llama3::{self, divides},
};

pub(super) const FAMILY: Family = Family {
    name: "gpt2",
    flavors: &["124M", "355M", "774M", "1558M", "debugmodel", "byte-1M"],
    block: Block::Gpt2,
    shape,
    outline,
    hugging_face: Format {
        model_type: "gpt2",
        architecture: "GPT2LMHeadModel",
        layer_tensors: &[],
        defaults: config_defaults,
        read: read_config,
        write: |model| write_config(&model.shape),
    },
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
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

fn outline(shape: &Shape) -> Result<Outline, Error> {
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

fn config_defaults() -> Value {
    json!({
        "vocab_size": 50257,
        "n_positions": 1024,
        "n_embd": 768,
        "n_layer": 12,
        "n_head": 12,
        "layer_norm_epsilon": 1e-5,
        "tie_word_embeddings": true,
        "attn_pdrop": 0.1,
        "embd_pdrop": 0.1,
        "resid_pdrop": 0.1,
    })
}

fn read_config(keys: &Keys) -> Result<Pretrained, String> {
    let tanh_gelu = ["gelu_new", "gelu_pytorch_tanh", "gelu_fast"].map(Value::from);
    keys.only("activation_function", &tanh_gelu)?;
    keys.only("scale_attn_weights", &[json!(true)])?;
    keys.only("scale_attn_by_inverse_layer_idx", &[json!(false)])?;
    keys.only("add_cross_attention", &[json!(false)])?;
    let size = |key, alias| keys.size(if keys.get(alias).is_null() { key } else { alias });
    let (dim, n_heads) = (size("n_embd", "hidden_size")?, size("n_head", "num_attention_heads")?);
    let shape = Shape {
        dim,
        n_layers: size("n_layer", "num_hidden_layers")?,
        n_heads,
        n_kv_heads: n_heads,
        hidden_dim: keys.optional_size("n_inner")?.or(Some(4 * dim)),
        norm_eps: keys.number("layer_norm_epsilon")?,
        max_seq_len: Some(size("n_positions", "max_position_embeddings")?),
        rope_theta: None,
        ..Shape::default()
    };
    let dropout = keys.dropout(&["attn_pdrop", "embd_pdrop", "resid_pdrop"]);
    Ok(Pretrained { shape, dropout, ..Pretrained::default() })
}

fn write_config(shape: &Shape) -> Value {
    json!({
        "activation_function": "gelu_new",
        "n_embd": shape.dim,
        "n_inner": shape.hidden_dim(),
        "n_layer": shape.n_layers,
        "n_head": shape.n_heads,
        "n_positions": shape.max_seq_len,
        "layer_norm_epsilon": shape.norm_eps,
        "attn_pdrop": 0.0,
        "embd_pdrop": 0.0,
        "resid_pdrop": 0.0,
    })
}
