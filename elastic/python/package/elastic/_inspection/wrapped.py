"""Under DDP, a script finds its model in the `module` of a wrapper.

There is no wrapper here, and names of parameters have no prefix. A script that asks, as with
`hasattr`, learns that. One that takes the wrapper for granted gets the model itself.
"""

import ast
import dis
import sys
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from types import FrameType
from typing import Any

from torch import nn

from .._base.patching import patched
from .source import enclosing, expects_error, in_scope, is_library


class Assumed:
    """An attribute of some models. Other objects of their class lack it."""

    def __init__(self, name: str, values: dict[int, object]) -> None:
        """`values` go by the `id` of a model."""
        self.name, self.values = name, values

    def __get__(self, owner: object, kind: object = None) -> Any:
        if owner is None:
            return self
        if id(owner) not in self.values or is_question(sys._getframe(1)):
            raise AttributeError(f"{type(owner).__name__!r} object has no attribute {self.name!r}")
        return self.values[id(owner)]


def is_question(caller: FrameType) -> bool:
    """Whether the caller reads an attribute to find out if there is a wrapper."""
    is_call = "CALL" in dis.opname[caller.f_code.co_code[caller.f_lasti]]
    if is_call and is_library(caller):
        return True
    line = caller.f_lineno
    nodes = list(in_scope(enclosing(caller.f_code, line)[0]))
    here = [
        one
        for one in nodes
        if isinstance(one, ast.expr) and one.lineno <= line <= (one.end_lineno or one.lineno)
    ]
    if is_call:
        calls = {
            (ast.unparse(one.func), len(one.args)) for one in here if isinstance(one, ast.Call)
        }
        if ("getattr", 2) not in calls or calls & {("hasattr", 2), ("getattr", 3)}:
            return True
    if not expects_error(caller, AttributeError):
        return False
    # A script that has already decided by something else does not ask.
    tests = [
        ast.unparse(one.test) for one in nodes if isinstance(one, ast.If) and one.lineno < line
    ]
    has_tested_size = any("world_size" in test or "num_processes" in test for test in tests)
    return not has_tested_size and not any(isinstance(one, ast.IfExp) for one in here)


@contextmanager
def as_wrappers(*models: nn.Module) -> Iterator[None]:
    attributes: dict[str, dict[int, object]] = {
        "module": {id(model): model for model in models},
        "no_sync": {id(model): nullcontext for model in models},
    }
    with ExitStack() as stack:
        for model in models:
            kind = type(model)
            added: dict[str, object] = {
                name: Assumed(name, values)
                for name, values in attributes.items()
                if not hasattr(model, name)
            }
            stack.enter_context(patched(kind, **added, __dir__=without(added, kind.__dir__)))
        yield


def without(hidden: Container[str], stock: Callable[[Any], Iterable[str]]) -> object:
    """A script may call `getattr` for each name in `dir(model)`."""
    return lambda model: [name for name in stock(model) if name not in hidden]
