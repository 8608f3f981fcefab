"""Presents globals, locals, chosen attributes and `requires_grad` flags as roots for a `Walk`."""

import ctypes
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext
from traceback import walk_stack
from types import FrameType
from typing import Any

from torch import Tensor, nn

from .._model.absent import unguarded
from .._model.state import uncompiled
from .nodes import ABSENT, SCALARS, View, assign, is_number
from .walk import is_handle

# A placeholder for a file or iterator. A reference to the real one would delay its finalizer.
HANDLE = nullcontext()


class Variables(View):
    """The globals that a loop carries, and all that hold a number."""

    def __init__(self, table: dict[str, Any]) -> None:
        self.table = table
        self.live: frozenset[str] = frozenset()

    def select(self, table: dict[str, Any]) -> dict[str, Any]:
        return {
            name: HANDLE if type(value) not in SCALARS and is_handle(value) else value
            for name, value in list(table.items())
            if name in self.live or is_number(value)
        }

    def read(self) -> dict[str, Any]:
        return self.select(self.table)

    def put(self, name: str, value: object) -> None:
        if value is not ABSENT:
            self.table[name] = value


class Locals(Variables):
    """A function's local variables. Holding its frame would keep them alive, so it is looked up."""

    def __init__(self, frame: FrameType) -> None:
        super().__init__({})
        self.code = frame.f_code
        self.thread = threading.get_ident()

    def frame(self) -> FrameType | None:
        frames = walk_stack(sys._current_frames().get(self.thread))
        return next((frame for frame, _ in frames if frame.f_code is self.code), None)

    def read(self) -> dict[str, Any]:
        if frame := self.frame():
            self.table = self.select(frame.f_locals)
        return self.table

    def put(self, name: str, value: object) -> None:
        if value is not ABSENT and (frame := self.frame()):
            variables = frame.f_locals
            variables[name] = value
            if isinstance(variables, dict):
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))

    def release(self) -> None:
        """Before 3.13, Python keeps a copy of the variables, whose tensors outlive a `del`.

        A trace function must not call this: Python then deletes the variables themselves.
        """
        if (frame := self.frame()) and isinstance(copy := frame.f_locals, dict):
            for name in copy.keys() - self.live:
                if issubclass(type(copy[name]), Tensor | dict | list | tuple):
                    del copy[name]


class SomeAttributes(View):
    def __init__(self, owner: object, prefix: str, is_wanted: Callable[[str, Any], bool]) -> None:
        self.owner = owner
        self.prefix = prefix
        self.is_wanted = is_wanted

    def read(self) -> dict[str, Any]:
        attributes = getattr(self.owner, "__dict__", {}).items()
        return {name: value for name, value in attributes if self.is_wanted(name, value)}

    def put(self, name: str, value: object) -> None:
        assign(vars(self.owner), name, value)


class RequiresGrad(View):
    prefix = "requires_grad of "

    def __init__(self, model: nn.Module) -> None:
        self.parameters = {uncompiled(name): one for name, one in model.named_parameters()}

    def read(self) -> dict[str, Any]:
        with unguarded():
            return {name: one.requires_grad for name, one in self.parameters.items()}

    def put(self, name: str, value: object) -> None:
        self.parameters[name].requires_grad_(bool(value))
