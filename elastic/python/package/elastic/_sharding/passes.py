"""Hooks that gather a unit's weights when a pass reaches it, and hand over its gradient.

A rank holds the weights of the root (unit 0), the running unit and the next one. If it
has room, it keeps all of them instead. Rust negotiates each gather with the other ranks, so their
control flow may differ.
"""

import time
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from _elastic import native

from .._base.exceptions import OWN_BACKWARD
from .._base.tensors import tensors_in
from .._model.absent import ABSENT
from .._model.units import Unit
from .._process import check_stream

ON_STREAM = "with shard=True, call each unit and compute its outputs"
# Each weight's value in a pass that is discarded. With zeros, dividing by a norm would give NaN.
VOID_WEIGHT = 1e-3


class Interrupted(BaseException):
    """Unwinds a pass after the mesh has failed. Rust holds the cause."""


class Place(NamedTuple):
    """A unit in a pass."""

    is_backward: bool
    unit: int

    def order(self) -> tuple[bool, int]:
        return self.is_backward, -self.unit if self.is_backward else self.unit


def nodes_of(value: object) -> set[Any]:
    """The autograd nodes of tensors and their bases: an in-place change bypasses a view's node."""
    both = (one for tensor in tensors_in(value) for one in (tensor, tensor._base))
    return {one.grad_fn for one in both if one is not None} - {None}


def next_sequence_number() -> int:
    """The sequence number that autograd gives to this thread's next node."""
    return torch.autograd._get_sequence_nr()  # type: ignore[attr-defined]


def autograd_nodes(loss: Tensor) -> Iterator[Any]:
    waiting: list[Any] = [loss.grad_fn] if loss.grad_fn else []
    seen = {None, *waiting}
    while waiting:
        yield (node := waiting.pop())
        for earlier, _ in node.next_functions:
            if earlier not in seen:
                seen.add(earlier)
                waiting.append(earlier)


def newest_nodes(loss: Tensor, spans: list[range]) -> dict[int, Any]:
    """For each span of sequence numbers, the node of the loss's graph that runs first."""
    ends, newest = [span.stop for span in spans], dict[int, Any]()
    for node in autograd_nodes(loss):
        at = bisect_right(ends, number := node._sequence_nr())
        is_inside = at < len(spans) and number in spans[at]
        if is_inside and (at not in newest or number > newest[at]._sequence_nr()):
            newest[at] = node
    return newest


def hook(module: nn.Module, function: Callable[..., Any]) -> Any:
    """A hook that `copy.deepcopy` of the module neither copies nor applies to the copy."""

    def call(called: nn.Module, *arguments: Any) -> Any:
        return function(called, *arguments) if called is module else None

    disable: Any = torch.compiler.disable
    return disable(call)


def is_recomputed_later() -> bool:
    """Whether this is the forward of an autograd function, as in reentrant checkpointing."""
    return not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()


class Stopwatch:
    """The time in which the device computes, without its waits for other ranks."""

    def __init__(self, device: torch.device) -> None:
        self.is_gpu = device.type == "cuda"
        # Alternating start and stop times, or CUDA events.
        self.marks: list[Any] = []

    def toggle(self) -> None:
        if self.is_gpu:
            self.marks.append(torch.cuda.Event(enable_timing=True))  # type: ignore[no-untyped-call]
            self.marks[-1].record()
        else:
            self.marks.append(time.perf_counter())

    def seconds(self) -> float:
        spans = list(zip(self.marks[::2], self.marks[1::2], strict=False))
        if not self.is_gpu:
            return float(sum(end - start for start, end in spans))
        self.marks[-1].synchronize()
        return float(sum(start.elapsed_time(end) for start, end in spans)) / 1000


