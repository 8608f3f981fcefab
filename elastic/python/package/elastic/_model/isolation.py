"""Undoes what a forward pass does to a model, so that micro-batches do not affect each other."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from .._base.copies import Copies
from .._base.patching import patched

HOOKS = (
    "_forward_hooks",
    "_forward_hooks_with_kwargs",
    "_forward_hooks_always_called",
    "_forward_pre_hooks",
    "_forward_pre_hooks_with_kwargs",
)


def tables_of(module: nn.Module) -> list[dict[Any, Any]]:
    return [vars(module), module._buffers, *(getattr(module, name) for name in HOOKS)]


def eager_modules(model: nn.Module) -> dict[str, nn.Module]:
    """The modules by name, without TorchScript's, which keep their attributes in C++."""
    named = model.named_modules()
    return {name: one for name, one in named if not isinstance(one, torch.jit.ScriptModule)}


class Isolation:
    def __init__(self, *models: nn.Module) -> None:
        modules = [module for model in models for module in model.modules()]
        self.modules = modules
        self.namespaces: list[dict[str, Any]] = []
        self.hooks: list[dict[Any, Any]] = []
        self.add_attributes(modules)
        persistent = {
            id(buffer): (module, name)
            for module in modules
            for name, buffer in module.named_buffers(recurse=False)
            if name not in module._non_persistent_buffers_set
        }
        self.owners = list(persistent.values())
        # Returns to the start of the innermost `restoring`.
        self.rewind: Callable[[], None] = lambda: None
        # Makes the innermost `restoring` keep the changes of attributes and hooks so far.
        self.keep_attributes: Callable[[], None] = lambda: None

    def add_attributes(self, modules: list[nn.Module]) -> None:
        """Also restores the attributes and hooks of these modules."""
        self.namespaces += [vars(module) for module in modules]
        self.namespaces += [module._buffers for module in modules]
        self.hooks += [getattr(module, name) for module in modules for name in HOOKS]
        # Snapshots of the namespaces and of the hooks, from when `restoring` last began.
        self.copies = [Copies(self.namespaces), Copies(self.hooks)]

    def buffers(self) -> list[Tensor]:
        return [getattr(module, name).data for module, name in self.owners]

    def take_copies(self) -> list[Copies]:
        self.copies = [old.renewed(old.changed()) for old in self.copies]
        return list(self.copies)

    @contextmanager
    def restoring(self, keeps_hooks: bool = False) -> Iterator[list[Tensor]]:
        """Restores attributes and buffers on exit. Yields the buffers' values on entry."""
        saved = self.take_copies()
        values = [buffer.clone() for buffer in self.buffers()]

        def rewind() -> None:
            namespaces, hooks = saved
            # transformers installs hooks in a forward pass, unless an attribute says that it has.
            if namespaces.restore() and not keeps_hooks:
                hooks.restore()
            for buffer, value in zip(self.buffers(), values, strict=True):
                buffer.copy_(value)

        def keep_attributes() -> None:
            saved[:] = self.take_copies()

        try:
            with patched(self, rewind=rewind, keep_attributes=keep_attributes):
                yield values
        finally:
            rewind()

    def changes(self, before: list[Tensor], micro_batch: int) -> Iterator[Tensor | None]:
        """Each buffer's change since `before`. Only micro-batch 0 changes integer buffers."""
        for new, old in zip(self.buffers(), before, strict=True):
            if new.is_floating_point():
                # A mask may hold infinities.
                yield torch.where(new == old, 0.0, new.float() - old.float())
            else:
                yield new.long() - old.long() if micro_batch == 0 and not new.is_complex() else None

    def apply(self, changes: list[Tensor], micro_batches: int) -> None:
        for buffer, change in zip(self.buffers(), changes, strict=True):
            if buffer.is_floating_point():
                buffer += change / micro_batches
            else:
                buffer.copy_(buffer + change.long())
