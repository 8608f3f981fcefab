"""Saves and restores Python state when a round switches between lanes (micro-batch threads)."""

import random
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import nn

from .._base.copies import Copies, restore
from .._model.absent import unguarded

Table = dict[Any, Any]
# Copies of the dicts that a lane has changed, by their unit and their position in it.
Changes = dict[int, dict[int, Table]]
ThreadState = Callable[[], AbstractContextManager[None]]

REQUIRES_GRAD = attrgetter("requires_grad")

cuda: Any = torch.backends.cuda
# Process-wide settings that a script may change around a call of its model, as `sdpa_kernel` does.
SETTINGS: list[tuple[Callable[[], Any], Callable[[Any], object]]] = [
    (cuda.flash_sdp_enabled, cuda.enable_flash_sdp),
    (cuda.mem_efficient_sdp_enabled, cuda.enable_mem_efficient_sdp),
    (cuda.math_sdp_enabled, cuda.enable_math_sdp),
    (cuda.cudnn_sdp_enabled, cuda.enable_cudnn_sdp),
    (torch._C._get_cudnn_enabled, torch._C._set_cudnn_enabled),
    (torch._C._get_mkldnn_enabled, torch._C._set_mkldnn_enabled),
    (torch.get_default_dtype, torch.set_default_dtype),
]


class UnseenChange(RuntimeError):
    """A table has changed while it was not compared, so nobody knows which lane changed it."""


class ProcessState:
    """The global random generators and settings, and which parameters need a gradient."""

    def __init__(self, parameters: list[nn.Parameter]) -> None:
        generators = [torch.default_generator, *torch.cuda.default_generators]
        self.torch_rngs = [(generator, generator.get_state()) for generator in generators]
        self.python_rng = random.getstate()
        self.numpy_rng = np.random.get_state()
        self.settings = [read() for read, _ in SETTINGS]
        self.parameters = parameters
        # PEFT's `disable_adapter` changes `requires_grad` during a forward pass.
        with unguarded():
            self.requires_grad = list(map(REQUIRES_GRAD, parameters))

    def restore(self, current: "ProcessState") -> None:
        """Restores this state. Comparing with `current` avoids reading every parameter again."""
        for generator, state in self.torch_rngs:
            generator.set_state(state)
        random.setstate(self.python_rng)
        np.random.set_state(self.numpy_rng)
        for (read, write), value in zip(SETTINGS, self.settings, strict=True):
            if read() != value:
                write(value)
        if current.requires_grad != self.requires_grad:
            with unguarded():
                for parameter, value in zip(self.parameters, self.requires_grad, strict=True):
                    parameter.requires_grad = value


class Tables(Copies):
    """Dicts, such as the attributes of modules, of which each lane sees only its own changes."""

    def undo(self, positions: Iterable[int]) -> dict[int, Table]:
        """Undoes the changes to these tables, and returns them."""
        changes = {at: dict(self.tables[at]) for at in positions}
        return {at: one for at, one in changes.items() if restore(self.tables[at], self.saved[at])}

    def apply(self, changes: dict[int, Table]) -> None:
        for at, changed in changes.items():
            restore(self.tables[at], changed)

    def commit(self, changes: dict[int, Table]) -> None:
        """Keeps what a lane has left behind, such as a value that a callback logs."""
        for at, changed in changes.items():
            table = self.tables[at]
            initial = self.saved[at]
            for key in initial.keys() - changed.keys():
                table.pop(key, None)
            for key, value in changed.items():
                if key not in initial or initial[key] is not value:
                    table[key] = value


class ModelTables:
    """The `Tables` of the root and of each unit.

    A switch compares only the units in the lane's `scope`, and the tables that it has changed
    before. Any other change is found before a lane's scope includes it, or when the round ends.
    """

    def __init__(self, units: list[list[Table]]) -> None:
        self.units = [Tables(tables) for tables in units]
        self.everything = frozenset(range(len(units)))
        # The units that were compared after the last lane ran.
        self.clean = self.everything

    def undo(self, scope: frozenset[int], likely: Changes) -> Changes:
        """Undoes and returns the changes to the units in `scope`, and to the `likely` tables."""
        positions = {**likely, **{unit: self.units[unit].changed() for unit in scope}}
        changes = {unit: self.units[unit].undo(at) for unit, at in positions.items()}
        return {unit: tables for unit, tables in changes.items() if tables}

    def has_unseen_change(self, scope: frozenset[int], own: Changes) -> bool:
        """Finds and undoes changes that no switch saw. Call it before `apply` overwrites them."""
        unchecked = {unit: own[unit] for unit in own.keys() - self.clean}
        return bool(self.undo(scope - self.clean, unchecked))

    def apply(self, changes: Changes) -> None:
        for unit, tables in changes.items():
            self.units[unit].apply(tables)

    def take_changes(self, scope: frozenset[int], likely: Changes) -> Changes:
        self.clean = scope
        return self.undo(scope, likely)

    def commit(self, changes: Changes) -> None:
        for unit, tables in changes.items():
            self.units[unit].commit(tables)


def thread_state(device: torch.device) -> ThreadState:
    """Returns a context that gives another thread the settings of this one."""
    kinds = [kind for kind in ("cpu", "cuda") if torch.is_autocast_enabled(kind)]
    dtypes = {kind: torch.get_autocast_dtype(kind) for kind in kinds}
    has_cache = torch.is_autocast_cache_enabled()
    has_grad = torch.is_grad_enabled()
    threads = torch.get_num_threads()
    # PyTorch has no function that reads this mode of the CPU.
    flushes_denormals = sys.float_info.min / 2 == 0
    # `torch.set_default_device` is implemented as such a mode.
    modes = torch.overrides._get_current_function_mode_stack()  # type: ignore[no-untyped-call]

    @contextmanager
    def enter() -> Iterator[None]:
        if device.type == "cuda":
            torch.cuda.set_device(device)
        # The first call on a thread also applies the process's count to it.
        if torch.get_num_threads() != threads:
            torch.set_num_threads(threads)
        torch.set_flush_denormal(flushes_denormals)
        with ExitStack() as stack:
            stack.enter_context(torch.set_grad_enabled(has_grad))
            for kind, dtype in dtypes.items():
                stack.enter_context(torch.autocast(kind, dtype, cache_enabled=has_cache))
            for mode in modes:
                torch._C._push_on_torch_function_stack(mode)
                stack.callback(torch._C._pop_torch_function_stack)
            yield

    return enter
