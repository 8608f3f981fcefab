"""Moves a sharded model, which training leaves on the CPU, to a GPU once it gets inputs there.

The hook is global, because one on the model would be pickled, copied and scripted with it.
"""

import sys
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import wraps
from typing import Any
from weakref import WeakSet

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from .._base.patching import patched
from .._base.tensors import tensors_in
from .._process import warn

# The modules of the trained model, and the hooks that watch their calls.
waiting: WeakSet[nn.Module] = WeakSet()
hooks = ExitStack()


class TooLarge(RuntimeError):
    """The trained model does not fit on one GPU."""


def move_when_called(model: nn.Module) -> None:
    stop_waiting()
    waiting.update(model.modules())
    hooks.enter_context(register_module_forward_pre_hook(before_forward))
    if generation := sys.modules.get("transformers.generation.utils"):
        mixin = generation.GenerationMixin
        hooks.enter_context(patched(mixin, generate=wrap_generate(mixin.generate)))


def stop_waiting() -> None:
    waiting.clear()
    hooks.close()


def before_forward(module: nn.Module, args: object) -> None:
    if not torch.compiler.is_compiling() and module in waiting:
        # PyTorch does not pass the keyword arguments to a global hook.
        move_to_inputs(module, (args, sys._getframe(1).f_locals.get("kwargs")))


def wrap_generate(stock: Callable[..., Any]) -> Callable[..., Any]:
    """transformers would move the inputs to the CPU before it calls the model."""

    @wraps(stock)
    def generate(model: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        try:
            if model in waiting:
                move_to_inputs(model, (args, kwargs))
        except TooLarge as error:
            warn(f"generate() runs on the CPU: {error}")
        return stock(model, *args, **kwargs)

    return generate


def move_to_inputs(module: nn.Module, inputs: object) -> None:
    if any(parameter.is_cuda for parameter in module.parameters()):
        # The script has placed the model itself, or trains it again.
        return stop_waiting()
    gpu = next((tensor.device for tensor in tensors_in(inputs) if tensor.is_cuda), None)
    if gpu is not None:
        move_whole(waiting, gpu)
        stop_waiting()


def move_whole(modules: Iterable[nn.Module], gpu: torch.device) -> None:
    """Moves all tensors of the modules to `gpu`, or moves none and raises `TooLarge`."""
    tensors = {
        tensor: None
        for module in modules
        for tensor in (*module.parameters(), *module.buffers())
        if tensor.device != gpu
    }
    needed = sum(tensor.nbytes for tensor in tensors)
    torch.cuda.empty_cache()
    free, capacity = torch.cuda.mem_get_info(gpu)
    too_large = TooLarge(
        f"the trained model is on the CPU, and does not fit on {gpu}: it needs {needed:,} bytes, "
        f"and {free:,} of {capacity:,} are free. Pass it inputs on the CPU, or save it and load "
        "it in another program"
    )
    if needed > free:
        raise too_large
    with torch.inference_mode(False):
        try:
            copies = [tensor.data.to(gpu) for tensor in tensors]
        except torch.OutOfMemoryError:
            raise too_large from None
        for tensor, copy in zip(tensors, copies, strict=True):
            tensor.data = copy
