"""Gives the values of sharded weights to code that skips a tensor's `__torch_function__`.

Such code (constructors, TorchScript, `x.data = weight`) would see a `StandIn`, which is empty.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch._C import ScriptFunction
from torch.overrides import TorchFunctionMode, _get_current_function_mode, _pop_mode_temporarily

from .._base.patching import patched
from .._base.source import is_library
from .._base.tensors import tensors_in
from .._model.absent import Alias, StandIn, call, unguarded
from .._process import warn

CONSTRUCTORS = (torch.tensor, torch.as_tensor, torch.asarray)
SET_DATA: Any = vars(torch._C.TensorBase)["data"].__set__


class Copying(TorchFunctionMode):
    def __init__(self, lend: Callable[[Alias], None]) -> None:
        super().__init__()
        self.lend, self.has_warned = lend, False

    @contextmanager
    def active(self) -> Iterator[None]:
        """Turns this mode on, for the script's code between steps."""
        stock = ScriptFunction.__call__

        def run_script(function: Any, *args: Any, **kwargs: Any) -> Any:
            return with_values(partial(stock, function), args, kwargs)

        with self, patched(ScriptFunction, __call__=run_script):
            yield

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling():
            return func(*args, **kwargs)
        if func in CONSTRUCTORS:
            return with_values(func, args, kwargs)
        if func is Tensor.new_tensor:
            return with_values(partial(func, args[0]), args[1:], kwargs)
        if func == SET_DATA and isinstance(args[1], StandIn) and not isinstance(args[0], StandIn):
            args = args[0], self.snapshot(args[1])
        result = func(*args, **kwargs)
        # Fill a view that the script may pass to C++. Libraries also take views they never read.
        if isinstance(result, Alias) and not is_library(sys._getframe(1)):
            self.lend(result)
        return result

    def snapshot(self, weight: Any) -> Any:
        if not self.has_warned:
            self.has_warned = True
            warn(
                "a tensor whose .data is set to a sharded weight gets a copy, and does not follow "
                "the weight: assign it again after each step, or assign weight.clone()"
            )
        return weight.detach().clone()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Turns this mode off while the model runs, where it would slow down every operation."""
        is_active = _get_current_function_mode() is self  # type: ignore[no-untyped-call]
        with _pop_mode_temporarily() if is_active else nullcontext():
            yield


def with_values(function: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
    if not any(isinstance(tensor, StandIn) for tensor in tensors_in((args, kwargs))):
        return function(*args, **kwargs)
    with unguarded():
        return call(function, "", args, kwargs)
