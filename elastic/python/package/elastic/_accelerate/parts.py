"""Wraps optimizers and schedulers for the script, and schedulers and other models for `State`."""

import copy
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler
from accelerate.state import GradientState
from torch import Tensor, nn

from .._base.tensors import digest, sample
from .._inspection.leaving import untraced
from .._model.absent import storage_id
from .._model.state import State, fast_forward, uncompiled

if TYPE_CHECKING:
    from .iterations import Iterations

# Registered objects and other models up to this size are copied at every step, to undo changes.
SMALL_STATE_BYTES = 16 << 20


class Flags(GradientState):  # type: ignore[misc]
    """Calls `on_read` when the script reads `sync_gradients`."""

    # All instances of `GradientState` share one `__dict__`, so `on_read` needs a slot.
    __slots__ = ("on_read",)
    on_read: Callable[[], None]

    @property
    def sync_gradients(self) -> bool:
        self.on_read()
        return bool(self._shared_state["sync_gradients"])

    @sync_gradients.setter
    def sync_gradients(self, value: bool) -> None:
        self._shared_state["sync_gradients"] = value


class Optimizer(AcceleratedOptimizer):  # type: ignore[misc]
    # The driver sets this attribute when the loop starts.
    iterations: "Iterations | None" = None

    def step(self, closure: object = None) -> None:
        if closure is not None:
            raise ValueError(
                "optimizer.step(closure) is not supported: compute the loss in the loop"
            )
        if self.iterations:
            with untraced():
                self.iterations.step(self)

    def zero_grad(self, set_to_none: bool | None = None) -> None:
        if self.iterations and self.iterations.before_zero_grad() and set_to_none is False:
            return self.optimizer.zero_grad(set_to_none=False)  # type: ignore[no-any-return]
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.grad = None

    def __getstate__(self) -> dict[str, Any]:
        state = super().__getstate__()
        return {name: value for name, value in state.items() if name != "iterations"}


class Scheduler(AcceleratedScheduler):  # type: ignore[misc]
    """Steps once for each of `devices`, as Accelerate does for each process."""

    devices = 1
    is_step: Callable[[], bool]

    def step(self, *args: Any, **kwargs: Any) -> None:
        # Between optimizer steps, Accelerate counts calls, of which each rank makes another number.
        if not self.step_with_optimizer:
            super().step(*args, **kwargs)
        elif self.is_step():
            for _ in range(self.devices):
                super().step(*args, **kwargs)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"is_step": bool}  # A lambda cannot be pickled. `bool()` is false.


class Schedule:
    """A scheduler that the script steps, as training state."""

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler
        self.initial = copy.deepcopy(scheduler.state_dict())
        self.settings = digest(self.initial)

    def state_dict(self) -> dict[str, Any]:
        return {"settings": self.settings, "state": self.scheduler.state_dict()}

    def load_state_dict(self, saved: dict[str, Any], /) -> None:
        is_same = saved["settings"] == self.settings
        if is_same or isinstance(self.scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            self.scheduler.load_state_dict(saved["state"])
            return
        # After --job.reconfigure, the new schedule is replayed.
        self.scheduler.load_state_dict(copy.deepcopy(self.initial))
        fast_forward(self.scheduler, saved["state"]["last_epoch"] - self.initial["last_epoch"])


class OtherModel:
    """A prepared model that no optimizer trains, such as a teacher.

    Every process builds the same model, so it is part of the state only once it has changed.
    """

    state: State

    def __init__(self, model: nn.Module, saved_elsewhere: list[Tensor]) -> None:
        self.model = model
        storages = set(map(storage_id, saved_elsewhere))
        buffers = {
            f"{path}.{name}".lstrip("."): buffer
            for path, module in model.named_modules()
            for name, buffer in module.named_buffers(recurse=False)
            if name not in module._non_persistent_buffers_set
        }
        self.names = [
            name
            for name, tensor in (dict(model.named_parameters()) | buffers).items()
            if type(tensor.data) is Tensor and tensor.layout == torch.strided
            if not tensor.is_meta and storage_id(tensor) not in storages
        ]
        self.initial = self.fingerprint()
        self.has_changed = False
        # Whether the job has rolled back to the initial values, which this process has overwritten.
        self.is_stale = False

    def tensors(self) -> dict[str, Tensor]:
        found: dict[str, Tensor] = dict(self.model.named_parameters())
        found |= self.model.named_buffers()
        return {uncompiled(name): found[name] for name in self.names if name in found}

    def fingerprint(self) -> object:
        """Versions miss a write through `data`, and a sample may miss a sparse write: take both."""
        tensors = self.tensors().values()
        versions = [one._version for one in tensors if isinstance(one, nn.Parameter)]
        return versions, sample(tensors)

    def state_dict(self) -> dict[str, Any]:
        self.has_changed = self.has_changed or self.fingerprint() != self.initial
        # Loading fills the tensors that are listed, and would allocate the others anew.
        is_listed = self.has_changed or self.state.loading is not None
        return {"tensors": {k: v.data for k, v in self.tensors().items()} if is_listed else {}}

    def load_state_dict(self, saved: dict[str, Any], /) -> None:
        own = self.tensors()
        for name, values in saved["tensors"].items():
            own[name].data.copy_(values)
        self.is_stale = self.has_changed and not saved["tensors"]
        self.has_changed |= bool(saved["tensors"])


def settings_of(optimizer: Any) -> list[dict[str, Any]]:
    return [
        {name: float(value) if torch.is_tensor(value) else value for name, value in group.items()}
        | {"params": None}
        for group in optimizer.param_groups
    ]


def parameters_of(optimizers: list[Any]) -> set[Tensor]:
    return {p for one in optimizers for group in one.param_groups for p in group["params"]}
