"""Lets the script's own code read sharded weights, between steps and after the last one.

A sharded parameter is a `StandIn`: a tensor without values, which fetches them from its `source`
when it is used. An `Alias` is a view of a stand-in. See `_model/absent.py`.

`passes.handles` (its hooks) is empty while the model is unsharded, and `passes.recover` is set only
between steps. `passes.need(unit)` gathers a unit's weights. Unit 0, the root, is always needed.
"""

import gc
import mmap
import os
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils.weak import WeakIdKeyDictionary

from _elastic.native import OPTIMIZER_STATE

from .._base.patching import patched
from .._base.source import place_of, script_frame
from .._base.tensors import tensors_in
from .._model.absent import (
    ABSENT,
    READ_ONLY,
    Absent,
    Alias,
    Layout,
    StandIn,
    hollow,
    make_alias,
    storage_id,
    unguarded,
)
from .._model.blocks import ALIGNMENT
from .._model.optimizers import members
from .._model.units import Weight
from .._training.loop import Pause
from .copying import Copying
from .passes import hook
from .placeholders import Placeholders
from .sources import move_buffers

if TYPE_CHECKING:
    from .sharded import Sharded

# Rust numbers the parts of the state: trained weights, frozen weights, each optimizer slot.
TRAINED, FROZEN, FIRST_SLOT = range(3)

Key = tuple[int, Weight]


@dataclass
class Reader:
    """The source of a weight's stand-ins, on one device and in one dtype."""

    access: "Access"
    weight: Weight
    dtype: torch.dtype
    # True for the tensors of a state dict, which are on the CPU.
    on_host: bool = False
    # The latest values on the CPU. A thread that saves a state dict reads these.
    kept: Tensor | None = None

    def read(self) -> Tensor:
        if self.kept is not None and not self.access.can_gather():
            return self.kept
        values = self.access.read(self.weight, self.dtype, self.on_host)
        self.kept = values if self.on_host else None
        return values

    def track(self, alias: Alias) -> None:
        self.access.aliases[alias] = None

    def pin(self, values: Tensor) -> None:
        self.access.pinned[storage_id(values)] = values

    def forget(self) -> None:
        self.access.recent.clear()
        self.access.copies.pop(key_of(self.weight), None)

    def is_offloaded(self) -> bool:
        return self.on_host


@dataclass
class Snapshot:
    """The source of a read-only tensor of the optimizer's state."""

    values: Tensor

    def read(self) -> Tensor:
        return self.values

    def track(self, alias: Alias) -> None: ...
    def pin(self, values: Tensor) -> None: ...
    def forget(self) -> None: ...

    def is_offloaded(self) -> bool:
        return False


