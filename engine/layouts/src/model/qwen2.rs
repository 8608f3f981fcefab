//! Qwen2 and Qwen2.5 (arXiv 2412.15115): a Llama with biases on queries, keys and values. The
//! flavors are the Qwen2.5 base models.

use serde_json::{Value, json};

use super::{
    Block, Declaration, Family, Initial, Outline, Shape, Split,
    hugging_face::{Format, Keys, Pretrained, layer_types},
    layers, llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "qwen2",
    flavors: &["0.5B", "1.5B", "3B", "7B", "14B", "32B", "72B", "debugmodel", "byte-1M"],
    block: Block::Llama { interleaved_rope: false, qk_norm: false },
    shape,
    outline: |shape| Ok(outline(shape)),
    hugging_face: Format {
        model_type: "qwen2",
        architecture: "Qwen2ForCausalLM",
        layer_tensors: &[
            ("self_attn.q_proj.bias", &["attention.wq.bias"], false),
            ("self_attn.k_proj.bias", &["attention.wk.bias"], false),
            ("self_attn.v_proj.bias", &["attention.wv.bias"], false),
        ],
        defaults: config_defaults,
        read: read_config,
        write: write_config,
    },
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let (sizes, norm_eps, enable_weight_tying) = match flavor {
        "0.5B" => ([896, 24, 14, 2, 4864, 151_936], 1e-6, true), // [dim layers heads kv ffn vocab]
        "1.5B" => ([1536, 28, 12, 2, 8960, 151_936], 1e-6, true),
        "3B" => ([2048, 36, 16, 2, 11008, 151_936], 1e-6, true),
        "7B" => ([3584, 28, 28, 4, 18944, 152_064], 1e-6, false),
        "14B" => ([5120, 48, 40, 8, 13824, 152_064], 1e-5, false),
        "32B" => ([5120, 64, 40, 8, 27648, 152_064], 1e-5, false),
        "72B" => ([8192, 80, 64, 8, 29568, 152_064], 1e-5, false),
        _ => (llama3::small_sizes(flavor)?, 1e-6, true),
    };
    Some(Shape { norm_eps, enable_weight_tying, ..llama3::sized(sizes, 1e6) })
}

fn outline(shape: &Shape) -> Outline {
    let mut outline = llama3::outline(shape);
    let bias = |name, size| Declaration::new(name, &[size], Split::Rows, Initial::Zeros);
    for block in &mut outline.blocks {
        block.push(bias("attention.wq.bias", outline.facts.queries));
        block.push(bias("attention.wk.bias", outline.facts.keys));
        block.push(bias("attention.wv.bias", outline.facts.keys));
    }
    outline
}

pub(super) fn config_defaults() -> Value {
    llama3::config_defaults(json!({
        "vocab_size": 151_936,
        "intermediate_size": 22016,
        "num_key_value_heads": 32,
        "max_position_embeddings": 32768,
        "sliding_window": 4096,
        "max_window_layers": 28,
    }))
}

pub(super) fn read_config(keys: &Keys) -> Result<Pretrained, String> {
    let mut model = llama3::read_config(keys)?;
    let (count, first) = (model.shape.n_layers, keys.get("max_window_layers").as_u64());
    let sliding = keys.layer_types("sliding_attention", count)?;
    let sliding =
        sliding.unwrap_or_else(|| layers::text(count, |layer| first <= Some(layer as u64)));
    if !sliding.is_empty() && keys.flag("use_sliding_window")? {
        model.features.sliding_window = keys.count("sliding_window")?;
        model.features.sliding_layers = sliding;
    }
    Ok(model)
}

pub(super) fn write_config(model: &Pretrained) -> Value {
    let own = match model.features.sliding_window {
        0 => json!({"use_sliding_window": false}),
        window => json!({
            "use_sliding_window": true,
            "sliding_window": window,
            "layer_types": layer_types(model),
        }),
    };
    llama3::write_config(model, own)
}
