"""Undoes what a forward pass does to a model, so that micro-batches do not affect each other."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain
from operator import is_
from typing import Any

import torch
from torch import Tensor, nn

from .._base.patching import patched

HOOKS = (
    "_forward_hooks",
    "_forward_hooks_with_kwargs",
    "_forward_hooks_always_called",
    "_forward_pre_hooks",
    "_forward_pre_hooks_with_kwargs",
)


def restore(tables: list[dict[Any, Any]], saved: list[dict[Any, Any]]) -> bool:
    """Resets each dict in `tables` to its saved copy. Returns whether any had changed."""
    changed = False
    for now, before in zip(tables, saved, strict=True):
        if len(now) != len(before) or not all(map(is_, now.values(), before.values())):
            now.clear()
            now.update(before)
            changed = True
    return changed


class Copies:
    """A snapshot of some dicts. Comparing them is much cheaper than copying them again."""

    def __init__(self, tables: list[dict[Any, Any]]) -> None:
        self.tables = tables
        self.saved = [dict(table) for table in tables]
        self.lengths = list(map(len, tables))
        self.filled = list(filter(None, tables))
        self.keys = list(chain.from_iterable(self.filled))
        self.values = list(self.current_values())

    def current_values(self) -> Iterator[object]:
        return chain.from_iterable(map(dict.values, self.filled))

    def is_current(self) -> bool:
        return (
            list(map(len, self.tables)) == self.lengths
            and list(chain.from_iterable(self.filled)) == self.keys
            and all(map(is_, self.current_values(), self.values))
        )

    def restore(self) -> bool:
        """Resets the dicts to the snapshot. Returns whether any had changed."""
        return not self.is_current() and restore(self.tables, self.saved)


def tables_of(module: nn.Module) -> list[dict[Any, Any]]:
    return [vars(module), module._buffers, *(getattr(module, name) for name in HOOKS)]


class Isolation:
    def __init__(self, *models: nn.Module) -> None:
        modules = [module for model in models for module in model.modules()]
        self.modules = modules
        self.namespaces: list[dict[str, Any]] = []
        self.hooks: list[dict[Any, Any]] = []
        self.add_attributes(modules)
        # Snapshots of the namespaces and of the hooks, from when `restoring` last began.
        self.copies = [Copies(self.namespaces), Copies(self.hooks)]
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

    def buffers(self) -> list[Tensor]:
        return [getattr(module, name).data for module, name in self.owners]

    def take_copies(self) -> list[Copies]:
        self.copies = [old if old.is_current() else Copies(old.tables) for old in self.copies]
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