class ReadOnly(TorchDispatchMode):
    """Refuses writes to some tensors, which are otherwise ordinary ones."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.storages = set(map(storage_id, tensors))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        written = (kwargs or {}).get("out", args[:1]) if func._schema.is_mutable else ()
        with unguarded():
            if self.storages.intersection(map(storage_id, tensors_in(written))):
                raise RuntimeError(READ_ONLY)
            return func(*args, **(kwargs or {}))


class Access:
    def __init__(self, owner: "Sharded") -> None:
        self.owner, self.passes = owner, owner.passes
        self.weights = {w.parameter: w for unit in owner.units for w in unit.weights}
        self.thread, self.copying = threading.get_ident(), Copying(self.lend)
        self.is_serving = self.is_differentiating = False
        # Set while no weights can be gathered, for code whose effects are dropped. Reads get zeros.
        self.placeholders: Placeholders | None = None
        # The error to raise because the script has saved those zeros. A real read clears it.
        self.saved_zeros: str | None = None
        # Gathered tensors on the CPU, by part and weight. `final` has the trained model's.
        self.copies: dict[Key, Tensor] = {}
        self.final: dict[Key, Tensor] = {}
        # The weights read from the latest unit, and the tensors whose address the script has taken.
        self.recent: dict[tuple[Weight, torch.dtype], Tensor] = {}
        self.pinned: dict[int, Tensor] = {}
        self.aliases: Any = WeakIdKeyDictionary()
        # The aliases that hold some of the values in `recent`.
        self.lent: Any = WeakIdKeyDictionary()
        inner = {module for unit in owner.units[1:] for module in unit.module.modules()}
        self.outer = [module for module in owner.model.modules() if module not in inner]
        absent = type("Parameter", (Absent,), {"source": property(partial(Access.source_of, self))})
        for weight in self.weights.values():
            weight.absent = absent

    def source_of(self, parameter: nn.Parameter) -> Reader:
        return Reader(self, self.weights[parameter], parameter.dtype)

    def adopt_views(self, initial: dict[Weight, Tensor]) -> None:
        """Makes the views that the script took before training follow their weights.

        Moving a model to a GPU detaches such views, so those on another device stay as they are.
        """
        by_storage: dict[int, list[tuple[Weight, Tensor]]] = {}
        for weight, values in initial.items():
            if weight.is_trained and values.device == self.owner.device:
                by_storage.setdefault(storage_id(values), []).append((weight, values))
        own = {id(one) for one in (*initial.values(), *self.owner.model.buffers())}
        for view in gc.get_objects() if by_storage else ():
            if type(view) not in (Tensor, nn.Parameter) or id(view) in own:
                continue
            for weight, values in by_storage.get(storage_id(view), ()):
                if (place := place_within(view, values)) is not None:
                    view._is_param = type(view) is nn.Parameter
                    make_alias(view, Reader(self, weight, values.dtype), place)
                    break

    @contextmanager
    def between_steps(self) -> Iterator[None]:
        """Calling the model gathers its units as in a step, and the other ranks serve them."""
        calls: list[ExitStack] = []

        def before(module: nn.Module, *inputs: Any) -> Any:
            was_running = self.passes.is_running
            calls.append(ExitStack())
            calls[-1].enter_context(self.forward_pass())
            has_started = self.passes.is_running and not was_running
            return self.passes.cast(module, *inputs) if has_started else None

        def before_state_dict(_: object) -> None:
            calls.append(ExitStack())
            if not self.is_serving:
                calls[-1].enter_context(self.optimizer_state())

        def after(*_: object) -> None:
            calls.pop().close()

        self.reshard()
        self.passes.recover = lambda: self.request(Pause())
        with ExitStack() as hooks, self.copying.active():
            for module in self.outer:
                first, last = hook(module, before), hook(module, after)
                pre_hook = module.register_forward_pre_hook(first, prepend=True, with_kwargs=True)
                hooks.enter_context(pre_hook)
                hooks.enter_context(module.register_forward_hook(last, always_call=True))
            for optimizer in members(self.owner.state.optimizer):
                hooks.enter_context(optimizer.register_state_dict_pre_hook(before_state_dict))
                hooks.enter_context(optimizer.register_state_dict_post_hook(after))
            try:
                yield
            finally:
                while calls:
                    calls.pop().close()
                self.passes.recover = None
                self.copies.clear()
                self.forget_reads()

    @contextmanager
    def reading_zeros(self, warn: Callable[[str], None]) -> Iterator[None]:
        def on_escape(is_export: bool) -> None:
            message = (
                f"{place_of(script_frame())}: the loop reads sharded weights in an iteration that "
                "ends no step, and gets zeros: read them under `if accelerator.sync_gradients:`"
            )
            warn(message)
            if is_export:
                self.saved_zeros = message

        with Placeholders(on_escape) as mode, patched(self, placeholders=mode):
            yield

    def forget_reads(self) -> None:
        self.recent.clear()
        self.pinned.clear()
        self.empty_lent_aliases()

    def lend(self, alias: Alias) -> None:
        """Backs the alias with real values, for as long as this rank holds them anyway."""
        with unguarded():
            alias.data = alias.plain()
        if isinstance(alias.source, Reader) and not alias.source.on_host:
            self.lent[alias] = None

    def empty_lent_aliases(self) -> None:
        with unguarded():
            for alias in list(self.lent):
                if isinstance(alias, Alias):
                    hollow(alias)
        self.lent.clear()

    @contextmanager
    def forward_pass(self) -> Iterator[None]:
        with ExitStack() as stack:
            if self.passes.handles and not self.passes.is_running:
                stack.enter_context(self.copying.suspended())
                stack.enter_context(self.owner.running())
                self.passes.need(0)
            yield

    @contextmanager
    def serving(self) -> Iterator[None]:
        with _disable_current_modes(), self.copying.suspended(), patched(self, is_serving=True):
            yield
        # A new generation has freed all units.
        if self.passes.is_running:
            for unit in (0, *(called for called, _, _ in self.passes.entered)):
                self.passes.need(unit)

    def can_gather(self) -> bool:
        """Whether this thread can read a weight's current values on the CPU."""
        is_served = self.passes.recover is not None or not self.passes.handles
        return is_served and threading.get_ident() == self.thread

    def read(self, weight: Weight, dtype: torch.dtype, on_host: bool) -> Tensor:
        """A weight's current values, in its own dtype or in the compute dtype."""
        passes, parameter = self.passes, weight.parameter
        if not (passes.handles or isinstance(parameter, StandIn)):
            return parameter.data.to(dtype).contiguous()
        if self.placeholders:
            where = "cpu" if on_host else self.owner.device
            return self.placeholders.add(torch.zeros(weight.shape, dtype=dtype, device=where))
        self.saved_zeros = None
        if self.is_differentiating and isinstance(parameter, StandIn):
            raise RuntimeError(
                f"{weight.name} is used outside its unit. A sharded weight can be trained only "
                "while its unit is being called: choose other units with units=, or pass "
                "shard=False"
            )
        # The all-gather of a unit has only the compute dtype.
        needs_export = on_host or (weight.is_trained and dtype != weight.dtype)
        can_read = passes.recover or (passes.is_running and not needs_export)
        if not can_read or threading.get_ident() != self.thread:
            raise RuntimeError(ABSENT)
        if on_host:
            self.gather([key_of(weight)])
            return self.copies[key_of(weight)]
        if (weight, dtype) not in self.recent:
            if any(other.unit != weight.unit for other, _ in self.recent):
                self.recent.clear()
                self.empty_lent_aliases()
            with torch.inference_mode(False):
                self.export_unit(weight) if needs_export else self.fetch_weight(weight, dtype)
        return self.recent[weight, dtype]

    def fetch_weight(self, weight: Weight, dtype: torch.dtype) -> None:
        """Copies a weight from its unit. Ranks that read the same units share the all-gathers."""
        if not self.passes.is_running:
            self.passes.current, self.passes.ahead = weight.unit, None
        self.passes.fetch(weight.unit)
        unit = self.owner.units[weight.unit]
        self.recent[weight, dtype] = unit.views[weight].to(dtype, copy=True)

    def export_unit(self, weight: Weight) -> None:
        """Reads the float32 master values of all trained weights in the unit of `weight`."""
        keys = [key_of(one) for one in self.owner.units[weight.unit].weights if one.is_trained]
        new = [key for key in keys if key not in self.copies]
        self.gather(new, in_memory=True)
        for key in keys:
            values = self.copies.pop(key) if key in new else self.copies[key]
            self.recent[key[1], values.dtype] = values.to(self.owner.device)

    def request(self, pause: Pause) -> None:
        """Waits until Rust has put `pause.tensors` into `copies`, or else for a new mesh."""
        assert self.owner.loop
        self.owner.loop.request(pause)

    def allocate(self, keys: list[Key], in_memory: bool = False) -> None:
        """Allocates `copies`, by default in a mapped file: the model may not fit in memory."""
        dtypes = [w.own_dtype if part < FIRST_SLOT else torch.float32 for part, w in keys]
        sizes = [w.shape.numel() * t.itemsize for (_, w), t in zip(keys, dtypes, strict=True)]
        total, folder = sum(size + -size % ALIGNMENT for size in sizes), self.owner.folder
        if folder is None or in_memory:
            memory = mmap.mmap(-1, total)
        else:
            with tempfile.TemporaryFile(dir=folder) as file:
                try:
                    os.posix_fallocate(file.fileno(), 0, total)
                except OSError as error:
                    why = f"the trained model needs {total:,} bytes in {os.fspath(folder)}"
                    raise OSError(error.errno, f"{why}: {error.strerror}") from None
                memory = mmap.mmap(file.fileno(), total)
        start = 0
        for key, dtype, size in zip(keys, dtypes, sizes, strict=True):
            # `save_pretrained` copies tensors that share a storage, so each has its own.
            with torch.inference_mode(False):
                flat = torch.frombuffer(memory, dtype=torch.uint8, count=size, offset=start)
                self.copies[key] = flat.view(dtype).view(key[1].shape)
            start += size + -size % ALIGNMENT

    def gather(self, keys: Iterable[Key], in_memory: bool = False) -> None:
        if self.passes.recover is None:
            raise RuntimeError(ABSENT)
        if missing := [key for key in dict.fromkeys(keys) if key not in self.copies]:
            self.allocate(missing, in_memory)
            self.request(Pause(tensors=[(part, weight.index) for part, weight in missing]))

    def fill_state_dict(self, module: nn.Module, state: Any, prefix: str, _: object) -> None:
        named = module.named_parameters(remove_duplicate=False)
        keys = {prefix + name: key_of(self.weights[p]) for name, p in named if p in self.weights}
        self.gather(keys.values())
        for name, (_, weight) in keys.items():
            if name in state:
                reader = Reader(self, weight, weight.own_dtype, on_host=True)
                state[name] = make_alias(reader.read().data, reader, None)
                self.lend(state[name])

    def slots(self) -> Iterator[tuple[torch.optim.Optimizer, str, Key]]:
        """Each tensor of optimizer state, with its optimizer and its name there."""
        for one in members(self.owner.state.optimizer):
            owned = (self.weights.get(p) for group in one.param_groups for p in group["params"])
            for weight in owned:
                for slot, name in enumerate(OPTIMIZER_STATE[type(one).__name__]):
                    if weight and weight.is_trained:
                        yield one, name, (FIRST_SLOT + slot, weight)

    @contextmanager
    def optimizer_state(self) -> Iterator[None]:
        """Gives the optimizers read-only state for each weight that has had an update."""
        counts = self.owner.updates.counts
        slots = [(one, name, (part, w)) for one, name, (part, w) in self.slots() if counts[w.index]]
        self.gather(key for _, _, key in slots)
        for one, name, (part, weight) in slots:
            state = one.state[weight.parameter]
            values = self.copies[part, weight]
            state[name] = make_alias(values.data, Snapshot(values), None)
            self.lend(state[name])
            if "betas" in one.defaults:
                state["step"] = torch.tensor(float(counts[weight.index]))
        yield
        self.owner.state.optimizer.state.clear()

    @contextmanager
    def whole_model(self, wanted: Callable[[Weight], bool]) -> Iterator[None]:
        if self.passes.is_running:
            raise RuntimeError("whole_model cannot begin inside step.map or a forward pass")
        keys = [key_of(weight) for weight in self.weights.values() if wanted(weight)]
        self.gather(keys)
        is_outermost, whole = bool(self.passes.handles), {key[1]: self.copies[key] for key in keys}
        self.unshard(whole)
        try:
            with ReadOnly(whole.values()):
                yield
        finally:
            if is_outermost:
                self.reshard()

    def unshard(self, values: dict[Weight, Tensor]) -> None:
        """Turns the model into an ordinary one on the CPU, with `values` as its weights."""
        self.passes.detach()
        for weight, tensor in values.items():
            weight.show(tensor)
        move_buffers(self.owner.model, torch.device("cpu"))

    def hand_back(self) -> None:
        """After the last step, gives the script an ordinary model. Rust then fills its weights."""
        keys = [key_of(weight) for weight in self.weights.values()]
        # This runs again after a failure. Reuse the buffers, since views already point into them.
        if not self.final:
            self.allocate(keys)
            self.final = {key: self.copies[key] for key in keys}
        self.copies |= self.final
        self.unshard({weight: self.copies[part, weight] for part, weight in keys})
        for alias in list(self.aliases):
            # An alias in the compute dtype cannot share the weight's memory.
            if isinstance(alias, Alias) and alias.source.dtype == alias.source.weight.own_dtype:  # type: ignore[attr-defined]
                alias.settle()

    def reshard(self) -> None:
        if not self.passes.handles:
            if self.passes.recover is None:
                self.copies.clear()
            for weight in self.weights.values():
                weight.hide(weight.own_dtype)
            move_buffers(self.owner.model, self.owner.device)
            self.passes.attach(self.fill_state_dict)


def key_of(weight: Weight) -> Key:
    return (TRAINED if weight.is_trained else FROZEN), weight


def place_within(view: Tensor, whole: Tensor) -> Layout | None:
    """The layout of `view` in `whole`, whose storage it shares, or `None` if it does not fit."""
    place = Layout.of(view, int(whole.storage_offset()))
    last = place.offset + sum((n - 1) * step for n, step in zip(*place[:2], strict=True))
    fits = view.dtype == whole.dtype and whole.is_contiguous() and view.numel()
    return place if fits and 0 <= place.offset and last < whole.numel() else None
