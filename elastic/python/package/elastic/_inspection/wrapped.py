"""Emulates the `module` and `no_sync` attributes of a DDP wrapper on the unwrapped model.

There is no wrapper here, and names of parameters have no prefix. A script that asks, as with
`hasattr`, learns that. One that takes the wrapper for granted gets the model itself.
"""

import ast
import dis
import sys
from contextlib import nullcontext
from types import FrameType
from typing import Any

from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from .._base.source import enclosing, expects_error, in_scope, is_library, spans

# The models that DDP would have wrapped, each with the attributes that it lacks.
wrapped: Any = WeakIdKeyDictionary()


class Assumed:
    """A descriptor for an attribute that only the models in `wrapped` have, not their class."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, owner: object, kind: object = None) -> Any:
        if owner is None:
            return self
        if self.name not in wrapped.get(owner, ()) or is_probe(sys._getframe(1)):
            raise AttributeError(f"{type(owner).__name__!r} object has no attribute {self.name!r}")
        return owner if self.name == "module" else nullcontext


def is_probe(caller: FrameType) -> bool:
    """Whether the caller reads an attribute to find out if there is a wrapper."""
    is_call = "CALL" in dis.opname[caller.f_code.co_code[caller.f_lasti]]
    if is_call and is_library(caller):
        return True
    line = caller.f_lineno
    nodes = list(in_scope(enclosing(caller.f_code, line)[0]))
    here = [one for one in nodes if isinstance(one, ast.expr) and spans(one, line)]
    if is_call:
        call_nodes = (one for one in here if isinstance(one, ast.Call))
        calls = {(ast.unparse(one.func), len(one.args)) for one in call_nodes}
        # Only `getattr` with two arguments, so without a default, takes the attribute for granted.
        if ("getattr", 2) not in calls or calls & {("hasattr", 2), ("getattr", 3)}:
            return True
    if not expects_error(caller, AttributeError):
        return False
    # A script that has already tested another condition is not probing for a wrapper.
    earlier_ifs = (one for one in nodes if isinstance(one, ast.If) and one.lineno < line)
    tests = [ast.unparse(one.test) for one in earlier_ifs]
    has_tested_size = any("world_size" in test or "num_processes" in test for test in tests)
    return not has_tested_size and not any(isinstance(one, ast.IfExp) for one in here)


def assume_wrapper(model: nn.Module) -> None:
    kind: Any = type(model)
    missing = [name for name in ("module", "no_sync") if not hasattr(model, name)]
    wrapped[model] = missing
    if added := [name for name in missing if not hasattr(kind, name)]:
        for name in added:
            setattr(kind, name, Assumed(name))
        # A script may call `getattr` for each name in `dir(model)`.
        stock = kind.__dir__
        kind.__dir__ = lambda one: [name for name in stock(one) if name not in added]
