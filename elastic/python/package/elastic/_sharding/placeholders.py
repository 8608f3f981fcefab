"""Sharded weights read as zeros in an iteration of an `Accelerator` loop that ends no step.

That is harmless while the results stay in tensors that are dropped or undone. This module
follows the zeros, to see whether they leave as a number, go into a file or stay in a variable.
"""

from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakSet

import torch
from torch.overrides import TorchFunctionMode

from .._base.tensors import tensors_in
from .._model.absent import METADATA, POINTERS, StandIn

EXPORTS = POINTERS | {"numpy", "__array__", "tolist", "__reduce_ex__", "__dlpack__"}
NUMBERS = set("item __float__ __int__ __bool__ __format__ __repr__ equal allclose".split())


class Placeholders(TorchFunctionMode):
    def __init__(self, on_escape: Callable[[bool], None]) -> None:
        """`on_escape` is called when zeros escape, with `True` if a whole tensor is exported."""
        super().__init__()
        self.on_escape = on_escape
        self.storages = WeakSet[torch.UntypedStorage]()
        self.reads = 0

    def add(self, zeros: torch.Tensor) -> torch.Tensor:
        self.reads += 1
        self.storages.update(storages_of(zeros))
        return zeros

    def check_kept(self, values: Iterable[object]) -> None:
        """Reports zeros left in `values`: variables of the script that are not rolled back."""
        tensors = [value for value in values if type(value) is torch.Tensor]
        if any(storage in self.storages for storage in storages_of(tensors)):
            self.on_escape(False)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        reads = self.reads
        result = func(*args, **(kwargs or {}))
        if not self.reads or name in METADATA:
            return result
        if self.reads > reads or any(one in self.storages for one in storages_of((args, kwargs))):
            if name in EXPORTS | NUMBERS:
                self.on_escape(name in EXPORTS)
            self.storages.update(storages_of(args[0] if result is None else result))
        return result


def storages_of(value: object) -> list[torch.UntypedStorage]:
    with torch._C.DisableTorchFunction():
        tensors = (one for one in tensors_in(value) if not isinstance(one, StandIn))
        return [one.untyped_storage() for one in tensors if one.layout == torch.strided]
