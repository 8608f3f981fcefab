"""What a script learns from Accelerate about other processes.

It was written for `devices` processes, and is told that number. But elastic divides the work
itself, so code that would divide it sees one process.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import wraps
from types import FrameType
from typing import Any, TypeVar

import torch
from accelerate.state import AcceleratorState, PartialState
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, DistributedSampler
from torch.utils.weak import WeakIdKeyDictionary

from . import _presence
from ._collectives import answer_for, initialized, own_slots
from ._dependence import Source, Tape
from ._patching import patched
from ._process import device, warn
from ._sampled import sampler_of
from ._source import is_library, place_of
from ._wrapped import as_wrapper

State = TypeVar("State")

COLLECTIVES = ["gather", "gather_for_metrics", "reduce"]


def set_shared(**values: object) -> None:
    for shared in (PartialState._shared_state, AcceleratorState._shared_state):
        if shared:
            shared.update(values)


class NotMain(int):
    """The index of a process that does all of the work, and is not the main one.

    It is 0 in arithmetic and in slices, but does not equal 0.
    """

    def __eq__(self, other: object) -> bool:
        return other is self

    def __ne__(self, other: object) -> bool:
        return other is not self

    def __bool__(self) -> bool:
        return True

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (0,)

    __hash__ = int.__hash__


NOT_MAIN = NotMain()


def mark_if_late() -> None:
    """A process that joins a running job must not repeat what the main one does at the start."""
    if _presence.is_late():
        set_shared(process_index=NOT_MAIN)


class Processes:
    def __init__(self, devices: int) -> None:
        self.devices = devices
        self.states: list[dict[str, Any]] = []
        self.is_one = False
        # Set in a micro-batch, if the script sees several processes.
        self.tape: Tape | None = None
        self.kept = WeakIdKeyDictionary()
        # `None` until it trains.
        self.rank: int | None = None
        # Where the script has called a collective.
        self.sites: set[str] = set()
        answer_for(self if devices > 1 else None)

    def training(self, model: nn.Module) -> AbstractContextManager[None]:
        """Surrounds a trainer's run. The script may have made another trainer since this one."""
        answer_for(self if self.devices > 1 else None)
        return as_wrapper(model) if self.devices > 1 else nullcontext()

    def copy(self, state: State) -> State:
        """Accelerate shares its state, but other objects of the script must not see `devices`."""
        if any(vars(state) is known for known in self.states):
            return state
        own = object.__new__(type(state))
        vars(own).update(vars(state), num_processes=self.devices, device=device())
        self.states.append(vars(own))
        return own

    def adopt(self, accelerator: Any) -> None:
        set_shared(device=device())
        if device().type == "cuda":
            torch.cuda.set_device(device())
        accelerator.state = self.copy(accelerator.state)
        self.show(process_index=NOT_MAIN if _presence.is_late() else 0)
        alone = self.showing(num_processes=1, process_index=0)
        accelerator.prepare_data_loader = alone(accelerator.prepare_data_loader)
        for name in COLLECTIVES if self.devices > 1 else ():
            setattr(accelerator, name, self.checked(name, getattr(accelerator, name)))

    def set_rank(self, rank: int) -> None:
        self.rank, index = rank, NOT_MAIN if rank and self.is_one else rank
        set_shared(process_index=index, local_process_index=index)
        self.show(process_index=index, local_process_index=index)

    def show(self, **values: int) -> None:
        for state in self.states:
            state.update(values)

    @contextmanager
    def as_one(self) -> Iterator[None]:
        """For code that would divide work among processes. Only the main rank stays that."""

        def switch(is_one: bool) -> None:
            self.is_one = is_one
            if self.rank is not None:
                self.set_rank(self.rank)

        with self.showing(num_processes=1), ExitStack() as stack:
            stack.callback(switch, self.is_one)
            switch(True)
            yield

    @contextmanager
    def showing(self, **values: int) -> Iterator[None]:
        before = [{name: state[name] for name in values} for state in self.states]
        self.show(**values)
        try:
            yield
        finally:
            for state, old in zip(self.states, before, strict=False):
                state.update(old)

    def for_one(self, function: Callable[..., Any]) -> Any:
        """Wraps a function that makes a data loader, so that it gives all batches."""

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            with self.showing(num_processes=1, process_index=0):
                result = function(*args, **kwargs)
            sampler = sampler_of(result) if isinstance(result, DataLoader) else None
            # The script may have made it earlier, when it saw `devices` processes.
            if type(sampler) is DistributedSampler and sampler.num_replicas == self.devices:
                sampler.num_replicas, sampler.rank = 1, 0
                sampler.num_samples = sampler.total_size = len(sampler.dataset)  # type: ignore[arg-type]
            return result

        return call

    def size(self) -> int:
        """The number of processes that the script sees now."""
        return int(self.states[0]["num_processes"]) if self.states else self.devices

    def index(self) -> int:
        """The caller's rank in a collective. A micro-batch gives the same result on any rank."""
        if self.tape or not self.states:
            return 0
        index: int = self.states[0]["process_index"]
        return index if index < self.size() else self.size() - 1 or NOT_MAIN

    def checked(self, name: str, collective: Callable[..., Any]) -> Callable[..., Any]:
        """In a micro-batch, a collective of the accelerator answers as `torch.distributed` does."""

        @wraps(collective)
        def call(*args: Any, **kwargs: Any) -> Any:
            caller, tape = sys._getframe(1), self.tape
            result = collective(*args, **kwargs)
            if tape is None or is_library(caller):
                return result
            site = self.note(caller, f"accelerator.{name}")
            # It gives no copies, because elastic adds up TRL's metrics of all micro-batches.
            is_incomplete = name == "gather_for_metrics"
            is_own = own_slots(self, self.size()) if name == "gather" else [False]
            is_sum = name == "reduce" and kwargs.get("reduction", [*args[1:], "sum"][0]) == "sum"

            def receive(tensor: Tensor) -> Tensor:
                value = tensor.detach() * self.size() if is_sum else tensor.detach()
                parts = [value.reshape(value.shape or 1)] * len(is_own)
                whole = torch.cat(parts) if name == "gather" else value.clone()
                tape.add_source(Source(whole, value, is_own, is_incomplete), site)
                return whole

            return tree_map_only(Tensor, receive, result)

        return call

    def note(self, caller: FrameType, name: str) -> str:
        """Warns once of each place that calls a collective, and returns its description."""
        site = f"{name} at {place_of(caller)}"
        if self.size() > 1 and site not in self.sites:
            self.sites.add(site)
            own = "micro-batch" if self.tape else "rank's values"
            warn(
                f"{site} sees only its own {own}, and not those of {self.devices} devices: use "
                "its result only for logging, or for what is the same on all devices"
            )
        return site

    def check_loss(self, loss: Tensor) -> None:
        if self.tape:
            self.tape.check(loss)

    @contextmanager
    def micro_batch(self, *models: nn.Module) -> Iterator[None]:
        """Its code finds a process group and wrapped models, as under DDP."""
        with ExitStack() as stack:
            if self.size() > 1:
                # The script may look up its part of a gathered tensor.
                stack.enter_context(self.showing(process_index=self.index()))
                stack.enter_context(patched(self, tape=stack.enter_context(Tape(self.kept))))
                stack.enter_context(initialized())
                for model in models:
                    stack.enter_context(as_wrapper(model))
            yield
