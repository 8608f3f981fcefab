"""How the script's own code reaches sharded weights, between steps and after the last one."""

import mmap
import os
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_map_only

from _elastic.native import OPTIMIZER_STATE

from ._loop import Pause
from ._optimizers import members
from ._passes import ABSENT, tensors_in
from ._patching import patched
from ._sources import move_buffers
from ._units import ALIGNMENT, HOLES, Weight

if TYPE_CHECKING:
    from ._sharded import Sharded

# Rust's parts of the state: trained weights, frozen weights, and then the optimizer's slots.
FROZEN, FIRST_SLOT = 1, 2


READ_ONLY = (
    "the weights of a sharded model are read-only between steps: change a copy, or pass shard=False"
)


class Guard(TorchDispatchMode):
    """Gives the script's operations copies of absent weights, or raises. They would read as NaN."""

    def __init__(self, read: Callable[[nn.Parameter], Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.read, self.copies = read, weakref.WeakValueDictionary[int, Any]()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if HOLES & storages((args, kwargs)):
            args, kwargs = tree_map_only(nn.Parameter, self.read, (args, kwargs))
            if not func.is_view and HOLES & storages((args, kwargs)):
                raise RuntimeError(ABSENT)
        written = (kwargs or {}).get("out", args[:1]) if func._schema.is_mutable else ()
        if any(address in self.copies for address in storages(written)):
            raise RuntimeError(READ_ONLY)
        return func(*args, **(kwargs or {}))

    def protect(self, copy: Tensor) -> Tensor:
        self.copies[copy.data_ptr()] = copy.untyped_storage()
        return copy

    def call(self, callback: Callable[..., object], *arguments: object) -> None:
        with self:
            callback(*arguments)


def storages(value: object) -> set[int]:
    plain = (tensor for tensor in tensors_in(value) if tensor.layout == torch.strided)
    return {t.data_ptr() - int(t.storage_offset()) * t.element_size() for t in plain}


class Access:
    def __init__(self, owner: "Sharded") -> None:
        self.owner, self.passes = owner, owner.passes
        self.weights = {w.parameter: w for unit in owner.units for w in unit.weights}
        self.guard = Guard(self.read)
        self.is_serving = False
        inner = {module for unit in owner.units[1:] for module in unit.module.modules()}
        self.outer = [module for module in owner.model.modules() if module not in inner]
        # Whole tensors on the CPU, by part and weight.
        self.copies: dict[tuple[int, Weight], Tensor] = {}

    @contextmanager
    def between_steps(self) -> Iterator[None]:
        """Calling the model gathers its units as in a step, and the other ranks serve them."""
        calls: list[ExitStack] = []

        def before(*_: object) -> None:
            calls.append(ExitStack())
            calls[-1].enter_context(self.forward_pass())

        def before_state_dict(_: object) -> None:
            calls.append(ExitStack())
            if not self.is_serving:
                calls[-1].enter_context(self.optimizer_state())

        def after(*_: object) -> None:
            calls.pop().close()

        self.reshard()
        self.passes.recover = lambda: self.request(Pause())
        with ExitStack() as hooks, self.guard:
            for module in self.outer:
                hooks.enter_context(module.register_forward_pre_hook(before, prepend=True))
                hooks.enter_context(module.register_forward_hook(after, always_call=True))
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
                self.guard.copies.clear()

    @contextmanager
    def forward_pass(self) -> Iterator[None]:
        with ExitStack() as stack:
            if self.passes.handles and not self.passes.is_running:
                self.check_unchanged()
                stack.enter_context(_disable_current_modes())
                stack.enter_context(self.owner.running())
                self.passes.need(0)
            yield

    @contextmanager
    def serving(self) -> Iterator[None]:
        with _disable_current_modes(), patched(self, is_serving=True):
            yield
        # A new generation has freed all units.
        if self.passes.is_running:
            for unit in (0, *(entry[0] for entry in self.passes.entered)):
                self.passes.need(unit)

    def read(self, parameter: nn.Parameter) -> Tensor:
        """In the compute dtype. Ranks that read the same units share the all-gathers."""
        weight = self.weights.get(parameter)
        if not (weight and self.passes.recover and self.passes.handles):
            return parameter
        self.passes.current, self.passes.ahead = weight.unit, None
        self.passes.fetch(weight.unit)
        unit = self.owner.units[weight.unit]
        return self.guard.protect(unit.views[unit.weights.index(weight)].clone())

    def check_unchanged(self) -> None:
        """The guard does not see an assignment to `.data`."""
        if self.passes.handles and any(p.data_ptr() not in HOLES for p in self.weights):
            raise RuntimeError(READ_ONLY)

    def request(self, pause: Pause) -> None:
        assert self.owner.loop
        self.owner.loop.request(pause)

    def allocate(self, keys: list[tuple[int, Weight]]) -> None:
        """In a mapped file, so that the model need not fit in memory."""
        dtypes = [w.own_dtype if part < FIRST_SLOT else torch.float32 for part, w in keys]
        sizes = [w.shape.numel() * t.itemsize for (_, w), t in zip(keys, dtypes, strict=True)]
        total, folder = sum(size + -size % ALIGNMENT for size in sizes), self.owner.folder
        if folder is None:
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

    def gather(self, keys: Iterable[tuple[int, Weight]]) -> None:
        if self.passes.recover is None:
            raise RuntimeError(ABSENT)
        if missing := [key for key in dict.fromkeys(keys) if key not in self.copies]:
            self.allocate(missing)
            self.request(Pause(tensors=[(part, weight.index) for part, weight in missing]))
            for key in missing:
                self.guard.protect(self.copies[key])

    def fill_state_dict(self, module: nn.Module, state: Any, prefix: str, _: object) -> None:
        named = module.named_parameters(remove_duplicate=False)
        keys = {prefix + name: key_of(self.weights[p]) for name, p in named if p in self.weights}
        self.gather(keys.values())
        state.update({name: self.copies[key] for name, key in keys.items() if name in state})

    def slots(self) -> Iterator[tuple[torch.optim.Optimizer, str, tuple[int, Weight]]]:
        """Each tensor of optimizer state, with its optimizer and its name there."""
        for one in members(self.owner.state.optimizer):
            owned = (self.weights.get(p) for group in one.param_groups for p in group["params"])
            for weight in owned:
                for slot, name in enumerate(OPTIMIZER_STATE[type(one).__name__]):
                    if weight and weight.is_trained:
                        yield one, name, (FIRST_SLOT + slot, weight)

    @contextmanager
    def optimizer_state(self) -> Iterator[None]:
        counts = self.owner.updates.counts
        slots = [slot for slot in self.slots() if counts[slot[2][1].index]]
        self.gather(key for _, _, key in slots)
        for one, name, key in slots:
            state = one.state[key[1].parameter]
            state[name] = self.copies[key]
            if "betas" in one.defaults:
                state["step"] = torch.tensor(float(counts[key[1].index]))
        yield
        self.owner.state.optimizer.state.clear()

    @contextmanager
    def whole_model(self, wanted: Callable[[Weight], bool]) -> Iterator[None]:
        if self.passes.is_running:
            raise RuntimeError("whole_model cannot begin inside step.map or a forward pass")
        keys = [key_of(weight) for weight in self.weights.values() if wanted(weight)]
        self.gather(keys)
        self.check_unchanged()
        is_outermost = bool(self.passes.handles)
        self.unshard({key[1]: self.copies[key] for key in keys})
        try:
            yield
        finally:
            if is_outermost:
                self.reshard()

    def unshard(self, values: dict[Weight, Tensor]) -> None:
        """Makes it an ordinary model on the CPU."""
        self.passes.detach()
        for weight, tensor in values.items():
            weight.parameter.data = tensor
        move_buffers(self.owner.model, torch.device("cpu"))

    def reshard(self) -> None:
        if not self.passes.handles:
            if self.passes.recover is None:
                self.copies.clear()
            for weight in self.weights.values():
                weight.parameter.data = weight.hole
            move_buffers(self.owner.model, self.owner.device)
            self.passes.attach(self.fill_state_dict)


def key_of(weight: Weight) -> tuple[int, Weight]:
    return (0 if weight.is_trained else FROZEN), weight
