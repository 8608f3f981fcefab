"""Copies, compares and restores each kind of mutable object, and has all limits of a `Walk`.

A walk is a snapshot of the script's objects, with one `Node` for each. A slot is a variable,
attribute or item that holds a value. "Own" code is the script's, as opposed to a library's.
"""

import pickle
import random
import sys
import zlib
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from itertools import compress, islice
from operator import attrgetter, is_
from types import MemberDescriptorType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from .._base.source import INSTALLED, LIBRARIES
from .._base.tensors import SAMPLED, sample
from .._model.large import numbers_of
from .liveness import globals_of

MAX_OBJECTS = 200_000
# A container is not copied above `MAX_ITEMS` items, nor searched above `MAX_ENTERED` objects.
MAX_ITEMS = 10_000
MAX_ENTERED = 256
# The bytes of one saved value, and of all of them.
MAX_VALUE_BYTES = 256 << 10
MAX_SAVED_BYTES = 8 << 20
# The tensor bytes that one walk copies, and the size above which it does not enter a module.
MAX_COPIED_BYTES = 64 << 20
MAX_MODULE_BYTES = 16 << 20
# A checksum reads these bytes of objects and of tensors, which cover any value that is saved.
MAX_CHECKED_BYTES = 512 << 10
MAX_FLAT_BYTES = 128 << 20
# What each tensor adds to these counts, since even a small one is slow to read.
TENSOR_BYTES = 256

NUMBERS = {int, float, np.int32, np.int64, np.float32, np.float64}
SCALARS = {*NUMBERS, type(None), bool, np.bool_, str, bytes}
LEAVES = {*SCALARS, torch.device, torch.dtype}
# The classes that are saved as ordinary tensors.
TENSORS: set[type] = {Tensor}
MODULE_FIELDS = vars(nn.Module()).keys() - {"training"}
# The value of a slot that does not exist.
ABSENT = object()

# Installed packages that contain the training loop or the loss.
own_packages: set[str] = set()


@cache
def is_installed(module: str) -> bool:
    file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__")
    if file is None:
        return module != "__main__" and module.partition(".")[0] in sys.modules
    return any(part in file for part in INSTALLED)


def is_own(module: object) -> bool:
    package = str(module).partition(".")[0]
    return package not in LIBRARIES and (package in own_packages or not is_installed(str(module)))


def is_number(value: Any) -> bool:
    if type(value) in TENSORS:
        return value.ndim == 0 and not value.requires_grad and not value.is_meta
    return type(value) in NUMBERS


def has_values(tensor: Tensor) -> bool:
    """False for a sharded weight, and for a view that has outlived the weight's memory."""
    if type(tensor) not in (*TENSORS, nn.Parameter) or tensor.layout != torch.strided:
        return False
    is_plain = not (tensor.is_meta or tensor.is_nested or tensor.is_quantized)
    return is_plain and (tensor.numel() == 0 or tensor.untyped_storage().nbytes() > 0)


def attributes_of(value: object) -> dict[str, Any]:
    """Like `vars`, but it runs none of the object's code."""
    try:
        return object.__getattribute__(value, "__dict__")  # type: ignore[no-any-return]
    except AttributeError:
        return {}


