"""Saves the script's modules, tensors and arrays that are too large for a slot, such as an EMA.

Their values become named tensors of the training state, as if they were in `state=`. The ranks
share the writing of a checkpoint, so all must begin to save a value in the same step.
"""

from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from .._base.tensors import tensors_in
from .state import map_leaves

# `Entry.into` of such a slot. This, `MODULE` and `ARRAY` are part of the stored state.
LARGE = "<large>"
# The key under which a module's tree has its own numbers.
MODULE = "<numbers>"
# The key under which a NumPy array's tree has its values.
ARRAY = "<array>"
# A container with more items is a dataset or a log.
MAX_TENSORS = 4096
SCALARS = (type(None), bool, int, float, str)


def weights_of(value: Any) -> list[Tensor]:
    """The tensors that a module, a container or a tensor consists of, without any buffers."""
    items = [as_tensor(value)]
    if isinstance(value, nn.Module):
        items = list(value.parameters())
    elif isinstance(value, dict | list | tuple) and len(value) <= MAX_TENSORS:
        items = list(dict.values(value) if isinstance(value, dict) else value)
    return [one for one in items if isinstance(one, Tensor)]


def as_tensor(value: Any) -> Any:
    """An alias of a NumPy array of numbers, or else the value."""
    if type(value) is np.ndarray and value.flags.writeable and value.flags.c_contiguous:
        with suppress(TypeError, ValueError):
            return torch.from_numpy(value)
    return value


def numbers_of(module: nn.Module) -> dict[str, Any]:
    """A module's counters and rates."""
    return {name: one for name, one in vars(module).items() if type(one) in (int, float)}


def contents_of(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return {ARRAY: as_tensor(value)}
    if not isinstance(value, nn.Module):
        return value
    return {
        MODULE: numbers_of(value),
        **dict(value.named_parameters()),
        **dict(value.named_buffers()),
    }


def tree_of(value: Any) -> Any:
    """The value with aliases of its tensors. `None` if it has none, or is not plain data."""
    if isinstance(value, dict | list | tuple) and len(value) > MAX_TENSORS:
        return None
    leaves: list[Any] = []
    map_leaves(contents_of(value), "", lambda _, leaf: leaves.append(leaf))
    tensors = [one for one in leaves if type(one) not in SCALARS]
    if not 0 < len(tensors) <= MAX_TENSORS or not all(map(is_dense, tensors)):
        return None
    return map_leaves(contents_of(value), "", alias)


def value_of(tree: Any) -> Any:
    """The inverse of `tree_of`, except for a module."""
    return tree[ARRAY].numpy() if isinstance(tree, dict) and ARRAY in tree else tree_of(tree)


def is_dense(value: Any) -> bool:
    is_plain = type(value) in (Tensor, nn.Parameter) and value.layout == torch.strided
    return is_plain and not (value.is_meta or value.is_quantized or value.grad_fn)


def alias(_: str, leaf: Any) -> Any:
    return leaf.detach() if isinstance(leaf, Tensor) else leaf


def outline(value: Any) -> list[tuple[str, tuple[int, ...]]]:
    return [(str(one.dtype), tuple(one.shape)) for one in tensors_in(value)]


def fill(target: Any, tree: Any) -> bool:
    """Writes a tree into a value of the same form. Returns whether it has that form."""
    own = contents_of(target)
    if outline(own) != outline(tree):
        return False
    if isinstance(target, nn.Module):
        vars(target).update(tree[MODULE])
    elif without_tensors(own) != without_tensors(tree):
        return False
    for tensor, values in zip(tensors_in(own), tensors_in(tree), strict=True):
        if tensor.data_ptr() != values.data_ptr():
            with torch.inference_mode(tensor.is_inference()):
                tensor.data.copy_(values)
    return True


def without_tensors(tree: Any) -> Any:
    return map_leaves(tree, "", lambda _, leaf: None if isinstance(leaf, Tensor) else leaf)


def is_update(old: Any, new: Any, is_early: bool) -> bool:
    """Whether a change updates weights, and neither extends a log nor keeps a batch or a sample.

    `is_early` holds until the end of step 1, in which many scripts create their averages.
    """
    if isinstance(new, nn.Module):
        return bool(weights_of(new)) and (is_early or old is None or type(old) is type(new))
    if isinstance(new, Tensor | np.ndarray) and isinstance(old, Tensor | np.ndarray):
        return bool(old.shape == new.shape)
    if isinstance(new, dict | list | tuple) and isinstance(old, dict | list | tuple):
        return len(old) == len(new) or (is_early and not old and isinstance(new, dict))
    return is_early or (old is None and isinstance(new, dict))


def is_copy_of(value: Any, weights: list[Tensor]) -> bool:
    """Whether the value has the form of some of the weights, or of all in one vector."""
    shapes = {one.shape for one in weights} | {(sum(one.numel() for one in weights),)}
    own = weights_of(value)
    return bool(own) and all(one.is_floating_point() and one.shape in shapes for one in own)


def name_of(path: tuple[Any, ...]) -> str:
    return "/".join(map(str, path))
