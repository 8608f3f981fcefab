"""Controls the process count, the rank and the collectives that a script sees in Accelerate.

The script was written for `devices` processes, and is told that number. But elastic divides work
itself, so code that would divide it sees one process.
"""

import math
import operator
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial, wraps
from types import FrameType
from typing import Any, TypeVar

import torch
from accelerate.data_loader import DataLoaderStateMixin
from accelerate.state import AcceleratorState, PartialState
from torch import Tensor
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, DistributedSampler
from torch.utils.weak import WeakIdKeyDictionary

from .._base import division, presence
from .._base.patching import patched
from .._base.source import compares_with_literal, is_library, names_in, place_of
from .._data import batches
from .._data.sampled import sampler_of
from .._process import device, warn
from .collectives import answer_for, asking, own_slots
from .dependence import Dependent, Source, Tape
from .gathered import mark

State = TypeVar("State")
Result = TypeVar("Result")

COLLECTIVES = ["gather", "gather_for_metrics", "reduce"]
BEGIN_LOADER = DataLoaderStateMixin.begin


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


def comparing(compare: Callable[[Any, Any], Any]) -> Any:
    def method(_: int, other: object) -> Any:
        index = 1 if compares_with_literal(sys._getframe(1)) else 0
        return compare(index, other)

    return method


class OtherRank(NotMain):
    """The index in a micro-batch, on a rank that is not the main one.

    `index == 0` asks for the main rank, and is false. `at == index` looks for the own part of a
    gather, which is the first on every rank.
    """

    __eq__ = comparing(operator.eq)
    __ne__ = comparing(operator.ne)
    __lt__ = comparing(operator.lt)
    __le__ = comparing(operator.le)
    __gt__ = comparing(operator.gt)
    __ge__ = comparing(operator.ge)
    __hash__ = int.__hash__


def mark_if_late() -> None:
    if presence.skips_setup():
        set_shared(process_index=NOT_MAIN)


def is_same(one: float, other: float) -> bool:
    return math.isclose(one, other, rel_tol=1e-5) or not math.isfinite(one + other)


def ratio(loss: float, base: float) -> str:
    return f"{loss / base:.6g} times as large" if base else f"{loss:.6g} instead of 0"


