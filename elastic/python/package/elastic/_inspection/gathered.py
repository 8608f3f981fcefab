"""A gather between steps has only one device's values. Warns of any use but taking their mean."""

import sys
from collections.abc import Callable
from traceback import walk_stack
from typing import Any

from torch import Size, Tensor

from .._base.tensors import tensors_in
from .._model.absent import unguarded
from .._state.nodes import TENSORS

# Operations whose result does not grow with the number of devices.
AVERAGES = {"mean", "nanmean", "median", "item", "__float__", "__format__", "__repr__", "__hash__"}
# Operations whose result still has one device's values.
CONVERSIONS = set("detach clone cpu to float double view reshape flatten cat stack __get__".split())
CONVERSIONS |= {"squeeze", "unsqueeze", "contiguous", "concat"}


class Gathered(Tensor):
    warn: Callable[[], None]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not all(issubclass(cls, kind) for kind in types):
            return NotImplemented
        name = getattr(func, "__name__", "")
        operands = [one for one in tensors_in((args, kwargs)) if isinstance(one, cls)]
        modules = (str(at.f_globals.get("__name__")) for at, _ in walk_stack(sys._getframe(1)))
        caller = next((one for one in modules if not one.startswith("torch.")), "")
        with unguarded():  # This bypasses `__torch_function__`.
            # Copies and pickles are ordinary tensors.
            if name in ("__deepcopy__", "__reduce_ex__", "__format__", "__repr__"):
                args = args[0].detach(), *args[1:]
            result = func(*args, **(kwargs or {}))
        if operands and name not in AVERAGES and not caller.startswith("elastic."):
            if name in CONVERSIONS and not isinstance(result, Size):
                return mark(result, operands[0].warn)
            operands[0].warn()
        return result


TENSORS.add(Gathered)  # The script's variables of this class are saved as ordinary tensors.


def mark(value: Any, warn: Callable[[], None]) -> Any:
    if type(value) is Tensor:
        value = value.as_subclass(Gathered)
        value.warn = warn
    return value
