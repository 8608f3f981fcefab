"""Finds the entries of the training state that a checkpoint cannot hold, or a load cannot restore.

A skeleton is loaded with `weights_only`, which builds only the classes that PyTorch or
`add_safe_globals` has allowed. So whoever can write a checkpoint cannot run code on the nodes.
"""

import inspect
import io
import pickle
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.serialization import add_safe_globals, get_unsafe_globals_in_checkpoint, safe_globals

from _elastic import native

from .._base.exceptions import Unsavable
from .._base.source import names_of, own_methods, package

SCALARS = (type(None), bool, int, float, str)
# Ends the name of an entry that is a key of a dict.
KEYS = "keys()"
# A class with one of these would run its own code on values from the checkpoint.
HOOKS = ("__del__", "__setstate__")
USE_PLAIN_DATA = "use tensors, numbers, strings, lists and dicts"


class Effect(Enum):
    """What an obstacle costs."""

    NO_SAVE = "no checkpoint can be saved"
    NO_LOAD = "no node can join, and no checkpoint can be resumed"
    NO_JOIN = "no node can join"
    LOST = "a rank that joins or resumes starts that state anew"


class Obstacle(NamedTuple):
    entry: str
    # What the entry holds, and what the user can do about it.
    holds: str
    cure: str
    effect: Effect

    def __str__(self) -> str:
        return f"{self.entry} holds {self.holds}, which cannot be restored safely: {self.cure}"


def class_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")


def allow(kinds: list[type]) -> str:
    modules = sorted({kind.__module__ for kind in kinds} - {"__main__"})
    listed = ", ".join(sorted(class_name(kind).removeprefix("__main__.") for kind in kinds))
    imports = "".join(f"import {module}; " for module in modules)
    return f"add `{imports}torch.serialization.add_safe_globals([{listed}])` before training"


def allow_own_classes(optimizers: Iterable[object]) -> None:
    """Allows the plain classes of an optimizer's package that its code names, as GaLore's does."""
    for optimizer in optimizers:
        names = names_of(optimizer)
        for method in own_methods(optimizer):
            scope = getattr(inspect.unwrap(method), "__globals__", {})  # type: ignore[arg-type]
            home = str(scope.get("__name__")).partition(".")[0]
            kinds = [one for one in map(scope.get, names) if isinstance(one, type)]
            plain = [one for one in kinds if set(map(package, one.__mro__[:-1])) == {home}]
            add_safe_globals([one for one in plain if not any(hasattr(one, it) for it in HOOKS)])


def unsafe_classes(saved: bytes) -> list[type]:
    """The classes that a load refuses. It is empty if the load also needs something else."""
    try:
        names = get_unsafe_globals_in_checkpoint(io.BytesIO(saved))
    except pickle.UnpicklingError:
        return []
    places = (name.rpartition(".") for name in names)
    found: list[Any] = [getattr(sys.modules.get(module), name, None) for module, _, name in places]
    return found if all(isinstance(one, type) for one in found) else []


def load(saved: bytes) -> Any:
    try:
        return torch.load(io.BytesIO(saved), weights_only=True)
    except pickle.UnpicklingError as error:
        # No trial of the cure here: it would build whatever classes the checkpoint names.
        cure = allow(kinds) if (kinds := unsafe_classes(saved)) else USE_PLAIN_DATA
        obstacle = Obstacle("the saved state", "an object", cure, Effect.NO_LOAD)
        raise ValueError(str(obstacle)) from error


def round_trip(value: object) -> tuple[str, Effect] | None:
    """Saves and loads a value of this process. Returns the cure and the effect of a failure."""
    file = io.BytesIO()
    try:
        torch.save(value, file)
    except (pickle.PickleError, AttributeError, TypeError):
        return USE_PLAIN_DATA, Effect.NO_SAVE
    kinds = unsafe_classes(file.getvalue())
    try:
        with safe_globals([*kinds]):
            torch.load(io.BytesIO(file.getvalue()), "cpu", weights_only=True)
    except Exception:  # Allowing a deque does not help, and a class's own code may raise.
        return USE_PLAIN_DATA, Effect.NO_LOAD
    return (allow(kinds), Effect.NO_LOAD) if kinds else None


def unusual_entries(entry: str, value: Any) -> Iterator[tuple[str, object]]:
    """The parts of a skeleton that are not plain data, including keys."""
    items: Any = ()
    if type(value) in (dict, OrderedDict):
        items = [*value.items(), *((KEYS, key) for key in value)]
    elif type(value) in (list, tuple):
        items = enumerate(value)
    elif not (type(value) is bytes and value):  # Empty bytes are pickled as a call of `bytes`.
        yield entry, value
    for key, item in items:
        if type(item) not in SCALARS:
            label = key if type(key) in SCALARS else type(key).__name__
            yield from unusual_entries(f"{entry}.{label}".lstrip("."), item)


def find_obstacles(skeleton: dict[str, Any]) -> list[Obstacle]:
    """At most one for each class. Raises for an entry that cannot even be saved."""
    by_class = defaultdict[type, list[tuple[str, object]]](list)
    for entry, value in unusual_entries("", skeleton["trees"] | skeleton.get("subclasses", {})):
        by_class[type(value)].append((entry, value))
    found = []
    for kind, entries in by_class.items():
        first = entries[0][0]
        if issubclass(kind, Tensor) and first.startswith("optimizer.") and first.endswith(KEYS):
            # A load gives copies as keys, under which the optimizer finds nothing.
            cure = "keep each parameter's values in the optimizer's `state`"
            entry = first.removesuffix(f".{KEYS}")
            found.append(Obstacle(entry, "a dict with tensors as keys", cure, Effect.LOST))
        elif failure := round_trip([value for _, value in entries]):
            entry = next((entry for entry, value in entries if round_trip(value)), first)
            found.append(Obstacle(entry, f"an instance of {class_name(kind)}", *failure))
            if found[-1].effect is Effect.NO_SAVE:
                raise Unsavable(str(found[-1]))
    return found


def check_size(nbytes: int) -> list[Obstacle]:
    """A joining rank receives the skeleton in one message."""
    holds = f"over {native.HEADER_LIMIT >> 20} MiB in objects and plain data"
    cure = "keep large values as tensors, directly in the dicts and lists of a state_dict()"
    too_large = Obstacle("the training state", holds, cure, Effect.NO_JOIN)
    return [too_large] if nbytes > native.HEADER_LIMIT else []
