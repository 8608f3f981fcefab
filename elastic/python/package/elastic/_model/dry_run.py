"""A model's sizes without its weights, for `elastic plan`."""

import copy
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

from _elastic import launch

from .tiles import tile_bytes

# bitsandbytes keeps one scale for this many weights.
NF4_BLOCK = 64
# For each logit: its value in the compute dtype and in float32, its log-softmax, and two gradients.
LOGIT_BYTES = 18
# What a layer keeps of each token for its backward pass, in multiples of its matrices' widths.
KEPT_WIDTHS = 3
# What linear attention keeps in addition for each element of its values, without its fast kernels.
LINEAR_ATTENTION_BYTES = 48


def empty_model(skeleton: Any, dtype: torch.dtype, quantized: list[str]) -> Any:
    """Copies a meta-device model to CPU memory that is never written, and so never resident."""
    model = copy.deepcopy(skeleton).to(dtype).to_empty(device="cpu")
    model.tie_weights()
    for layer in map(model.get_submodule, quantized):
        shape = layer.weight.shape
        packed = torch.empty(shape[0], shape[1] // 2, dtype=torch.uint8)
        layer.weight = nn.Parameter(packed, requires_grad=False)
        scales = torch.empty(shape.numel() // NF4_BLOCK)
        layer.weight.quant_state = SimpleNamespace(shape=shape, absmax=scales)
    return model


def activation_bytes(model: Any, args: Any, longest: int) -> int:
    """An estimate for one micro-batch of a `Trainer` with these `args`."""
    config = model.config.get_text_config()
    head = model.get_output_embeddings()
    experts = getattr(config, "num_experts_per_tok", None) or getattr(config, "top_k_experts", 1)
    widths = 0
    for name, weight in model.get_decoder().named_parameters():
        shape = getattr(weight, "quant_state", weight).shape
        if len(shape) > 1 and config.vocab_size not in shape and "lora_" not in name:
            widths += sum(shape[-2:]) * (experts if len(shape) == 3 and "experts" in name else 1)
    kept = KEPT_WIDTHS * widths
    linear_layers = list(getattr(config, "layer_types", None) or ()).count("linear_attention")
    is_new = hasattr(model, "is_activation_checkpointing")
    recomputes = model.is_activation_checkpointing if is_new else model.is_gradient_checkpointing
    recomputes = recomputes or args.gradient_checkpointing
    if recomputes:
        # Only one layer's activations remain, and the input of each layer.
        kept = kept // config.num_hidden_layers + config.num_hidden_layers * config.hidden_size
        linear_layers = min(linear_layers, 1)
    heads = getattr(config, "linear_num_value_heads", 0)
    values = linear_layers * heads * getattr(config, "linear_value_head_dim", 0)
    per_token = kept * (2 if args.bf16 else 4)
    tokens = longest * args.per_device_train_batch_size
    is_tiled = launch.current and launch.current.tiles_loss
    if is_tiled:
        loss = tile_bytes(head, config.vocab_size, tokens)
    else:
        loss = LOGIT_BYTES * len(head.weight) * tokens
    # Whole logits take more than a recomputed layer, and never exist at the same time.
    if is_tiled or not recomputes:
        per_token += LINEAR_ATTENTION_BYTES * values
    return int(per_token * tokens + loss)
