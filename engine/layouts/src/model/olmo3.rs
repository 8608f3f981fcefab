//! OLMo 3 (arXiv 2512.13961): norms on the outputs of the sublayers instead of their inputs, and on
//! all query and key heads together. Three of four layers have a sliding window and unscaled RoPE.

use serde_json::{Value, json};

use super::{
    Block, Family, Features, Shape, Variant, gemma2,
    hugging_face::{Format, Keys, Pretrained, layer_types},
    layers, llama3,
};

pub(super) const FAMILY: Family = Family {
    name: "olmo3",
    flavors: &["7B", "32B", "debugmodel", "byte-1M"],
    block: Block::Llama { interleaved_rope: false, qk_norm: false },
    variant: Variant { pre_norms: false, post_norms: true, joint_qk_norm: true, ..Variant::LLAMA },
    shape,
    features: |shape, _| Features {
        sliding_window: 4096,
        sliding_layers: layers::all_but_every(shape.n_layers, FULL_ATTENTION_PERIOD),
        sliding_rope_theta: THETA,
        yarn_factor: 8.0,
        yarn_original_seq_len: 8192,
        ..Features::default()
    },
    hugging_face: Format {
        model_type: "olmo3",
        architecture: "Olmo3ForCausalLM",
        layer_tensors: gemma2::NORMS,
        defaults: || {
            llama3::config_defaults(json!({
                "vocab_size": 50304,
                "rms_norm_eps": 1e-5,
                "rope_theta": THETA,
                "pad_token_id": 1,
                "sliding_window": 4096,
            }))
        },
        read,
        write,
    },
    ..llama3::FAMILY
};

const FULL_ATTENTION_PERIOD: usize = 4;
/// The RoPE base that transformers gives the sliding layers, whatever `rope_theta` says.
const THETA: f64 = 5e5;

fn shape(flavor: &str) -> Option<Shape> {
    let sizes = match flavor {
        "7B" => [4096, 32, 32, 32, 11008, 100_278], // dim, layers, heads, KV heads, FFN, vocab
        "32B" => [5120, 64, 40, 8, 27648, 100_278],
        _ => llama3::small_sizes(flavor)?,
    };
    Some(Shape { norm_eps: 1e-6, ..llama3::sized(sizes, THETA) })
}

fn read(keys: &Keys) -> Result<Pretrained, String> {
    keys.only("attention_bias", &[json!(false)])?;
    let (full, theta) = keys.rope_by_layer_type(THETA)?;
    let mut model = llama3::read_config(&full)?;
    let default_layers = layers::all_but_every(model.shape.n_layers, FULL_ATTENTION_PERIOD);
    model.read_sliding_layers(keys, default_layers)?;
    model.features.sliding_rope_theta = theta;
    Ok(model)
}

fn write(model: &Pretrained) -> Value {
    let window = model.features.sliding_window.max(1);
    let own = json!({"sliding_window": window, "layer_types": layer_types(model)});
    let mut config = llama3::write_config(model, own);
    if model.sliding_rope_theta() != THETA {
        let sliding = json!({"rope_type": "default", "rope_theta": model.sliding_rope_theta()});
        // The full layers keep their YaRN, because `rope_scaling` overrides this "default".
        config["rope_parameters"] =
            json!({"full_attention": {"rope_type": "default"}, "sliding_attention": sliding});
    }
    config
}
