"""Undoes what a pass does to the objects that a script keeps outside its model."""

import sys
import sysconfig
from collections import UserDict, deque
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from itertools import accumulate
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from .._data.batches import Generators
from .._model.isolation import restore
from .source import LIBRARIES, names_in

# A snapshot may precede every micro-batch. The nearest objects and the smallest tensors are kept.
MAX_OBJECTS = 20_000
MAX_BYTES = 64 << 20
# Of a container that is restored, and of one whose items are restored too.
MAX_ITEMS = 10_000
MAX_ENTERED = 256
INSTALLED = (sysconfig.get_path("stdlib"), "site-packages", "dist-packages")


@cache
def is_own(module: str) -> bool:
    """Objects of installed packages, such as trackers, may belong to other threads."""
    file = getattr(sys.modules.get(module), "__file__", None)
    is_local = not any(part in file for part in INSTALLED) if file else module == "__main__"
    return is_local and module.partition(".")[0] not in LIBRARIES


def has_values(tensor: Tensor) -> bool:
    """A view of a sharded weight outlives its memory."""
    is_dense = tensor.layout == torch.strided and not tensor.is_meta and not tensor.is_nested
    return is_dense and tensor.untyped_storage().nbytes() > 0


def is_large(module: nn.Module) -> bool:
    sizes = accumulate(weight.numel() * weight.element_size() for weight in module.parameters())
    return any(size > MAX_BYTES for size in sizes)


class Snapshot:
    """Of the random generators, and of what `roots` hold or, as functions, refer to."""

    def __init__(self, roots: Iterable[object], excluded: Iterable[object]) -> None:
        self.tables: list[dict[Any, Any]] = []
        self.collections: list[tuple[Any, list[Any]]] = []
        self.generators: list[tuple[torch.Generator, Tensor]] = []
        self.globals: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self.cells: list[tuple[CellType, object]] = []
        tensors: list[Tensor] = []
        waiting = deque(roots)
        seen = set(map(id, excluded))
        for _ in range(MAX_OBJECTS):
            if not waiting:
                break
            value: Any = waiting.popleft()
            if id(value) in seen:
                continue
            seen.add(id(value))
            if type(value) in (Tensor, nn.Parameter):
                tensors += [value] if has_values(value) else []
            elif len(held := self.add(value)) <= MAX_ENTERED:
                waiting.extend(held)
        self.saved = [dict(table) for table in self.tables]
        self.tensors: list[tuple[Tensor, Tensor]] = []
        room = MAX_BYTES
        for tensor in sorted(tensors, key=lambda tensor: tensor.nbytes):
            if (room := room - tensor.nbytes) >= 0:
                self.tensors.append((tensor, tensor.detach().clone()))
        self.global_generators = Generators.save()

    def add(self, value: Any) -> list[object]:
        """Returns the objects that `value` holds."""
        kind = type(value)
        # A teacher or reference model is too large to copy before every micro-batch.
        if issubclass(kind, nn.Module) and hasattr(kind, "from_pretrained") and is_large(value):
            return []
        if issubclass(kind, dict | list | set | deque | tuple):
            # A library's mapping may load its values lazily.
            is_plain = kind.__module__ in ("builtins", "collections") or is_own(kind.__module__)
            if not is_plain or len(value) > MAX_ITEMS:
                return []
        if issubclass(kind, dict):
            self.tables.append(value)
            return list(value.values())
        if issubclass(kind, list | set | deque):
            self.collections.append((value, list(value)))
            return list(value)
        if issubclass(kind, tuple):
            return list(value)
        if kind is torch.Generator:
            self.generators.append((value, value.get_state()))
        elif kind is MethodType:
            return [value.__self__, value.__func__]
        elif kind is FunctionType and is_own(value.__module__):
            names = sorted(value.__globals__.keys() & names_in(value.__code__))
            used = {name: value.__globals__[name] for name in names}
            self.globals.append((value.__globals__, used))
            return [*used.values(), *(value.__closure__ or ())]
        elif kind is CellType:
            # It may be empty.
            with suppress(ValueError):
                self.cells.append((value, value.cell_contents))
                return [value.cell_contents]
        elif issubclass(kind, nn.Module | UserDict | SimpleNamespace) or is_own(kind.__module__):
            # A script's `__getattr__` may raise anything.
            if kind.__dictoffset__ and not issubclass(kind, type):
                return [object.__getattribute__(value, "__dict__")]
        return []

    def restore(self) -> None:
        restore(self.tables, self.saved)
        for namespace, used in self.globals:
            namespace.update(used)
        for cell, content in self.cells:
            cell.cell_contents = content
        for collection, items in self.collections:
            if list(map(id, collection)) != list(map(id, items)):
                collection.clear()
                (collection.update if isinstance(collection, set) else collection.extend)(items)
        for tensor, value in self.tensors:
            if (tensor.shape, tensor.dtype, tensor.device) != (
                value.shape,
                value.dtype,
                value.device,
            ):
                tensor.data = value.clone()
            elif has_values(tensor) and not torch.equal(tensor, value):
                tensor.data.copy_(value)
        for generator, state in self.generators:
            generator.set_state(state)
        self.global_generators.restore()
