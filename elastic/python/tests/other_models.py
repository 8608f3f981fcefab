"""Tiny random versions of popular models that the engine refuses."""

from typing import Any

import torch
import transformers
from commands import TINY, write_tokenizer

TEXT = TINY | {"head_dim": 16, "num_hidden_layers": 2, "pad_token_id": 257}
EXPERTS = {"moe_intermediate_size": 16, "num_experts_per_tok": 2}
LINEAR_ATTENTION = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
}
QWEN_EXPERTS = EXPERTS | {"num_experts": 4, "shared_expert_intermediate_size": 16}
SECTIONS = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 3, 3]}
MROPE = {"rope_parameters": SECTIONS}
MAMBA = {"mamba_n_heads": 4, "mamba_d_head": 16, "mamba_d_state": 8, "mamba_chunk_size": 16}
GEMMA = {
    "layer_types": ["sliding_attention", "full_attention"],
    "vocab_size_per_layer_input": 264,
    "hidden_size_per_layer_input": 8,
}
NEMOTRON = {
    "num_hidden_layers": None,
    "layers_block_type": ["mamba", "attention", "moe"],
    "mamba_num_heads": 4,
    "mamba_head_dim": 16,
    "n_groups": 1,
    "ssm_state_size": 8,
    "chunk_size": 16,
    "n_routed_experts": 4,
    "moe_shared_expert_intermediate_size": 16,
}
# The last two layers reuse the keys and values of the first two.
GEMMA4 = GEMMA | {"global_head_dim": 16, "num_hidden_layers": 4, "num_kv_shared_layers": 2}
GEMMA4 |= {"layer_types": GEMMA["layer_types"] * 2}
# The model type, and what it needs beyond `TEXT`.
TEXT_ONLY: dict[str, dict[str, Any]] = {
    "bloom": {},
    "cohere2": {},
    "exaone4": {},
    "falcon": {"head_dim": None},
    "gemma": {},
    "gemma3n_text": GEMMA | {"num_kv_shared_layers": 0, "laurel_rank": 4},
    "glm4": {},
    "glm4_moe": EXPERTS | {"n_routed_experts": 4},
    "gpt_neox": {},
    "granitemoehybrid": MAMBA | {"layer_types": ["mamba", "attention"], "num_local_experts": 4},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "ministral3": {},
    "nemotron_h": EXPERTS | NEMOTRON,
    "olmo2": {},
    "olmoe": EXPERTS | {"num_experts": 4},
    "opt": {"ffn_dim": 32, "word_embed_proj_dim": 32},
    "phi": {},
    "qwen2_moe": QWEN_EXPERTS,
    "qwen3_next": QWEN_EXPERTS | LINEAR_ATTENTION,
    "stablelm": {},
    "starcoder2": {},
}
VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
VISION |= {"num_attention_heads": 2}
QWEN_VISION = {"hidden_size": 16, "intermediate_size": 16, "depth": 1, "num_heads": 2}
QWEN_VISION |= {"out_hidden_size": 32}
# The same for the text model, and the vision model's configuration.
MULTIMODAL: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "gemma4": (GEMMA4, VISION | {"num_key_value_heads": 2, "head_dim": 8}),
    "llava": ({"model_type": "llama"}, VISION | {"model_type": "clip_vision_model"}),
    "mistral3": ({"model_type": "ministral3"}, VISION | {"model_type": "pixtral", "head_dim": 8}),
    "qwen2_5_vl": (MROPE, QWEN_VISION),
    "qwen3_5": (LINEAR_ATTENTION, QWEN_VISION),
    "qwen3_5_moe": (LINEAR_ATTENTION | QWEN_EXPERTS, QWEN_VISION),
    "qwen3_vl": (MROPE, QWEN_VISION),
    "qwen3_vl_moe": (MROPE | EXPERTS | {"num_experts": 4}, QWEN_VISION),
}


def write_other_model(kind: str, folder: str = "model", dtype=torch.float32, **sizes: Any) -> Any:
    torch.manual_seed(0)
    auto: Any = transformers.AutoModelForCausalLM
    if kind in MULTIMODAL:
        text, vision = MULTIMODAL[kind]
        settings = {"text_config": TEXT | text | sizes, "vision_config": dict(vision)}
        auto = transformers.AutoModelForImageTextToText
    else:
        settings = TEXT | TEXT_ONLY[kind] | sizes
        settings = {key: value for key, value in settings.items() if value is not None}
    model = auto.from_config(transformers.AutoConfig.for_model(kind, **settings), dtype=dtype)
    model.save_pretrained(folder)
    write_tokenizer(folder)
    return model.eval()
