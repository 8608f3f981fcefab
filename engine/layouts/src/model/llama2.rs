//! Llama 2 (arXiv 2307.09288) and TinyLlama (arXiv 2401.02385): Llama 3's architecture with
//! unscaled RoPE of base 10,000.

use super::{Family, Shape, llama3};

pub(super) const FAMILY: Family = Family {
    name: "llama2",
    flavors: &["7B", "13B", "70B", "TinyLlama-1.1B", "debugmodel", "byte-1M"],
    shape,
    ..llama3::FAMILY
};

fn shape(flavor: &str) -> Option<Shape> {
    let sizes = match flavor {
        "7B" => [4096, 32, 32, 32, 11008, 32000], // dim, layers, heads, KV heads, FFN, vocab
        "13B" => [5120, 40, 40, 40, 13824, 32000],
        "70B" => [8192, 80, 64, 8, 28672, 32000],
        "TinyLlama-1.1B" => [2048, 22, 32, 4, 5632, 32000],
        _ => llama3::small_sizes(flavor)?,
    };
    Some(llama3::sized(sizes, 1e4))
}
