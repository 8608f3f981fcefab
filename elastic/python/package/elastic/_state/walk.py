"""A `Walk` is a snapshot of all slots (variables, attributes, items) that some roots lead to.

Saving a script's state, undoing its code and warning of what it loses all compare two walks.
"""

import gc
import random
import threading
import time
from argparse import Namespace as Arguments
from collections import UserDict, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from .._base.source import package
from .._base.tensors import probe
from .._model.absent import storage_id, unguarded
from .._model.large import weights_of
from . import nodes
from .layers import Layers
from .nodes import ABSENT, SCALARS, Node, Table, is_own

# The name of a root, and then of each slot on the way.
Path = tuple[Any, ...]
CONTAINERS = (dict, list, tuple, set, deque, bytearray)
GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
WRAPPERS = (FunctionType, MethodType, partial, staticmethod, classmethod, property)
# The classes of libraries whose attributes are the script's data.
HOLDERS = (Arguments, SimpleNamespace, UserDict, torch.utils.data.Dataset, torch.utils.data.Sampler)
DATA = (*SCALARS, *CONTAINERS, Tensor, np.ndarray, torch.dtype, torch.device, Enum)


def is_handle(value: object, depth: int = 4) -> bool:
    """Whether `value` is a per-process resource, like a file, progress bar or prepared loader."""
    kind = type(value)
    if package(kind) in ("elastic", "accelerate", "logging", "threading", "concurrent", "datetime"):
        return True
    if hasattr(kind, "__exit__") or (hasattr(kind, "close") and not hasattr(kind, "__next__")):
        is_data = issubclass(kind, PurePath | Synchronized) or package(kind) == "datasets"
        return not (is_data or is_own(kind.__module__))
    if depth and hasattr(kind, "__next__") and not is_own(kind.__module__):
        frame = getattr(value, "gi_frame", None)
        sources = list(frame.f_locals.values()) if frame else gc.get_referents(value)
        return any(is_handle(source, depth - 1) for source in sources)
    return False


def are_data(fields: Mapping[str, object]) -> bool:
    """Whether a library's object with these attributes is only a holder of the script's data."""
    return bool(fields) and all(issubclass(type(one), DATA) for one in fields.values())


@dataclass
class Bounds:
    """Where a walk stops. Objects are given by their `id`."""

    excluded: dict[int, object] = field(default_factory=dict)
    # The modules of the job's models, and their tensors by storage.
    layers: set[int] = field(default_factory=set)
    storages: dict[int, Tensor] = field(default_factory=dict)
    max_tensor_bytes: int = nodes.MAX_VALUE_BYTES
    # Whether large values get checksums. A walk that only undoes changes needs none.
    has_checksums: bool = True

    def is_of_job(self, tensor: Tensor) -> bool:
        """Whether `tensor` shares a job tensor's storage. Rechecks, since addresses are reused."""
        with unguarded():
            owner = self.storages.get(storage_id(tensor))
            return owner is not None and storage_id(owner) == storage_id(tensor)


class Change(NamedTuple):
    """A slot has another value, or, if `new is old`, its value has other contents."""

    path: Path
    old: Any
    new: Any


def is_equal(one: Any, other: Any) -> bool:
    if one is other or type(one) is not type(other):
        return one is other
    is_value = type(one) in SCALARS or issubclass(type(one), PurePath | torch.device | range)
    return is_value and bool(one == other)


def differences(old: Node | None, new: Node) -> Iterator[tuple[Any, Any, Any]]:
    """The name, old value and new value of each slot that differs."""
    before = dict(old.slots()) if old else {}
    after = dict(new.slots())
    for name in after | before:
        if not is_equal(before.get(name, ABSENT), after.get(name, ABSENT)):
            yield name, before.get(name, ABSENT), after.get(name, ABSENT)


