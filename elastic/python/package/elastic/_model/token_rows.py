"""Trains single rows of an embedding or a head, as PEFT's `trainable_token_indices` selects them.

PEFT copies the whole matrix for each call, and computes its whole gradient. Both take gigabytes,
and a tiled loss calls the head for each tile. Here, the rows replace their part of the output.
"""

import functools
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional


def splice_rows(model: nn.Module) -> bool:
    """Changes the model's layers with trained rows. Returns whether it has any."""
    layers: list[Any] = [it for it in model.modules() if hasattr(it, "trainable_tokens_delta")]
    for layer in layers:
        layer.forward = functools.partial(forward, layer)
    return bool(layers)


def forward(layer: Any, inputs: Tensor) -> Tensor:
    names = [name for name in layer.active_adapters if name in layer.trainable_tokens_delta]
    base = layer.base_layer
    is_plain = not (layer.disable_adapters or layer.merged) and len(names) == 1
    if not is_plain or not isinstance(base, nn.Linear | nn.Embedding):
        output: Tensor = type(layer).forward(layer, inputs)
        return output
    ids = tuple(layer.token_indices[names[0]])
    rows = layer.trainable_tokens_delta[names[0]].to(base.weight)
    tokens, places = lookup(ids, len(base.weight), rows.device)
    if isinstance(base, nn.Linear):
        bias = None if base.bias is None else base.bias[tokens]
        logits = functional.linear(inputs, base.weight, base.bias)
        return logits.index_copy_(-1, tokens, functional.linear(inputs, rows, bias))
    place = places[inputs]
    padding = ids.index(base.padding_idx) if base.padding_idx in ids else None
    trained = functional.embedding(place.clamp(min=0), rows, padding)
    output = torch.where(place[..., None] < 0, functional.embedding(inputs, base.weight), trained)
    # Earlier versions of PEFT scale nothing.
    scale = getattr(layer, "_get_embed_scale", lambda: None)()
    return output if scale is None else output * scale.to(output.dtype)


@functools.lru_cache(maxsize=4)
@torch.inference_mode(False)
def lookup(ids: tuple[int, ...], vocabulary: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """The `ids`, and each token's place among them, or -1. A copy to the GPU would wait for it."""
    tokens = torch.tensor(ids)
    places = torch.full((vocabulary,), -1).index_copy_(0, tokens, torch.arange(len(ids)))
    return tokens.to(device), places.to(device)
