"""Finds the entries of the training state that a checkpoint cannot hold, or a load cannot restore.

A skeleton is loaded with `weights_only`, which builds only the classes that PyTorch or
`add_safe_globals` has allowed. So whoever can write a checkpoint cannot run code on the nodes.
"""

import io
import pickle
from collections import OrderedDict
from collections.abc import Iterator
from enum import Enum
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.serialization import get_unsafe_globals_in_checkpoint

from _elastic import native

from .._base.exceptions import Unsavable

SCALARS = (type(None), bool, int, float, str)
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


def allow(names: list[str]) -> str:
    listed = ", ".join(sorted(name.removeprefix("__main__.") for name in names))
    return f"call torch.serialization.add_safe_globals([{listed}]) before training"


def unsafe_classes(saved: bytes) -> list[str]:
    try:
        return get_unsafe_globals_in_checkpoint(io.BytesIO(saved))
    except pickle.UnpicklingError:
        return []


def load(saved: bytes) -> Any:
    try:
        return torch.load(io.BytesIO(saved), weights_only=True)
    except pickle.UnpicklingError as error:
        if names := unsafe_classes(saved):
            raise ValueError(
                f"the saved state holds an instance of {min(names)}, which is restored only if the "
                f"script allows it: {allow(names)}"
            ) from error
        raise


def try_round_trip(entry: str, value: object) -> Obstacle | None:
    holds, file = f"an instance of {class_name(type(value))}", io.BytesIO()
    try:
        torch.save(value, file)
    except (pickle.PickleError, AttributeError, TypeError):
        return Obstacle(entry, holds, USE_PLAIN_DATA, Effect.NO_SAVE)
    try:
        torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    except pickle.UnpicklingError:
        names = unsafe_classes(file.getvalue())
        # The loader also refuses to fill a subclass of list or dict that was allowed.
        can_allow = names and not isinstance(value, list | dict)
        return Obstacle(entry, holds, allow(names) if can_allow else USE_PLAIN_DATA, Effect.NO_LOAD)
    return None


def obstacles(entry: str, value: Any, tried: set[int]) -> Iterator[Obstacle]:
    """Searches a part of a skeleton. Only what is not plain data costs a trial save and load."""
    items: Any = ()
    if isinstance(value, dict) and any(isinstance(key, Tensor) for key in value):
        # A load would give copies as keys, under which the owner finds nothing.
        cure = "keep each parameter's values in the optimizer's `state`"
        yield Obstacle(entry, "a dict with tensors as keys", cure, Effect.LOST)
    elif type(value) in (dict, OrderedDict):
        items = [*value.items(), *((key, key) for key in value)]
    elif type(value) in (list, tuple):
        items = enumerate(value)
    elif not (type(value) is bytes and value) and id(value) not in tried:
        tried.add(id(value))
        yield from filter(None, [try_round_trip(entry, value)])
    for key, item in items:
        if type(item) not in SCALARS:
            yield from obstacles(f"{entry}.{key}".lstrip("."), item, tried)


def find_obstacles(skeleton: dict[str, Any]) -> list[Obstacle]:
    """Raises for an entry that cannot even be saved."""
    parts = skeleton["trees"] | skeleton.get("subclasses", {})
    found = list(obstacles("", parts, set()))
    for obstacle in found:
        if obstacle.effect is Effect.NO_SAVE:
            raise Unsavable(str(obstacle))
    return found


def check_size(nbytes: int) -> list[Obstacle]:
    """A joining rank receives the skeleton in one message."""
    holds = f"over {native.HEADER_LIMIT >> 20} MiB in objects and plain data"
    cure = "keep large values as tensors, directly in the dicts and lists of a state_dict()"
    too_large = Obstacle("the training state", holds, cure, Effect.NO_JOIN)
    return [too_large] if nbytes > native.HEADER_LIMIT else []
