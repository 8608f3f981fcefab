"""Records where a model's tensors lie in its files. `published/layout.rs` documents the fields.

transformers' own code for saving runs on tensors without values, and its results are views.
"""

import re
import sys
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from . import frozen
from .state import uncompiled

# What PEFT's wrappers add to a name.
WRAPPERS = re.compile(r"\.(base_layer|token_adapter|original_module|modules_to_save\.[^.]+)(?=\.)")


class Tracer(TorchFunctionMode):
    """Keeps views as they are, and notes what is concatenated."""

    def __init__(self) -> None:
        self.joined: dict[Tensor, tuple[list[Tensor], int]] = {}

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = args[0] if func is Tensor.contiguous else func(*args, **kwargs or {})
        if func is torch.cat:
            self.joined[result] = list(args[0]), (kwargs or {}).get("dim", 0)
        return result


def describe_layout(base: Any, before: Any, after: Any, keys: dict[int, str]) -> dict[str, Any]:
    """`before` and `after` are `base` without values, as the source and the job configure it."""
    live: dict[str, Tensor] = {}
    for name, tensor in base.state_dict(keep_vars=True).items():
        plain = WRAPPERS.sub("", uncompiled(name))
        if plain not in live or ".modules_to_save." in name:
            live[plain] = tensor
    shapes, ties = shapes_and_ties(after)
    old_shapes, old_ties = shapes_and_ties(before)
    tensors: dict[str, Any] = {}
    for name, shape in shapes.items():
        is_new = old_shapes.get(name) != shape or (name in old_ties and name not in ties)
        is_plain = type(live.get(name)) in (Tensor, nn.Parameter)
        key = keys.get(id(live[name])) if is_plain else None
        tensors[name] = {"key": key, "shape": shape, "is_new": is_new, "pieces": []}
    for name, module in base.named_modules():
        own = tensors.get(WRAPPERS.sub("", uncompiled(f"{name}.weight")))
        if (
            own
            and own["key"]
            and hasattr(module, "trainable_tokens_delta")
            and not frozen.are_saved()
        ):
            own["tokens"] = without_tokens(module)
    stored = trace(base, after, tensors)
    old = stored if before is after else trace(base, before, {})
    # A script may delete a part that it does not run, such as a vision encoder, but not a layer.
    decoder = after.get_decoder() if hasattr(after, "get_decoder") else after
    layers = {id(tensor) for tensor in decoder.parameters()}
    lacking = (n for n, p in after.named_parameters() if id(p) in layers and n not in live)
    return {
        "layout": {"tensors": tensors, "ties": ties, "removed": sorted(old - stored)},
        "layers": getattr(after.config.get_text_config(), "num_hidden_layers", None),
        "lacking": next((name for name in lacking if re.search(r"\.\d+\.", name)), None),
    }


def shapes_and_ties(model: Any) -> tuple[dict[str, list[int]], dict[str, str]]:
    # A module that the model uses in several places counts once, as it does for PEFT.
    modules, first = dict(model.named_modules()), dict[int, str]()
    state = model.state_dict(keep_vars=True)
    state = {name: it for name, it in state.items() if name.rpartition(".")[0] in modules}
    # transformers stores the tensor that the others are tied to.
    for name in sorted(state, key=getattr(model, "all_tied_weights_keys", {}).__contains__):
        first.setdefault(id(state[name]), name)
    ties = {name: first[id(it)] for name, it in state.items() if first[id(it)] != name}
    return {name: list(it.shape) for name, it in state.items()}, ties


def without_tokens(adapter: Any) -> tuple[list[int], str] | None:
    """A script may initialize the rows that it trains. Only the others must be the source's."""
    weight, rows = (
        adapter.get_base_layer().weight.data,
        adapter.token_indices[adapter.active_adapters[0]],
    )
    if weight.is_meta:
        return None
    weight = weight.to("cpu", torch.bfloat16, copy=True)
    weight[rows] = 0
    return [int(row) for row in rows], frozen.checksum(weight)


def trace(base: Any, model: Any, tensors: dict[str, Any]) -> set[str]:
    """Returns the stored names, and adds the pieces to `tensors`."""
    state = {n: torch.empty(it.shape, device="meta") for n, it in model.state_dict().items()}
    names = {tensor: name for name, tensor in state.items()}
    # A quantizer's conversions cannot be reversed, but the architecture's own can.
    if not getattr(base, "hf_quantizer", None):
        model._weight_conversions = getattr(base, "_weight_conversions", None)
    # transformers 4 converts nothing.
    loading = sys.modules.get("transformers.core_model_loading")
    with Tracer() as tracer:
        stored = loading.revert_weight_conversion(model, state) if loading else state
    for name, whole in stored.items():
        parts, dim = tracer.joined.get(whole, ([whole], 0))
        offsets, pieces = [0] * whole.ndim, []
        for part in parts:
            pieces.append(
                piece_of(part, name, names, {"shape": whole.shape, "offsets": [*offsets]})
            )
            if len(parts) > 1:
                offsets[dim] += part.shape[dim]
        if None in pieces:
            # Under a name of its own, it cannot be taken for the loaded tensor.
            piece = {"name": name, "offsets": [0] * whole.ndim, "at": [0] * whole.ndim}
            piece |= {"shape": whole.shape, "sizes": whole.shape}
            tensors[f"stored {name}"] = {"shape": whole.shape, "pieces": [piece]}
            continue
        for loaded, piece in filter(None, pieces):
            if piece not in (own := tensors.get(loaded, {}).get("pieces", [])):
                own.append(piece)
    return set(stored)


def piece_of(view: Tensor, stored: str, names: dict[Tensor, str], piece: dict[str, Any]) -> Any:
    """The loaded tensor's name, and the piece. `None` unless `view` is a block of that tensor."""
    loaded = view if view in names else view._base
    if loaded is None or loaded not in names or loaded.ndim - view.ndim not in (0, 1):
        return None
    strides = loaded.stride()[loaded.ndim - view.ndim :]
    if view.stride() not in (strides, (*strides[:-2], *strides[:-3:-1])):
        return None
    at = [
        int(it)
        for it in np.unravel_index(int(view.storage_offset()), [n or 1 for n in loaded.shape])
    ]
    if view.ndim < loaded.ndim:
        # One piece stands for all experts.
        stored, count = re.subn(rf"\.{at[0]}\.(?!(.*\.)?\d+\.)", ".*.", stored)
        at[0] *= 1 - count
    piece |= {"name": stored, "sizes": view.shape, "at": at}
    return names[loaded], piece | {"is_transposed": view.stride() != strides}