class Checksum(pickle.Pickler):
    """Summarizes a value that is too large to copy, by its start and a sample of the rest."""

    def __init__(self) -> None:
        self.size = 0
        self.flat_size = 0
        self.crc = 0
        self.tensors: list[Tensor] = []
        super().__init__(self, pickle.HIGHEST_PROTOCOL)

    @classmethod
    def of(cls, value: object, is_tree: bool = False) -> tuple[int, int] | None:
        """The bytes read, up to `MAX_CHECKED_BYTES`, and their CRC. `None` if it nests too deeply.

        With `is_tree` it does not depend on which objects are shared, and a cycle gives `None`.
        """
        checksum = cls()
        checksum.fast = is_tree
        try:
            checksum.dump(value)
        except OverflowError:
            items: Any = value.values() if isinstance(value, dict) else value
            if isinstance(value, dict | list | tuple | deque) and len(value) > SAMPLED:
                spread = islice(reversed(items), 0, None, len(value) // SAMPLED + 1)
                checksum.crc ^= (cls.of(list(spread), is_tree) or (0, 0))[1]
        except (RuntimeError, ValueError):
            return None
        chosen = checksum.tensors[:: len(checksum.tensors) // MAX_ENTERED + 1]
        size = min(checksum.size + checksum.flat_size, MAX_CHECKED_BYTES)
        return size, zlib.crc32(sample(chosen), checksum.crc)

    def write(self, data: Any) -> None:
        self.size += memoryview(data).nbytes
        self.crc = zlib.crc32(data, self.crc)
        if self.size > MAX_CHECKED_BYTES:
            raise OverflowError

    def reducer_override(self, value: Any) -> Any:
        """Pickles an object as a dummy `int` whose state summarizes it. It is never loaded."""
        kind = type(value)
        summary: object = kind.__name__
        if value is int:
            return NotImplemented
        if issubclass(kind, Tensor):
            if not has_values(value):
                return int, ()
            summary = bytes(TENSOR_BYTES)
            self.flat_size += value.nbytes if value.is_cpu else 0
            if value.is_cpu and self.flat_size <= MAX_FLAT_BYTES:
                flat = value.detach().resolve_conj().contiguous().as_strided([value.numel()], [1])
                self.crc = zlib.crc32(flat.view(torch.uint8).numpy().data, self.crc)
            else:
                self.tensors.append(value)
        elif issubclass(kind, np.ndarray | np.generic):
            summary = bytes(TENSOR_BYTES if value.ndim else 0)
            self.flat_size += value.nbytes
            if value.ndim and self.flat_size > MAX_FLAT_BYTES:
                value = value.flat[:: value.size // SAMPLED + 1]
            if value.dtype.hasobject:
                summary = value.flat[:MAX_CHECKED_BYTES].tolist()
            else:
                self.crc = zlib.crc32(value.tobytes(), self.crc)
        elif issubclass(kind, nn.Module):
            fields = vars(value).values() if is_own(kind.__module__) else ()
            numbers = [field for field in fields if type(field) in NUMBERS]
            summary = value._parameters, value._modules, numbers
        elif issubclass(kind, dict):
            summary = list(dict.items(value))
        elif issubclass(kind, list | tuple | deque):
            summary = list(value)
        elif is_own(kind.__module__):
            summary = dict(attributes_of(value))
        return int, (), summary


class Node:
    """A shallow copy of one object."""

    # Whether the object is compared by a checksum, because the walk does not enter it.
    is_summarized = False
    checksum: tuple[int, int] | None = None
    weights: Sequence[Tensor] = ()  # The tensors of such an object.
    probe: object = None  # Of those tensors. Each walk compares it.
    # Set once a large object is known to be unsavable. It is then not compared again.
    is_abandoned = False

    def __init__(self, value: Any) -> None:
        self.value = value
        self.contents = self.read()
        self.children = [
            (id(item), name, item) for name, item in self.slots() if type(item) not in LEAVES
        ]
        if type(self) in (Items, Entries) and self.is_wide():
            self.is_summarized = True
            self.children = []

    def is_wide(self) -> bool:
        """Whether it holds many objects, or dozens of long containers, as a dataset does."""
        lengths = [len(item) for _, _, item in self.children if type(item) in (list, tuple, dict)]
        is_table = len(lengths) > MAX_ENTERED // 8 and sum(lengths) > MAX_ITEMS // 4
        return is_table or len(self.children) > MAX_ENTERED

    def read(self) -> Any:
        raise NotImplementedError

    def write(self, contents: Any) -> None:
        """Restores the object to `contents` in place."""

    def slots(self) -> Iterable[tuple[Any, Any]]:
        return ()

    def is_current(self) -> bool:
        return bool(self.read() == self.contents)


class Large(Node):
    """An object that is too large to copy. Only a module's own numbers can be restored."""

    is_summarized = True

    def read(self) -> object:
        if isinstance(self.value, nn.Module | Tensor | np.ndarray):
            return numbers_of(self.value) if isinstance(self.value, nn.Module) else None
        # A Hugging Face dataset has a fingerprint, which also covers its transform.
        return attributes_of(self.value).get("_fingerprint") or len(self.value)

    def write(self, contents: Any) -> None:
        if isinstance(self.value, nn.Module):
            vars(self.value).update(contents)


class Opaque(Node):
    """A library's object. It is not saved, but its change may mark a script's flag as local."""

    def read(self) -> list[int]:
        return list(map(id, list(attributes_of(self.value).values())))


def own_attributes(container: object) -> list[tuple[str, object]]:
    """The `__dict__` slot of a container whose class the script defines."""
    has_any = is_own(type(container).__module__) and type(container).__dictoffset__
    return [("__dict__", attributes_of(container))] if has_any else []


class Items(Node):
    """A list, tuple, deque, set or bytearray."""

    def read(self) -> list[Any]:
        return list(self.value)

    def write(self, contents: list[Any]) -> None:
        self.value.clear()
        add = self.value.update if isinstance(self.value, set) else self.value.extend
        add(contents)

    def slots(self) -> Iterable[tuple[Any, Any]]:
        yield from () if isinstance(self.value, set) else enumerate(self.contents)
        yield from own_attributes(self.value)

    def is_current(self) -> bool:
        if isinstance(self.value, set):
            return self.value == set(self.contents)
        return len(self.value) == len(self.contents) and all(map(is_, self.value, self.contents))


class Values(Node):
    """A tensor."""

    def read(self) -> Tensor:
        return self.value.detach().clone()  # type: ignore[no-any-return]

    def write(self, contents: Tensor) -> None:
        with torch.inference_mode(self.value.is_inference()):
            if (self.value.shape, self.value.dtype) == (contents.shape, contents.dtype):
                # An expanded view cannot be written. Its base has a node of its own.
                with suppress(RuntimeError):
                    self.value.data.copy_(contents)
            else:
                self.value.data = contents.to(self.value.device, copy=True)

    def is_current(self) -> bool:
        if not has_values(self.value):
            return True
        now = self.value.detach().to(self.contents.device)
        if (now.shape, now.dtype) != (self.contents.shape, self.contents.dtype):
            return False
        return torch.equal(now, self.contents) or now.allclose(self.contents, 0, 0, equal_nan=True)


def unchanged(tensors: list[Values]) -> set[Node]:
    """The nodes that are surely current. It waits for each device once, and not for each tensor."""
    flags = defaultdict[torch.device, dict[Node, Tensor]](dict)
    form = attrgetter("shape", "dtype", "device")
    for node in tensors:
        if has_values(node.value) and form(node.value) == form(node.contents):
            flags[node.value.device][node] = torch.eq(node.value, node.contents).all()
    found = (compress(own, torch.stack([*own.values()]).tolist()) for own in flags.values())
    return set[Node]().union(*found)


class Array(Node):
    def read(self) -> Any:
        return self.value.copy()

    def write(self, contents: Any) -> None:
        if self.value.shape == contents.shape:
            self.value[...] = contents

    def is_current(self) -> bool:
        return bool(self.value.tobytes() == self.contents.tobytes())


class SharedValue(Node):
    def read(self) -> Any:
        return self.value.value

    def write(self, contents: Any) -> None:
        self.value.value = contents


class RandomState(Node):
    def read(self) -> Any:
        if isinstance(self.value, np.random.Generator):
            return self.value.bit_generator.state
        is_python = isinstance(self.value, random.Random)
        return self.value.getstate() if is_python else self.value.get_state()

    def write(self, contents: Any) -> None:
        if isinstance(self.value, np.random.Generator):
            self.value.bit_generator.state = contents
        elif isinstance(self.value, random.Random):
            self.value.setstate(contents)
        else:
            self.value.set_state(contents)

    def is_current(self) -> bool:
        if isinstance(self.contents, Tensor):
            return torch.equal(self.read(), self.contents)
        return pickle.dumps(self.read()) == pickle.dumps(self.contents)


class Table(Node):
    """An object whose slots have names."""

    def put(self, name: Any, value: object) -> None:
        """Assigns a slot, or deletes it if the value is `ABSENT`."""
        raise NotImplementedError

    def slots(self) -> Iterable[tuple[Any, Any]]:
        return self.contents.items()  # type: ignore[no-any-return]

    def is_current(self) -> bool:
        now = self.value if type(self.value) is dict else self.read()
        old = self.contents
        is_same = len(now) == len(old) and all(map(is_, now.values(), old.values()))
        return is_same and all(map(is_, now, old))


def assign(table: dict[Any, Any], name: Any, value: object) -> None:
    if value is ABSENT:
        table.pop(name, None)
    else:
        table[name] = value


class Entries(Table):
    """A dict."""

    def read(self) -> dict[Any, Any]:
        return dict(self.value.items())

    def slots(self) -> Iterable[tuple[Any, Any]]:
        for index, (key, value) in enumerate(self.contents.items()):
            yield key if type(key) in (str, int) else ("item", index), value
        yield from own_attributes(self.value)

    def put(self, name: Any, value: object) -> None:
        assign(self.value, name, value)

    def write(self, contents: dict[Any, Any]) -> None:
        self.value.clear()
        for name, value in contents.items():
            self.value[name] = value


@lru_cache(1024)
def members_of(kind: type) -> dict[str, MemberDescriptorType]:
    """The descriptors of the class's `__slots__`."""
    bases = (vars(base) for base in kind.__mro__ if "__slots__" in vars(base))
    members = (member for base in bases for member in base.values())
    return {one.__name__: one for one in members if type(one) is MemberDescriptorType}


class Attributes(Table):
    """An instance. The private attributes of a library's class are left out."""

    def read(self) -> dict[str, Any]:
        found = dict(attributes_of(self.value))
        for name, member in members_of(self.value.__class__).items():
            with suppress(AttributeError):
                found[name] = member.__get__(self.value)
        return found

    def put(self, name: str, value: object) -> None:
        member = members_of(self.value.__class__).get(name)
        if member is None:
            assign(attributes_of(self.value), name, value)
        elif value is not ABSENT:
            member.__set__(self.value, value)

    def slots(self) -> Iterator[tuple[Any, Any]]:
        kind = type(self.value)
        if is_visible := is_own(kind.__module__):
            yield "__class__", kind
        for name, value in self.contents.items():
            if name not in MODULE_FIELDS and (is_visible or not str(name).startswith("_")):
                yield name, value


class Layer(Attributes):
    """A module of one of the job's models, whose tensors are training state already."""

    def read(self) -> dict[str, Any]:
        fields = vars(self.value)
        found: dict[str, Any] = fields.copy()
        if fields["_forward_hooks"] or fields["_forward_pre_hooks"]:
            hooks = (*fields["_forward_hooks"].values(), *fields["_forward_pre_hooks"].values())
            own = (hook for hook in hooks if is_own(getattr(hook, "__module__", "torch")))
            found |= {sys.intern(f"<hook {index}>"): hook for index, hook in enumerate(own)}
        if fields["_non_persistent_buffers_set"] and is_own(type(self.value).__module__):
            for name in sorted(fields["_non_persistent_buffers_set"]):
                found[name] = fields["_buffers"].get(name)
        return found

    def put(self, name: str, value: object) -> None:
        tables = (self.value._buffers, self.value._parameters, self.value._modules)
        if not name.startswith("<"):
            assign(next((one for one in tables if name in one), vars(self.value)), name, value)


class Module(Layer):
    """A module outside the job's models. Its parameters, buffers and submodules are slots too."""

    def read(self) -> dict[str, Any]:
        module = self.value
        return {**super().read(), **module._parameters, **module._buffers, **module._modules}


class Namespace(Table):
    """One of the script's classes or Python modules."""

    def read(self) -> dict[str, Any]:
        return dict(vars(self.value))

    def put(self, name: str, value: object) -> None:
        if value is not ABSENT:
            setattr(self.value, name, value)

    def slots(self) -> Iterator[tuple[Any, Any]]:
        for name, value in self.contents.items():
            if not name.startswith("__") or callable(value):
                yield name, value
        if not isinstance(self.value, ModuleType):
            yield from ((f"__{base.__name__}__", base) for base in self.value.__bases__)


class Function(Table):
    """The globals, enclosed variables, defaults and attributes of one of the script's functions."""

    def cells(self) -> dict[str, Any]:
        return dict(zip(self.value.__code__.co_freevars, self.value.__closure__ or (), strict=True))

    def read(self) -> dict[str, Any]:
        function = self.value
        scope = function.__globals__
        found = {name: scope[name] for name in globals_of(function.__code__) if name in scope}
        for name, cell in self.cells().items() if function.__closure__ else ():
            with suppress(ValueError):
                found[name] = cell.cell_contents
        found["__code__"] = function.__code__
        found["__defaults__"] = function.__defaults__
        found["__kwdefaults__"] = function.__kwdefaults__
        return {**found, **vars(function)}

    def put(self, name: str, value: object) -> None:
        if name in self.cells():
            if value is not ABSENT:
                self.cells()[name].cell_contents = value
        elif name in globals_of(self.value.__code__):
            assign(self.value.__globals__, name, value)
        elif value is not ABSENT:
            setattr(self.value, name, value)


class Wrapper(Node):
    """A bound method, a property, a partial or a library's decorator."""

    def read(self) -> None:
        return None

    def slots(self) -> Iterable[tuple[Any, Any]]:
        names = ("__self__", "__func__", "__wrapped__", "fget", "func", "args", "keywords")
        return [(name, getattr(self.value, name, None)) for name in names]


class View:
    """Presents slots that are not the attributes of one object, as a root of the walk."""

    def read(self) -> dict[str, Any]:
        raise NotImplementedError

    def put(self, name: str, value: object) -> None:
        raise NotImplementedError


class Viewed(Table):
    def read(self) -> Any:
        return self.value.read()

    def put(self, name: str, value: object) -> None:
        self.value.put(name, value)
