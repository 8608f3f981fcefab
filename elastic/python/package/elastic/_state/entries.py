"""Saves and restores a slot: a script's variable, attribute or item. Loading runs no saved code."""

import copy
import io
import sys
from collections import Counter, OrderedDict, deque
from enum import Enum
from pathlib import PosixPath
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from .._base import wire
from .._process import device
from . import nodes
from .nodes import ABSENT, Table
from .walk import Change, Path, Walk


class Entry(NamedTuple):
    data: bytes
    # If set, `data` has the contents for an existing object of the class with this name.
    into: str | None = None
    # The script has replaced that object, so others that refer to it must not see the contents.
    is_replaced: bool = False
    # If set, the slot refers to the same object as the slot at this path.
    alias: Path | None = None


DELETED = Entry(b"")


def find_class(module: str, name: str) -> Any:
    """Looks up one of the script's classes. Accepts only enums and plain holders of attributes."""
    kind = nodes.attributes_of(sys.modules.get(module)).get(name)
    if isinstance(kind, type) and nodes.is_own(module):
        is_plain = all(nodes.is_own(base.__module__) for base in kind.__mro__[:-1])
        if issubclass(kind, Enum) or (is_plain and not hasattr(kind, "__del__")):
            return kind
    raise TypeError(f"the saved state has a {module}.{name}, which the script does not define")


class Encoder(wire.Encoder):
    is_exact = True

    def __init__(self, walk: Walk) -> None:
        self.file = io.BytesIO()
        self.walk = walk
        self.room = nodes.MAX_VALUE_BYTES
        super().__init__(self.file, 5)

    def persistent_id(self, value: Any) -> object:
        kind = type(value)
        is_array = kind in (*nodes.TENSORS, np.ndarray)
        self.room -= value.nbytes + nodes.TENSOR_BYTES if is_array else 1
        if self.room < 0 or (issubclass(kind, np.ndarray | np.generic) and value.dtype.names):
            raise TypeError("too large, or a structured array")
        if kind in wire.PLAIN:
            return None
        if issubclass(kind, Tensor):
            # A saved copy of a weight would miss the weight's later updates.
            is_trained = kind not in nodes.TENSORS or (value.requires_grad and value.is_leaf)
            if is_trained or self.walk.bounds.is_of_job(value):
                raise TypeError("a weight")
            return ("gpu", value.detach().cpu()) if value.is_cuda else super().persistent_id(value)
        if kind in (Counter, OrderedDict):
            return kind.__name__, dict(value)
        if kind is deque:
            return "deque", list(value), value.maxlen
        if kind is PosixPath:
            return "path", str(value)
        if nodes.is_own(kind.__module__) and find_class(kind.__module__, kind.__name__) is kind:
            fields = value.name if isinstance(value, Enum) else nodes.Attributes(value).contents
            return "object", kind.__module__, kind.__name__, fields
        return super().persistent_id(value)


class Decoder(wire.Decoder):
    def persistent_load(self, encoded: Any) -> object:
        match encoded:
            case "gpu", tensor:
                return tensor.to(device())
            case "Counter", items:
                return Counter(items)
            case "OrderedDict", items:
                return OrderedDict(items)
            case "deque", items, length:
                return deque(items, length)
            case "path", text:
                return PosixPath(text)
            case "object", module, name, str(member):
                return find_class(module, name)[member]
            case "object", module, name, fields:
                node = nodes.Attributes(object.__new__(find_class(module, name)))
                for field, value in fields.items():
                    node.put(field, value)
                return node.value
        return super().persistent_load(encoded)


def encode(walk: Walk, value: object) -> bytes | None:
    encoder = Encoder(walk)
    try:
        encoder.dump(value)
    except (TypeError, RuntimeError):
        return None
    data = encoder.file.getvalue()
    return data if len(data) <= nodes.MAX_VALUE_BYTES else None


def entry_of(walk: Walk, change: Change, was_replaced: bool = False) -> Entry | None:
    """Encodes the slot's new value. Returns `None` if that is too large, or is not data."""
    path, old, new = change
    node = walk.nodes.get(id(new))
    if new is ABSENT:
        return DELETED
    if node and not isinstance(new, tuple) and walk.paths[id(new)] != path:
        return Entry(b"", alias=walk.paths[id(new)])
    if type(node) in (nodes.Large, nodes.Opaque):
        return None
    is_replaced = was_replaced or (new is not old and type(new) is not nn.Parameter)
    if is_replaced and (data := encode(walk, new)):
        return Entry(data, None, True)
    # Otherwise save only the contents, which a load writes into an object of the same class.
    has_contents = type(node) is nodes.Entries or not isinstance(node, Table | nodes.Wrapper)
    if node and has_contents and type(old) is type(new) and not isinstance(new, tuple):
        if data := encode(walk, node.contents):
            return Entry(data, type(new).__name__, is_replaced)
    return None


def get(walk: Walk, path: Path) -> Any:
    value = walk.roots.get(path[0], ABSENT)
    for name in path[1:]:
        holder = walk.node_of(value)
        value = dict(holder.slots()).get(name, ABSENT) if holder else ABSENT
    return value


def put(walk: Walk, path: Path, value: object) -> None:
    owner = get(walk, path[:-1]) if len(path) > 1 else None
    holder = walk.nodes.get(id(owner)) or walk.node_of(owner)
    if isinstance(holder, Table):
        holder.put(path[-1], value)


def apply(walk: Walk, path: Path, entry: Entry) -> None:
    """Restores the slot at `path`, unless the script has yet to create the object that holds it."""
    value = Decoder(io.BytesIO(entry.data)).load() if entry.data else ABSENT
    if entry.alias and (value := get(walk, entry.alias)) is ABSENT:
        return
    if entry.into:
        target = get(walk, path)
        if type(target).__name__ == entry.into:
            target = copy.copy(target) if entry.is_replaced else target
            if node := walk.node_of(target):
                node.write(value)
                value = target
            if not entry.is_replaced:
                return
        elif type(value).__name__ != entry.into:
            return
    put(walk, path, value)