class Processes:
    def __init__(self, devices: int) -> None:
        self.devices = devices
        self.states: list[dict[str, Any]] = []
        self.is_one = False
        # Set in a micro-batch, if the script sees several processes. It follows the results of
        # collectives into the loss. `kept` has the tensors that hold them between micro-batches.
        self.tape: Tape | None = None
        self.kept = WeakIdKeyDictionary()
        # `None` until training starts.
        self.rank: int | None = None
        self.warnings: set[str] = set()
        # The names used by code that has asked for a process group in a micro-batch, if any has.
        self.asking_names: set[str] | None = None
        self.has_judged = False
        # Whether `is_initialized()` tells a micro-batch that there is a process group.
        self.finds_group = False
        # Called for each of the accelerator's collectives in and after an evaluation.
        self.on_collective: Callable[[str, FrameType], None] = lambda *_: None
        # Whether the script has started a prepared loader since the last micro-batch.
        self.has_evaluated = False
        self.activate()

    def activate(self) -> None:
        def begin(loader: object) -> None:
            self.has_evaluated = True
            BEGIN_LOADER(loader)

        DataLoaderStateMixin.begin = begin
        answer_for(self if self.devices > 1 else None)
        batches.script_view = self.alone if self.devices > 1 else nullcontext

    def copy(self, state: State) -> State:
        """A private copy of Accelerate's shared state, so that only its owner sees `devices`."""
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
        # A process that is joining, and so holds no rank's lock yet, may have to skip the set-up.
        self.show(process_index=NOT_MAIN if presence.held is None and presence.skips_setup() else 0)
        accelerator.prepare_data_loader = self.for_one(accelerator.prepare_data_loader)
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
        """Shows one process to code that would divide work. Only rank 0 counts as the main one."""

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

    def alone(self) -> AbstractContextManager[None]:
        """Shows process 0 of 1 to code that loads data, so that any rank gets all samples."""
        return self.showing(num_processes=1, process_index=0)

    def for_one(self, function: Callable[..., Any]) -> Any:
        """Wraps a function that makes a data loader, so that it gives all batches."""

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            with self.alone():
                result = function(*args, **kwargs)
            if isinstance(result, DataLoader):
                self.undivide(sampler_of(result))
            return result

        return call

    def undivide(self, sampler: Any) -> None:
        """Makes a `DistributedSampler` that was built for `devices` processes give all samples."""
        replicas = getattr(sampler, "num_replicas", 1)
        if type(sampler) is DistributedSampler and replicas == self.devices:
            sampler.num_replicas, sampler.rank = 1, 0
            sampler.num_samples = sampler.total_size = len(sampler.dataset)  # type: ignore[arg-type]
        elif isinstance(replicas, int) and replicas > 1:
            raise ValueError(
                f"{type(sampler).__name__} has num_replicas={replicas}, so the job would see only "
                "a part of its data. elastic divides batches itself: pass num_replicas=1, rank=0"
            )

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
            if is_library(caller):
                return result
            reduction = kwargs.get("reduction", [*args[1:], "sum"][0]) if name == "reduce" else None
            if tape is None:
                return self.between_steps(name, caller, result, reduction)
            site = self.note(caller, f"accelerator.{name}", result)
            # This gather adds no copies, because elastic sums TRL's metrics of all micro-batches.
            is_incomplete = name == "gather_for_metrics"
            is_own = own_slots(self, self.size()) if name == "gather" else [False]

            def receive(tensor: Tensor) -> Tensor:
                value = tensor.detach() * self.size() if reduction == "sum" else tensor.detach()
                parts = [value.reshape(value.shape or 1)] * len(is_own)
                whole = torch.cat(parts) if name == "gather" else value.clone()
                tape.add_source(Source(whole, value, is_own, is_incomplete), site)
                if reduction is None or not tensor.requires_grad:
                    return whole
                # Accelerate adds the other devices' values to a clone, and divides that for a mean.
                share = 1 / self.size() if reduction == "mean" else 1
                return whole + (tensor - tensor.detach()) * share

            return tree_map_only(Tensor, receive, result)

        return call

    def warn_once(self, message: str) -> None:
        if message not in self.warnings:
            self.warnings.add(message)
            warn(message)

    def between_steps(self, name: str, caller: FrameType, result: Any, reduction: object) -> Any:
        """Outside a micro-batch, Accelerate's collectives return their argument."""
        if self.size() == 1:
            return result
        warn = partial(
            self.warn_once,
            f"{place_of(caller)}: {name} returns this rank's values, and not those of "
            f"{self.devices} devices. That is the total of an evaluation, which every rank makes "
            "in full, but not of a training step. There, take a mean, multiply by num_processes, "
            "or count with count_items= of elastic.Accelerator",
        )
        if reduction == "sum":
            warn()
        elif self.has_evaluated:
            self.on_collective(name, caller)
        elif reduction is None:
            if isinstance(result, list) and len(result) == 1 and not isinstance(result[0], Tensor):
                warn()
            # A marked tensor warns later, of any use but taking its mean.
            return tree_map_only(Tensor, lambda tensor: mark(tensor, warn), result)
        return result

    def note(self, caller: FrameType, name: str, value: object = None) -> str:
        """Warns of each place that calls a collective, and returns its description."""
        site = f"{name} at {place_of(caller)}"
        own = "micro-batch" if self.tape else "rank's values"
        warning = (
            f"{site} sees only its own {own}, and not those of {self.devices} devices: use "
            "its result only for logging, or for what is the same on all devices"
        )
        if self.tape and isinstance(value, Tensor) and warning not in self.warnings:
            self.tape.pending[warning] = value.detach()
        elif self.size() > 1:
            self.warn_once(warning)
        if self.tape and ".broadcast" in name:
            self.warn_once(
                f"{site} sends nothing. Compute its value on every rank, and not only if "
                "process_index == 0, or the result depends on the rank that runs a micro-batch"
            )
        return site

    def note_rank(self, caller: FrameType) -> None:
        if self.size() > 1 and not self.tape and division.may_divide(caller, self.rank is None):
            self.warn_once(
                f"torch.distributed.get_rank at {place_of(caller)} answers for {self.devices} "
                "devices, but the other ranks may not exist: do not divide data or work by it"
            )

    def has_group(self, caller: FrameType) -> bool:
        """Answers the script's `is_initialized()`. Outside a micro-batch, there is no group."""
        if self.tape and not self.finds_group:
            # The question may be in a helper of the function that would use the answer.
            users = [one for one in (caller, caller.f_back) if one and not is_library(one)]
            if users and not self.has_judged:
                names = (names_in(user.f_code) for user in users)
                self.asking_names = (self.asking_names or set()).union(*names)
            self.warn_once(
                f"the code at {place_of(caller)} asks for a process group, but sees only its own "
                f"micro-batch, and not those of {self.devices} devices. While it finds no group, a "
                "loss that also uses world_size, num_processes or a gather may be off by that "
                "factor: test num_processes > 1 instead"
            )
        return self.finds_group and self.tape is not None

    @contextmanager
    def judging(self) -> Iterator[None]:
        """Surrounds the trial passes that a process makes once, if its loss asks for a group."""
        self.asking_names = None
        with patched(self, has_judged=True):
            yield
        self.has_judged = True

    def try_group(self, trial: Callable[[], Result]) -> Result | None:
        """Makes a trial pass with a process group, to see what the loss would do with one."""
        try:
            with patched(self, finds_group=True):
                return trial()
        except Dependent:
            raise
        except Exception as error:
            warn(
                "cannot tell whether the loss needs other devices' samples, because its code for "
                f"a process group raised {error!r}. Training runs its code for one process"
            )
            return None

    def choose_group(self, loss_on: Callable[[int], float | None]) -> None:
        """Shows a group only to a loss that needs one to be the same as in one process.

        `loss_on` makes a trial pass for a number of devices, which all have the same samples.
        """
        grouped = self.try_group(lambda: loss_on(self.devices))
        plain = loss_on(self.devices)
        if plain is None or (grouped is not None and is_same(grouped, plain)):
            return
        again = loss_on(self.devices)
        # Noise that is small against the effect of a group changes no decision.
        effect = 0.0 if grouped is None else abs(grouped - plain)
        if again is None or not (is_same(again, plain) or abs(again - plain) < effect / 100):
            warn(
                "cannot tell whether the loss needs a process group, because it differs between "
                "equal passes. Training runs without one"
            )
            return
        try:
            alone = loss_on(1)
        except Exception:
            alone = None
        if grouped is None:
            if alone is not None and not is_same(alone, plain):
                warn(
                    f"the loss would be {ratio(alone, plain)} in one process. If it should not "
                    "depend on devices, test num_processes > 1 instead of asking for a group"
                )
            return
        # Rounding may differ between numbers of devices.
        self.finds_group = alone is not None and abs(grouped - alone) < abs(plain - alone) / 10
        choice = (
            "That is its value in one process, so it finds a process group from now on"
            if self.finds_group
            else "Training runs without one, so its result may not be that of DDP"
        )
        warn(
            f"the loss would be {ratio(grouped, plain)} with a process group. {choice}. To leave "
            "no doubt, test num_processes > 1 instead of asking for a group"
        )

    def allow_gathering(self, loss: Tensor) -> None:
        """A script that gathers its loss only to log it needs no warning."""
        pending = self.tape.pending if self.tape and type(loss) is Tensor else {}
        for warning, value in list(pending.items()):
            if ((value == loss.sum().item()) | value.isnan()).all():
                del pending[warning]

    def check_loss(self, loss: Tensor) -> None:
        if self.tape:
            self.tape.check(loss)

    @contextmanager
    def micro_batch(self) -> Iterator[None]:
        """Surrounds a micro-batch, which runs as if on the first device, whatever the rank."""
        with ExitStack() as stack:
            if self.devices > 1:
                is_other = bool(self.states and self.states[0]["process_index"])
                stack.enter_context(self.showing(process_index=OtherRank() if is_other else 0))
            if self.size() > 1:
                tape = stack.enter_context(Tape(self.kept, self.size(), self.warn_once))
                stack.enter_context(patched(self, tape=tape))
                stack.enter_context(asking(self))
            yield
        self.has_evaluated = False
