"""Keeps the script's counters and running sums as training state.

These are the variables that hold a number and change while it trains: those of the functions that
iterate over the epochs and over the training loader, of their modules, and of their `self`.
"""

import ctypes
import inspect
import sys
import threading
from collections.abc import Iterator
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any

import numpy as np
from torch import Tensor

from .._base.tensors import survey
from .._process import device

NUMBERS = {int, float, np.int64, np.float32, np.float64}
# The items of a variable that are searched for tensors.
SURVEYED = 64
# A function, module or class, and the name of its variable.
Key = tuple[str, str]


def is_number(value: object) -> bool:
    if type(value) is Tensor:
        return value.ndim == 0 and not value.requires_grad and not value.is_meta
    return type(value) in NUMBERS


class Counters:
    def __init__(self) -> None:
        self.thread = threading.get_ident()
        # Frames are looked up on the stack, because holding one would keep its variables alive.
        self.functions: set[CodeType] = set()
        # The values before the loop, or at the first batch.
        # What was a tensor then may be shared, and is left alone.
        self.initial: dict[Key, Any] = {}
        self.tensors: set[Key] = set()
        self.started: set[str] = set()
        # The variables that have changed, with their last known values.
        self.changed: dict[Key, Any] = {}
        self.reverted: set[Key] = set()

    def scopes(self) -> Iterator[tuple[str, Any, FrameType | None]]:
        """Each with its name, its variables, and the frame if they are only a copy of its own."""
        for frame, _ in walk_stack(sys._current_frames().get(self.thread)):
            if frame.f_code in self.functions:
                yield frame.f_globals.get("__name__", ""), frame.f_globals, None
                if frame.f_code.co_flags & inspect.CO_OPTIMIZED:
                    variables = frame.f_locals
                    owner = variables.get("self")
                    yield type(owner).__name__, getattr(owner, "__dict__", {}), None
                    is_copy = isinstance(variables, dict)
                    yield f"{frame.f_code.co_name}()", variables, frame if is_copy else None

    def read(self, releases: bool = False) -> dict[Key, Any]:
        """`releases` drops the tensors in Python's copy of the variables, which outlive a `del`.

        A trace function must not ask for that: Python then deletes the variables themselves.
        """
        found = {}
        for scope, variables, frame in self.scopes():
            for name, value in list(variables.items()):
                if is_number(value) and (scope, name) not in self.tensors:
                    found[scope, name] = value.clone() if isinstance(value, Tensor) else value
            if frame and releases:
                for name, value in list(variables.items()):
                    if survey(value, SURVEYED)[0]:
                        del variables[name]
        return found

    def write(self, values: dict[Key, Any]) -> None:
        for scope, variables, frame in self.scopes():
            for (owner, name), value in values.items():
                if owner == scope:
                    variables[name] = value.clone() if isinstance(value, Tensor) else value
            if frame:
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))

    def watch(self, function: CodeType) -> None:
        """Takes the initial values of the variables that have none yet."""
        self.functions.add(function)
        for key, value in self.read().items():
            if key[0] in self.started or key in self.changed or key in self.initial:
                continue
            if isinstance(value, Tensor):
                self.tensors.add(key)
            else:
                self.initial[key] = value

    def start(self, function: CodeType) -> None:
        """Precedes the first batch of an epoch, which that function takes."""
        self.watch(function)
        self.started.update(scope for scope, _, _ in self.scopes())

    def keeps(self, name: str, value: object) -> bool:
        is_shared = any(key[1] == name.removeprefix("self.") for key in self.tensors)
        return is_number(value) and not is_shared

    def forget_returned(self) -> None:
        """The next call of a function that has returned starts anew."""
        live = {scope for scope, _, _ in self.scopes()}
        gone = {scope for scope in self.started - live if scope.endswith("()")}
        self.started -= gone
        self.tensors = {key for key in self.tensors if key[0] not in gone}
        self.initial = {key: value for key, value in self.initial.items() if key[0] not in gone}
        self.changed = {key: value for key, value in self.changed.items() if key[0] not in gone}

    def state_dict(self) -> dict[Key, Any]:
        for key, value in self.read().items():
            is_tracked = key in self.changed or key in self.initial or key[0] in self.started
            is_initial = key not in self.changed and is_same(value, self.initial.get(key))
            if is_tracked and not is_initial:
                self.changed[key] = value
        return {key: (value, is_on_gpu(value)) for key, value in self.changed.items()}

    def load_state_dict(self, saved: dict[Key, Any], /) -> None:
        self.reverted = (self.changed.keys() - saved.keys()) & self.initial.keys()
        self.changed = {
            key: value.to(device()) if on_gpu else value for key, (value, on_gpu) in saved.items()
        }
        self.write(self.changed)

    def revert(self) -> None:
        """After a rollback, resets those that had not changed yet in the loaded state."""
        self.write({key: self.initial[key] for key in self.reverted})
        self.changed = {k: value for k, value in self.changed.items() if k not in self.reverted}
        self.reverted = set()


def is_on_gpu(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_cuda


def is_same(one: object, other: object) -> bool:
    """Tensors never are, since comparing them would wait for the GPU."""
    return type(one) is type(other) and not isinstance(one, Tensor) and bool(one == other)
