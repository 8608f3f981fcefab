"""Takes apart what wraps the tensors of an optimizer's state: tensor subclasses, and objects.

The inner tensors are then saved and sent like all others, and arrive on the receiver's own device.
"""

from collections import Counter
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .._base.exceptions import Unsavable
from .._base.tensors import tensors_in
from .absent import storage_id
from .restorable import SCALARS, allow, class_name

# The methods with which a class decides for itself how it is pickled.
PICKLING = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__getnewargs__")


class Subclass(NamedTuple):
    """A tensor subclass without its inner tensors. A skeleton stores it as a plain tuple."""

    kind: Any
    inner: list[str]
    context: Any
    shape: list[int]
    strides: list[int]

    def rebuild(self, inner: dict[str, Tensor]) -> Any:
        if hasattr(self.kind, "__tensor_unflatten__"):
            size, strides = torch.Size(self.shape), tuple(self.strides)
            return self.kind.__tensor_unflatten__(inner, self.context, size, strides)
        tensor = inner["data"].as_subclass(self.kind)
        vars(tensor).update(self.context)
        return tensor


def split_subclass(entry: str, tensor: Any) -> tuple[Subclass, dict[str, Tensor]]:
    """Uses PyTorch's protocol for subclasses that wrap other tensors, as torchao's states do."""
    kind = type(tensor)
    refusal = f"{entry} holds an instance of {class_name(kind)}, which cannot be saved"
    if hasattr(kind, "__tensor_flatten__"):
        names, context = tensor.__tensor_flatten__()
        inner = {name: getattr(tensor, name) for name in names}
    elif kind.__torch_dispatch__ is Tensor.__torch_dispatch__:
        inner, context = {"data": tensor.as_subclass(Tensor)}, dict(vars(tensor))
    else:
        raise Unsavable(f"{refusal}: use plain tensors, or give the class __tensor_flatten__")
    if kind not in torch.serialization.get_safe_globals():
        raise Unsavable(f"{refusal}: use plain tensors, or {allow([kind])}")
    return Subclass(kind, list(inner), context, list(tensor.shape), list(tensor.stride())), inner


def is_record(value: object) -> bool:
    """Whether the object only has tensors and plain data as attributes, like GaLore's projector."""
    kind = type(value)
    fields = getattr(value, "__dict__", None)
    if type(fields) is not dict or callable(value) or isinstance(value, Tensor):
        return False
    if any(getattr(kind, name, None) is not getattr(object, name, None) for name in PICKLING):
        return False
    return all(map(is_plain, fields.values()))


def separable_records(values: list[object]) -> set[int]:
    """The `id` of each record whose tensors share no memory, which only pickling would preserve."""
    objects = [one for one in values if hasattr(one, "__dict__") and not isinstance(one, Tensor)]
    if not all(map(is_record, objects)):
        return set()  # Another kind of object may refer to a record, or to its memory.
    storages = {id(one): [*map(storage_id, tensors_in(vars(one)))] for one in objects}
    users = Counter(chain.from_iterable(storages.values()))
    return {key for key, own in storages.items() if own and all(users[one] == 1 for one in own)}


def is_plain(value: Any) -> bool:
    if type(value) in (list, tuple, dict):
        return all(map(is_plain, value.values() if type(value) is dict else value))
    if type(value) is Tensor:
        return bool(value.layout == torch.strided)
    return type(value) in (*SCALARS, torch.dtype, torch.device, torch.Size)
