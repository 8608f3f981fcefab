//! Parses the tensor names in a PEFT adapter's file, and maps them to names in the base model.

/// The embedding in transformers, by the last part of its name.
const EMBEDDINGS: [&str; 7] = [
    "embed_tokens",
    "wte",
    "word_embeddings",
    "embed_in",
    "embeddings",
    "tok_embeddings",
    "tokens_embed",
];
pub(super) const HEAD: &str = "lm_head";
/// The parts of a multimodal model that are not loaded.
const VISION: [&str; 3] = ["vision_tower.", "vision_model.", "multi_modal_projector."];
/// Substrings that mark the tensors that VeLoRA and MonteCLoRA need only for training.
const TRAINING_STATE: [&str; 2] = [".lora_velora_", ".lora_monteclora_"];
/// Mixtral's names in transformers, and in its published files.
const MIXTRAL: [(&str, &str); 4] = [
    (".mlp.experts.*.gate_proj.", ".block_sparse_moe.experts.*.w1."),
    (".mlp.experts.*.down_proj.", ".block_sparse_moe.experts.*.w2."),
    (".mlp.experts.*.up_proj.", ".block_sparse_moe.experts.*.w3."),
    (".mlp.gate.", ".block_sparse_moe.gate."),
];
/// The two parts of PEFT's wrapper for `modules_to_save`, which it may save beside the module.
pub(super) const WRAPPED: [&str; 2] = [".modules_to_save.", ".original_module."];
const PARTS: [(&str, Part); 8] = [
    (".lora_A.weight", Part::A),
    (".lora_B.weight", Part::B),
    (".lora_embedding_A", Part::A),
    (".lora_embedding_B", Part::B),
    (".lora_B.bias", Part::Bias),
    (".lora_magnitude_vector", Part::Magnitude),
    (".lora_magnitude_vector.weight", Part::Magnitude),
    (".token_adapter.trainable_tokens_delta", Part::Tokens),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    A,
    B,
    /// The bias of `B`, which the setting `lora_bias` adds.
    Bias,
    /// DoRA's length of each output's weights.
    Magnitude,
    /// The rows of trained tokens.
    Tokens,
    /// A full tensor that replaces one of the base model's.
    Whole,
}

/// [`split`] for a model that is loaded without its vision encoder, for which it returns `None`.
pub(super) fn parse(key: &str) -> Option<(&str, Part)> {
    split(key).filter(|(name, _)| {
        let inner = name.strip_prefix("model.").unwrap_or(name);
        !VISION.iter().any(|part| inner.starts_with(part))
    })
}

/// Splits a key into the module's name in transformers (the tensor's, for [`Part::Whole`]) and the
/// part. Returns `None` for state that only training uses.
pub(super) fn split(key: &str) -> Option<(&str, Part)> {
    let name = key.strip_prefix("base_model.model.").unwrap_or(key);
    if TRAINING_STATE.iter().any(|part| name.contains(part)) {
        return None;
    }
    let part = PARTS.iter().find_map(|(end, part)| Some((name.strip_suffix(end)?, *part)));
    Some(part.unwrap_or((name, Part::Whole)))
}

/// A name without PEFT's wrappers.
pub(super) fn unwrapped(name: &str) -> String {
    let parts = name.split('.').filter(|part| !["base_layer", "token_adapter"].contains(part));
    Vec::from_iter(parts).join(".")
}

/// Whether a name in a list such as `target_modules` selects a module in PEFT: by its last parts.
pub fn is_selected(module: &str, target: &str) -> bool {
    module.strip_suffix(target).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether PEFT's `ensure_weight_tying` acts on this name. It does not know GPT-2's `wte`.
pub(super) fn is_tied_by_peft(name: &str) -> bool {
    ["embed_tokens", HEAD].contains(&last_part(name))
}

/// Whether a module, or its weight, is the embedding.
pub(super) fn is_embedding(name: &str) -> bool {
    EMBEDDINGS.contains(&last_part(name))
}

/// Whether a module, or its weight, is the output head.
pub(super) fn is_head(name: &str) -> bool {
    last_part(name) == HEAD
}

/// Whether a module's weight is `[inputs, outputs]`, as in embeddings and GPT-2's layers.
pub(super) fn is_transposed(module: &str) -> bool {
    is_embedding(module)
        || ["wpe", "c_attn", "q_attn", "c_proj", "c_fc"].contains(&last_part(module))
}

pub(super) fn last_part(name: &str) -> &str {
    name.trim_end_matches(".weight").rsplit('.').next().unwrap_or_default()
}

/// The names under which a model's files may store the tensor that transformers calls `name`.
pub(super) fn stored_names(name: &str) -> Vec<String> {
    let name = name.strip_prefix("language_model.").unwrap_or(name);
    let name = name.replacen("model.language_model.", "model.", 1);
    // GPT-2's published files have no prefix.
    let mut names = vec![name.trim_start_matches("transformer.").to_owned()];
    for (in_memory, published) in MIXTRAL {
        names.extend([name.replace(in_memory, published), name.replace(published, in_memory)]);
    }
    // An adapter of `AutoModel`, which has no head, lacks the prefix.
    names.extend(["", "model.", "transformer."].map(|prefix| format!("{prefix}{name}")));
    names
}