class Walk:
    def __init__(
        self,
        roots: Mapping[Any, object],
        bounds: Bounds,
        earlier: "Walk | None" = None,
        checked_bytes: int = 0,
        layers: Layers | None = None,
    ) -> None:
        """Reuses `layers` and unchanged `earlier` nodes. Verifies checksums to `checked_bytes`."""
        self.roots = dict(roots)
        self.bounds = bounds
        self.time = time.monotonic()
        self.room = nodes.MAX_COPIED_BYTES
        self.nodes: dict[int, Node] = dict(layers.nodes) if layers else {}
        self.tensors: list[nodes.Values] = []
        # The values that the walk cannot inspect, although they may change.
        self.uninspected: list[object] = []
        # An object keeps its earlier path while that leads to it, or else gets the shortest.
        self.paths: dict[int, Path] = dict(layers.paths) if layers else {}
        self.moved: dict[int, Path] = {}
        roots = layers.other_roots if layers else roots
        keys = list(map(id, roots.values()))
        for key, name in zip(keys, roots, strict=True):
            self.paths.setdefault(key, name if type(name) is tuple else (name,))
        for thread in threading.enumerate():
            # What another thread works on must not be rewound. An empty path marks it as visited.
            worker = getattr(getattr(thread, "_target", None), "__self__", thread)
            self.paths |= {id(one): () for one in (worker, thread) if id(one) not in self.paths}
        earlier = earlier or self
        with torch._C.DisableTorchFunction():
            self.unchanged = nodes.unchanged(earlier.tensors)
            waiting = list(layers.held) if layers else []
            waiting += self.visit(keys, list(roots.values()), earlier, checked_bytes)
            for key, value, path in waiting:
                if self.paths.setdefault(key, path) is path:
                    self.moved |= {key: path} if earlier.paths.get(key, path) != path else {}
                    waiting += self.visit([key], [value], earlier, checked_bytes)
        del self.unchanged

    def visit(
        self, keys: list[int], values: list[Any], earlier: "Walk", limit: int
    ) -> list[tuple[int, object, Path]]:
        """Searches breadth-first. Returns, unvisited, the objects whose path has changed."""
        moved: list[tuple[int, object, Path]] = []
        # The queue is two growing lists, since so many pairs would cause full garbage collections.
        for key, value in zip(keys, values, strict=True):
            if len(self.nodes) == nodes.MAX_OBJECTS:
                self.uninspected.append(value)
                return []
            node = earlier.nodes.get(key)
            if node and node.is_abandoned:
                self.nodes[key] = node
                continue
            node = None if node and node.weights and node.probe != probe(node.weights) else node
            # A checksum is (bytes read, CRC). If it has changed, the earlier node is not reused.
            if node and node.checksum and node.checksum[0] <= limit:
                is_due = limit > nodes.MAX_VALUE_BYTES or type(node) is not nodes.Large
                node = None if is_due and node.checksum != nodes.Checksum.of(value) else node
            if node is None or not (node in self.unchanged or node.is_current()):
                if (kind := self.kind_of(value)) is None:
                    continue
                node = kind(value)
                if node.is_summarized and self.bounds.has_checksums:
                    node.checksum = nodes.Checksum.of(value)
                    node.weights = list(filter(nodes.has_values, weights_of(value)))
                    node.probe = probe(node.weights)
            if node.is_summarized and not node.checksum:
                self.uninspected.append(value)
            elif type(node) is nodes.Values:
                self.tensors.append(node)
            self.nodes[key] = node
            for child_key, name, child in node.children:
                if child_key in self.paths or child_key in self.bounds.excluded:
                    continue
                path = (*self.paths[key], name)
                if earlier.paths.get(child_key, path) == path:
                    self.paths[child_key] = path
                    keys.append(child_key)
                    values.append(child)
                else:
                    moved.append((child_key, child, path))
        return moved

    def kind_of(self, value: Any) -> type[Node] | None:
        """The node class for `value`, or `None` if it is only compared by identity."""
        kind = type(value)
        is_root = len(self.paths.get(id(value), ())) == 1
        if issubclass(kind, type | ModuleType):
            name = vars(value).get("__module__" if issubclass(kind, type) else "__name__", "sys")
            return nodes.Namespace if is_own(name) else None
        if issubclass(kind, WRAPPERS):
            is_script = kind is FunctionType and is_own(value.__globals__.get("__name__"))
            return nodes.Function if is_script else nodes.Wrapper
        if issubclass(kind, CONTAINERS):
            # A library's mapping may load its values lazily.
            if kind.__iter__ is not dict.__iter__ and not is_own(kind.__module__):
                if package(kind) not in ("builtins", "collections"):
                    return None
            if len(value) > nodes.MAX_ITEMS:
                return nodes.Large
            return nodes.Entries if issubclass(kind, dict) else nodes.Items
        if issubclass(kind, Tensor):
            if not nodes.has_values(value) or self.bounds.is_of_job(value):
                return None
            return nodes.Values if self.reserve(value.nbytes) else nodes.Large
        if kind is np.ndarray and value.flags.writeable:
            is_copied = not value.dtype.hasobject and self.reserve(value.nbytes)
            return nodes.Array if is_copied else nodes.Large
        if package(kind) == "datasets" and nodes.attributes_of(value).get("_fingerprint"):
            return nodes.Large
        if issubclass(kind, GENERATORS) and kind is not random.SystemRandom:
            return nodes.RandomState
        if issubclass(kind, nn.Module) and not issubclass(kind, torch.jit.ScriptModule):
            if id(value) in self.bounds.layers:
                return nodes.Layer
            return nodes.Large if not is_root and self.is_large(value) else nodes.Module
        if kind is Synchronized:
            return nodes.SharedValue
        if issubclass(kind, nodes.View):
            return nodes.Viewed
        is_immutable = issubclass(kind, Enum | PurePath | frozenset | np.generic)
        # bitsandbytes never changes the scales of a quantized weight, and each layer has several.
        is_immutable |= kind.__name__ == "QuantState" and package(kind) == "bitsandbytes"
        if is_immutable or (is_handle(value) and not is_root):
            return None
        if is_root or is_own(kind.__module__) or issubclass(kind, HOLDERS):
            return nodes.Attributes
        if hasattr(kind, "__next__"):
            self.uninspected.append(value)
            return None
        is_data = are_data(nodes.attributes_of(value))
        return nodes.Attributes if is_data or hasattr(kind, "load_state_dict") else nodes.Opaque

    def reserve(self, size: int) -> bool:
        fits = size <= min(self.room, self.bounds.max_tensor_bytes)
        self.room -= size if fits else 0
        return fits

    def is_large(self, module: nn.Module) -> bool:
        if any(id(inner) in self.bounds.layers for inner in module.modules()):
            return False
        size = sum(weight.numel() * weight.element_size() for weight in module.parameters())
        return size > max(nodes.MAX_MODULE_BYTES, self.bounds.max_tensor_bytes)

    def changes_since(self, earlier: "Walk") -> Iterator[Change]:
        """Yields the changes since `earlier`, a container's before those of its values."""
        for key, node in self.nodes.items():
            old = earlier.nodes.get(key)
            if old is node or (old is None and type(node) is not nodes.Viewed):
                continue
            path = self.paths[key]
            if old is None or has_separate_slots(old, node):
                for name, before, after in differences(old, node):
                    yield Change((*path, name), before, after)
            elif type(node) is not nodes.Opaque:
                yield Change(path, node.value, node.value)

    def restore(self, keeps: Callable[[Any, Any], bool] = lambda old, new: False) -> None:
        """Undoes all changes since this walk, except the assignments that `keeps` chooses."""
        with torch._C.DisableTorchFunction():
            unchanged = nodes.unchanged(self.tensors)
            for node in self.nodes.values():
                if node.is_abandoned or node in unchanged or node.is_current():
                    continue
                if isinstance(node, Table) and has_separate_slots(
                    node, now := type(node)(node.value)
                ):
                    for name, old, new in differences(node, now):
                        if not (is_handle(old) or is_handle(new) or keeps(old, new)):
                            node.put(name, old)
                else:
                    node.write(node.contents)

    def node_of(self, value: object) -> Node | None:
        """A node with the current contents of any value."""
        node = self.nodes.get(id(value))
        if node and node.is_current():
            return node
        kind = None if type(value) in SCALARS else self.kind_of(value)
        return kind(value) if kind else None

    def checksum(self, value: object) -> object:
        node = self.nodes.get(id(value))
        has_contents = isinstance(node, nodes.RandomState | nodes.SharedValue)
        return nodes.Checksum.of(node.contents if node and has_contents else value, is_tree=True)

    def has_tensors(self, value: object) -> bool:
        """Whether `value` leads to tensors or arrays that no shorter path leads to."""
        path = self.paths.get(id(value))
        if not path or id(value) not in self.nodes:
            return False
        inner = (node for key, node in self.nodes.items() if self.paths[key][: len(path)] == path)
        return any(one.is_summarized or type(one) in (nodes.Values, nodes.Array) for one in inner)

    def label(self, path: Path) -> str:
        """The path as the script would write it, from the nearest variable on."""
        text = str(path[0]).rstrip(".")
        value: Any = self.roots.get(path[0])
        for name in path[1:]:
            node = self.nodes.get(id(value))
            if node is None or (type(node) is nodes.Module and name in value._modules):
                break
            if isinstance(node, nodes.Function | nodes.Viewed) and not str(name).startswith("__"):
                text = getattr(value, "prefix", "") + name
            elif isinstance(node, nodes.Entries | nodes.Items):
                if name is path[-1] and type(name) is not str:
                    break
                text += f"[{name!r}]"
            elif not str(name).startswith("__"):
                text += f".{name}"
            value = dict(node.slots()).get(name)
        return text


def has_separate_slots(old: Node, new: Node) -> bool:
    """Whether slots change one by one. A list, or a dict that loses a key, changes as a whole."""
    if type(old) is not type(new) or not isinstance(new, Table):
        return False
    if type(new) is not nodes.Entries:
        return True
    keys = list(new.contents)
    is_plain = len(keys) <= nodes.MAX_ENTERED and {str, int}.issuperset(map(type, keys))
    is_plain = is_plain and {str, int}.issuperset(map(type, old.contents))
    return is_plain and keys[: len(old.contents)] == list(old.contents)