class Passes:
    collectives: native.Collectives

    def __init__(self, units: list[Unit], device: torch.device, dtype: torch.dtype | None) -> None:
        self.units, self.device, self.dtype = units, device, dtype
        self.stopwatch = Stopwatch(device)
        # The weights that have the compute dtype only during a pass.
        self.cast_weights = [w for unit in units for w in unit.weights if w.dtype != w.own_dtype]
        self.handles: list[RemovableHandle] = []
        # The units that have memory. Their gather may be under way.
        self.resident: set[int] = set()
        # If true, no unit is freed during a step, and frozen weights also stay between steps.
        self.keeps = False
        # Whether the parameters still have their values from this step's previous micro-batch.
        self.is_lingering = False
        # Each unit's successor in the previous forward pass, for prefetching.
        self.following: dict[int, int | None] = {at - 1: at for at in range(1, len(units))}
        self.is_running = False
        # Set between steps: waits for a new mesh after a failure.
        self.recover: Callable[[], None] | None = None
        # False while the forward pass is the script's own loop, which an exception would end.
        self.can_unwind = True
        # Set in a lane: lets the round's other micro-batches run, and returns whether any may have.
        self.pause: Callable[[Place], bool] | None = None
        self.reset()

    def reset(self) -> None:
        # For each forward call in progress: its unit, input nodes and first sequence number.
        self.entered: list[tuple[int, set[Any], int]] = []
        # For each call whose backward has not ended: its unit, and its nodes' sequence numbers.
        self.calls: list[int] = []
        self.spans: list[range] = []
        # The unit of the latest call or backward pass, and the one that should come next.
        self.current = 0
        self.ahead = self.following.get(0)
        # Set only in the backward pass: collects a unit's gradients, once they are complete.
        self.take: Callable[[int], None] | None = None
        # Whether the backward pass of a unit is nested in that of the loss.
        self.is_reentrant = False
        # Whether a unit has run under autocast, with its cache of weights.
        self.has_cast_cache = False
        # If true, the rest of this forward pass uses `VOID_WEIGHT`, and no backward pass follows.
        self.is_void = False

    def attach(self, fill_state_dict: Callable[..., None]) -> None:
        for at, unit in enumerate(self.units):
            module: Any = unit.module
            self.handles.append(module._register_state_dict_hook(hook(module, fill_state_dict)))
            if at > 0:
                before, after = (hook(module, partial(of, at)) for of in (self.before, self.after))
                self.handles += [
                    module.register_forward_pre_hook(before, prepend=True, with_kwargs=True),
                    module.register_forward_hook(after, always_call=True),
                ]
            elif self.dtype is not None:
                cast = hook(module, self.cast)
                self.handles.append(module.register_forward_pre_hook(cast, with_kwargs=True))

    def detach(self) -> None:
        while self.handles:
            self.handles.pop().remove()

    def cast(self, _: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        def one(value: Any) -> Any:
            is_float = isinstance(value, Tensor) and value.is_floating_point()
            return value.to(self.dtype) if is_float and self.dtype else value

        return tuple(map(one, args)), {name: one(value) for name, value in kwargs.items()}

    @contextmanager
    def running(self, lingers: bool) -> Iterator[None]:
        """Wraps a micro-batch or round, which must call `need(0)`. A mesh failure ends it.

        If it `lingers`, kept weights stay in their parameters for the next such pass: swapping
        hundreds of adapters in and out is slow. So only the first of these passes refuses a use
        outside the unit. In the others, such a use gets its gradient or fails as a late one.
        """
        if not lingers:
            self.stop_lingering()
        self.reset()
        self.is_running, self.stopwatch.marks = True, []
        for weight in () if self.is_lingering else self.cast_weights:
            weight.hide(weight.dtype)
        self.stopwatch.toggle()
        stays = False
        try:
            with suppress(Interrupted):
                yield
                if self.take is None:
                    self.following[self.current] = None
                stays = lingers and self.take is not None
        finally:
            self.stopwatch.toggle()
            self.is_running = self.is_void = False
            self.is_lingering = stays
            if not stays:
                self.hide()

    def hide(self) -> None:
        """Empties the parameters, as they are between passes."""
        for at in self.resident:
            self.units[at].hide()
        for weight in self.cast_weights:
            weight.hide(weight.own_dtype)

    def stop_lingering(self) -> None:
        if self.is_lingering:
            self.is_lingering = False
            self.hide()

    def free(self) -> None:
        """Frees the gathered units. Call it between micro-batches, when the weights may change."""
        self.stop_lingering()
        while self.resident:
            self.units[self.resident.pop()].free(keeps_frozen=self.keeps)

    def set_keeping(self, keeps: bool) -> None:
        """Resident units may still be gathering, so the next `fetch` frees those."""
        if self.keeps and not keeps:
            for at in set(range(len(self.units))) - self.resident:
                self.units[at].free()
        self.keeps = keeps

    def release(self) -> None:
        """Also drops kept and borrowed weights, between micro-batches, so shards can change."""
        self.set_keeping(False)
        self.free()
        for unit in self.units:
            unit.give_back()

    def need(self, at: int) -> None:
        """Gives unit `at`'s parameters their values. In a round, other lanes may run first."""
        # Its gather has ended, so `wait` only reports progress and notices a failed mesh.
        if self.is_lingering and self.units[at].is_shown and self.collectives.wait(at):
            return
        if self.pause and self.pause(Place(self.take is not None, at)):
            # The other lanes may have freed the units that this lane is running.
            for unit in {self.current, *(one for one, _, _ in self.entered)} - {0, at}:
                self.fetch(unit, also_keep=at)
                self.units[unit].show()
        self.fetch(at)
        self.units[at].show()

    def fetch(self, at: int, also_keep: int = 0) -> None:
        """Makes a unit's weights ready, and starts to gather those of the next one."""
        check_stream(self.device, ON_STREAM)
        kept = {0, at, also_keep, self.current, self.ahead, *(one for one, _, _ in self.entered)}
        if self.recover:
            self.stopwatch.marks.clear()
        if self.is_void:
            return self.fill_with_constants(at, kept)
        self.stopwatch.toggle()
        for other in () if self.keeps else self.resident - kept:
            # Ignore the result: a failed gather no longer writes to the unit either.
            self.collectives.wait(other)
            self.resident.remove(other)
            self.units[other].free()
        self.start_gather(at)
        if self.keeps and self.is_running and len(self.resident) < len(self.units):
            # Gather all units now, so that no rank waits for the others again in this round.
            for other in range(len(self.units)):
                self.start_gather(other)
        elif self.ahead is not None:
            self.start_gather(self.ahead)
        if not self.collectives.wait(at):
            # The mesh has failed: wait for the next one, unwind, or finish the pass on constants.
            if self.recover is not None:
                self.recover()
                return self.fetch(at)
            if self.can_unwind or self.take is not None:
                raise Interrupted
            for other in self.resident:
                self.collectives.wait(other)
            self.is_void = True
            self.fill_with_constants(at, kept)
        self.stopwatch.toggle()

    def start_gather(self, at: int) -> None:
        if at in self.resident:
            return
        unit = self.units[at]
        # Frozen weights (`sizes[1]` bytes) need no gather if this rank's shard has all of them.
        lacks_frozen = unit.sizes[1] and not (unit.has_frozen or unit.rewrites_frozen)
        if lacks_frozen and (own := self.collectives.whole_frozen(at)):
            unit.borrow(own)
        trained, frozen = unit.allocate(self.device)
        self.resident.add(at)
        if trained or frozen:
            self.collectives.fetch(at, self.take is not None, trained, frozen)

    def fill_with_constants(self, at: int, kept: set[int | None]) -> None:
        for other in self.resident - kept:
            self.resident.remove(other)
            self.units[other].free()
        self.resident.add(at)
        unit = self.units[at]
        unit.allocate(self.device)
        for weight, view in unit.views.items():
            if weight.is_trained or not unit.is_borrowed:
                view.data.fill_(VOID_WEIGHT if view.is_floating_point() else 0)

    def before(self, at: int, _: nn.Module, *inputs: object) -> None:
        if not self.is_running:
            raise RuntimeError(ABSENT)
        if self.take is None:
            is_casting = torch.is_autocast_enabled(self.device.type)
            self.has_cast_cache |= is_casting and torch.is_autocast_cache_enabled()
            self.following[self.current] = at
            self.current, self.ahead = at, self.following.get(at)
        self.need(at)
        self.entered.append((at, nodes_of(inputs), next_sequence_number()))

    def after(self, at: int, module: nn.Module, args: object, output: object) -> None:
        """Records a unit's forward call, and hooks its outputs so that backward gathers it."""
        if not self.entered or self.entered[-1][0] != at:
            return
        _, inputs, first = self.entered.pop()
        is_recomputed = self.take is not None
        if is_recomputed:
            calls = (call for call, called in enumerate(self.calls) if called == at)
            call = max(calls, default=len(self.calls))
        else:
            check_output(self.units[at], output)
            if not self.is_lingering:
                self.units[at].hide()
            call, span = len(self.calls), range(first, next_sequence_number())
            is_reentrant = is_recomputed_later()
            self.is_reentrant |= is_reentrant
            if span or is_reentrant:
                self.calls.append(at)
                self.spans.append(span)
        for node in nodes_of(output) - inputs if call < len(self.calls) or is_recomputed else ():
            node.register_prehook(partial(self.reached, at, call, is_recomputed))

    def reached(self, at: int, call: int, is_recomputed: bool, _: object) -> None:
        """Backward has reached `call`. Later calls are done: autograd runs newer nodes first."""
        if self.take is None:
            # Only an `Accelerator`'s forward pass cannot unwind. The second test is false under
            # `autograd.grad()` and `backward(inputs=...)`, which need no gradient of the weights.
            if not self.can_unwind and torch.autograd._is_checkpoint_valid():  # type: ignore[no-untyped-call]
                raise RuntimeError(OWN_BACKWARD)
            raise RuntimeError(
                "with shard=True, the script cannot call backward() or autograd.grad() through the "
                "model: pass shard=False"
            )
        if call < len(self.calls) or is_recomputed:
            self.end_calls(call + 1)
            earlier = (unit for unit in reversed(self.calls[:call]) if unit != at)
            self.current, self.ahead = at, next(earlier, None)
            self.need(at)

    def end_calls(self, first: int) -> None:
        while len(self.calls) > first:
            at = self.calls.pop()
            if at not in self.calls:
                self.finish(at)

    def finish(self, at: int) -> None:
        assert self.take is not None
        check_stream(self.device, ON_STREAM)
        self.take(at)

    def backward(self, loss: Tensor, take: Callable[[int], None], **options: Any) -> None:
        if self.take is not None:
            raise RuntimeError("a sharded micro-batch has one backward pass: pass shard=False")
        if self.is_void:
            raise Interrupted
        if self.pause and self.has_cast_cache:
            check_casts(loss, self.units)
        self.following[self.current], self.take = None, take
        for at in set(range(1, len(self.units))).difference(self.calls):
            self.finish(at)
        # A unit may also reach the loss by another way than its output, as an auxiliary loss does.
        if self.keeps:
            for at in self.calls:
                self.units[at].show()
        else:
            for call, node in newest_nodes(loss, self.spans).items():
                node.register_prehook(partial(self.reached, self.calls[call], call, False))
        torch.autograd.backward(loss, **options)
        self.end_calls(0)
        self.finish(0)


def check_casts(loss: Tensor, units: list[Unit]) -> None:
    """Refuses a weight cast twice: outside a round, its gradients would add in one cached cast."""
    weights = (weight for unit in units for weight in unit.weights)
    names = {id(w.parameter): w.name for w in weights if w.is_trained and w.dtype == torch.float32}
    cast: set[int] = set()
    for node in autograd_nodes(loss) if names else ():
        if node.name() == "ToCopyBackward0":
            source = id(getattr(node.next_functions[0][0], "variable", None))
            if source in names and source in cast:
                raise RuntimeError(
                    f"{names[source]} is cast twice under autocast, which a round cannot do: pass "
                    "dtype=torch.bfloat16, or cache_enabled=False to autocast"
                )
            cast.add(source)


def check_output(unit: Unit, output: object) -> None:
    """Refuses an output that is a view of the unit's weights, which are freed after it returns."""
    own = unit.parameter_ids
    if any(id(tensor) in own or id(tensor._base) in own for tensor in tensors_in(output)):
        name = type(unit.module).__name__
        raise TypeError(f"the unit {name} returns a view of its weights: choose others with units=")
