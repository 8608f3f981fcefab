"""Finds the models that are slow without further kernels, and transformers' warnings about them."""

import contextlib
import inspect
import logging
import re
import sys

from torch import nn

SLOW = re.compile(r"much slower|fast path is not available")
# How a model's source names flash-linear-attention, in newer and in older versions of transformers.
FLA = re.compile(r'"fla"\)|from fla[. ]')


def uses_fla(model: nn.Module) -> bool:
    """Whether the model has kernels in flash-linear-attention, installed or not."""
    for name in {type(module).__module__ for module in model.modules()}:
        with contextlib.suppress(KeyError, OSError, TypeError):
            if not name.startswith("torch.") and FLA.search(inspect.getsource(sys.modules[name])):
                return True
    return False


class SlowKernels(logging.Handler):
    """Collects the warnings, which would reach only a worker's log."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        # transformers gives each warning once.
        if SLOW.search(str(record.msg)) and len(self.messages) < 10:
            self.messages.append(record.getMessage())
