"""Builds any language model of transformers at a tiny size, from its default configuration."""

import copy
import re
from contextlib import suppress
from typing import Any

import torch
import transformers
from other_models import MULTIMODAL, SECTIONS, TEXT, TEXT_ONLY
from transformers.models.auto import modeling_auto

CLASSES = {
    **modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    **modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES,
}
IDS = torch.arange(40, 52)[None]
MAX_PARAMETERS = 12_000_000
# The first pattern that matches a key gives its value.
SIZES = {
    "vocab_size.*": 264,
    "index(er)?_kv_heads|num_group|topk_group|ngram_vocab_size_base": 1,
    "(n|num)_shared_experts?|n_groups?|mamba_n_groups": 1,
    "num_kv_shared_layers|num_nextn_predict_layers|num_mtp_layers": 0,
    "first_k_dense_replace|num_dense_layers": 1,
    "(moe_)?(n|num)_(routed_|local_)?experts|zero_expert_num": 4,
    "num_experts_per_tok(en)?|(moe_)?top_?k(_experts)?|moe_k": 2,
    "mamba_(n|num)_heads": 4,
    ".*(heads|n_head|num_query_groups)": 2,
    "qk_(rope|nope)_head_dim": 8,
    ".*head_(dim|size)|mamba_d_head|d_head|d_kv|kv_channels|dim_head": 16,
    ".*(_layers|_layer|depth)": 2,
    ".*(intermediate_size|ffn_dim|ffn_hidden_size|d_ff|dff|d_inner|n_inner).*|dim_ff": 32,
    "mamba_d_ssm": 64,
    ".*(hidden_size|d_model|n_embd|embed_dim|emb_dim|embedding_(size|dim)|hidden_dim|proj_dim)": 32,
    "vision_output_dim|projector_(in|out)put_dim|codebook_dim": 32,
    "lru_width|projection_dim|dim|width": 32,
    ".*(_rank|state_size|d_state|per_layer_input)|rotary_dim": 8,
    ".*chunk_size": 16,
    "max_position_embeddings|n_positions": 128,
}

ZAMBA = {"num_hidden_layers": 4, "layers_block_type": ["mamba", "hybrid"] * 2}
# What some text models need beyond that.
SPECIAL: dict[str, dict[str, Any]] = {
    "dbrx": {"attn_config": {"kv_n_heads": 2, "rope_theta": 1e4, "clip_qkv": 8.0}},
    "deepseek_ocr2": {"mlp_layer_types": ["dense", "sparse"]},
    "dory": {
        "n_input_layers": 1,
        "n_recurrent_layers": 1,
        "n_output_layers": 1,
        "num_hidden_layers": 3,
    },
    "lfm2_moe": {"layer_types": ["conv", "full_attention"]},
    "mamba2": {"num_heads": 4},
    "mimo_v2_flash": {"num_key_value_heads": 1},
    "reformer": {"is_decoder": True, "axial_pos_embds": False},
    "step3p7": {"sliding_window": 8},
    "xmod": {"default_language": "en_XX"},
    "zamba": ZAMBA | {"attention_hidden_size": 64, "attention_head_dim": 32},
    "zamba2": ZAMBA | {"attention_hidden_size": 64, "attention_head_dim": 32, "kv_channels": 16},
    "zaya": {"num_experts_per_tok": 1},
}


def shrunk(config: dict[str, Any], layers: int) -> dict[str, Any]:
    """The keys that make a configuration tiny."""
    small: dict[str, Any] = {}
    depth = config.get("num_hidden_layers") or config.get("num_layers")
    for key, value in config.items():
        size = next((size for keys, size in SIZES.items() if re.fullmatch(keys, key)), None)
        if key == "per_layer_config":
            small[key] = {}
        elif key.endswith("_config") and isinstance(value, dict):
            kind = {"model_type": value["model_type"]} if value.get("model_type") else {}
            small[key] = kind | shrunk(value, layers) if kind else value | shrunk(value, layers)
        elif key.endswith(("_token_id", "_token_index")) and type(value) is int and value > 255:
            small[key] = 256 + len(small) % 8
        elif isinstance(value, list) and len(value) == depth:
            kinds = [it for at, it in enumerate(value) if it not in value[:at]]
            small[key] = [size if size and type(it) is int else it for it in kinds * layers][
                :layers
            ]
        elif size is not None and type(value) is int and value > 0:
            small[key] = layers if value == depth and key.endswith("layers") else size
        elif value is None and re.fullmatch("num_key_value_heads|head_dim|.*_experts|.*_tok", key):
            small[key] = size
        elif key == "rope_parameters" and "mrope_section" in (value or ()):
            small[key] = value | {"mrope_section": [2, 3, 3], "partial_rotary_factor": 1.0}
    return small


def logits(model: Any) -> torch.Tensor:
    inputs = {"decoder_input_ids": IDS} if model.config.is_encoder_decoder else {}
    with torch.no_grad():
        return model.eval()(input_ids=IDS, use_cache=False, **inputs).logits.float()


def build(kind: str) -> Any:
    """A model with random values in all weights, or `None` if it does not run at a tiny size."""

    def attempts() -> Any:
        if kind in MULTIMODAL:
            text, vision = MULTIMODAL[kind]
            yield lambda: {"text_config": TEXT | text, "vision_config": dict(vision)}
        if kind in TEXT_ONLY:
            yield lambda: {k: v for k, v in (TEXT | TEXT_ONLY[kind]).items() if v is not None}
        for layers in (2, 4):
            for extra in ({}, {"head_dim": 8}, {"rope_parameters": SECTIONS}):
                yield lambda: with_text(default(layers), extra)  # noqa: B023

    def default(layers: int) -> dict[str, Any]:
        return shrunk(transformers.AutoConfig.for_model(kind).to_dict(), layers)

    def with_text(settings: dict[str, Any], extra: dict[str, Any]) -> dict[str, Any]:
        settings.get("text_config", settings).update(copy.deepcopy(extra | SPECIAL.get(kind, {})))
        return settings

    for settings in attempts():
        with suppress(Exception):
            config = transformers.AutoConfig.for_model(kind, **settings())
            published = getattr(transformers, CLASSES[kind])
            with torch.device("meta"):
                if published(config).num_parameters() > MAX_PARAMETERS:
                    continue
            torch.manual_seed(0)
            model = published(config).float()
            # Norms and biases start as constants, which would hide a mix-up.
            for weight in model.parameters():
                weight.data += 0.1 * torch.randn_like(weight)
            if logits(model).isfinite().all():
                return model
    return None
