"""Runs the micro-batches of a round through each gathered unit together.

Each micro-batch runs the script's unchanged code on a thread of its own, a *lane*. One lane runs at
a time, and pauses when it wants another unit. Whatever a micro-batch may change is switched with
its lane, so that each sees what it would see alone.
"""

import contextvars
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Generic, TypeVar

import torch
from torch import Tensor, nn

from .._base.coroutine import Coroutine
from .._base.patching import patched, suspended_patches
from .._base.unwinding import free_activations
from .._model.absent import unguarded
from .._model.units import Weight
from .passes import Interrupted, Place
from .switching import Changes, ModelTables, ProcessState, ThreadState, UnseenChange, thread_state
from .unit_gradients import Gradients, take_gradients

if TYPE_CHECKING:
    from .sharded import Sharded

Result = TypeVar("Result")


class Lane(Generic[Result]):
    def __init__(self, round: "Round[Result]", number: int) -> None:
        self.round = round
        self.number = number
        self.wanted = Place(is_backward=False, unit=0)
        self.is_cancelled = False
        # The lane's process state and its changes to attribute dicts (tables), while it is paused.
        self.state = round.initial_state
        self.tables: Changes = {}
        # The units whose tables the lane is expected to use until its next pause.
        self.scope = round.tables.everything
        self.gradients: dict[Weight, Tensor] = {}
        context = contextvars.copy_context()
        self.thread = Coroutine(lambda: context.run(self.run), round.script.idle_threads)

    def run(self) -> None:
        script = self.round.script
        try:
            with (
                self.round.enter_thread_state(),
                # A GPU has one autograd thread for all lanes, which the first pause would block.
                torch.autograd.set_multithreading_enabled(False),
                patched(script.passes, pause=self.pause),
                own_buffers(script.isolation.owners, script.isolation.modules),
            ):
                script.passes.reset()
                self.result = self.round.work(self.number)
        except BaseException as error:
            free_activations(error)
            raise

    def pause(self, wanted: Place) -> bool:
        """Waits for this lane's turn at `wanted`. Returns whether other lanes may have run."""
        if self.is_cancelled:
            raise Interrupted
        if wanted == self.wanted:
            return False
        self.wanted = wanted
        self.scope = self.next_scope()
        if wanted.is_backward:
            self.put_gradients_aside()
        with suspended_patches():
            self.thread.pause(None)
        with unguarded():
            while self.gradients:
                weight, gradient = self.gradients.popitem()
                weight.parameter.grad = gradient
        return True

    def next_scope(self) -> frozenset[int]:
        """The root and the adjacent units, or all at the end of a pass: the loss may use any."""
        script = self.round.script
        ahead = script.passes.ahead
        if ahead is None or script.compares_all_units:
            return self.round.tables.everything
        # If the next unit is an earlier one, another pass is about to begin.
        if self.wanted._replace(unit=ahead).order() <= self.wanted.order():
            return self.round.tables.everything
        return frozenset([0, self.wanted.unit, ahead, script.passes.current])

    def put_gradients_aside(self) -> None:
        script = self.round.script
        self.gradients = take_gradients(script.differentiated)
        # Autograd sets a gradient once, unless reentrant checkpointing nests backward passes. So
        # the root's gradients can be summed now, instead of each lane holding its own.
        if not script.passes.is_reentrant:
            for weight in [w for w in self.gradients if w.unit == 0 and w.is_trained]:
                gradient = self.gradients.pop(weight).to_dense()
                self.round.gradients.add(self.number, weight, gradient)

    def resume(self) -> None:
        """Swaps this lane's state in, runs it until it pauses or ends, and saves its state."""
        tables = self.round.tables
        scope = tables.everything if self.is_cancelled else self.scope
        if not self.is_cancelled:
            self.round.check_tables(scope, self.tables)
        tables.apply(self.tables)
        self.state.restore(self.round.current_state)
        try:
            self.thread.resume(Interrupted() if self.is_cancelled else None)
        finally:
            self.state = ProcessState(self.round.parameters)
            self.round.current_state = self.state
            self.tables = tables.take_changes(scope, self.tables)
            # All threads share the cache, but its casts belong to one lane's graph.
            torch.clear_autocast_cache()


class Round(Generic[Result]):
    def __init__(
        self, script: "Sharded", gradients: Gradients, work: Callable[[int], Result], size: int
    ) -> None:
        """`work` runs the micro-batch of a lane."""
        self.script = script
        self.gradients = gradients
        self.work = work
        self.parameters = list(script.access.weights)
        self.initial_state: ProcessState = ProcessState(self.parameters)
        # The state that the most recent lane left behind.
        self.current_state: ProcessState = self.initial_state
        self.enter_thread_state: ThreadState = thread_state(script.device)
        self.tables: ModelTables = ModelTables(script.micro_batch_tables())
        self.lanes = [Lane(self, number) for number in range(size)]

    def check_tables(self, scope: frozenset[int], own: Changes) -> None:
        if self.tables.has_unseen_change(scope, own):
            self.script.compares_all_units = True
            raise UnseenChange("a micro-batch changed a unit that it was not about to run")

    def run(self, before_backward: Callable[[], None] = lambda: None) -> list[Result]:
        """Calls `before_backward` once, when no lane is in a forward pass any more."""
        waiting = list(self.lanes)
        current = waiting[0].wanted
        has_begun_backward = False
        try:
            while waiting:
                # Lanes that want the gathered unit go first, then those that want the earliest.
                lane = min(waiting, key=lambda lane: (lane.wanted != current, lane.wanted.order()))
                current = lane.wanted
                if current.is_backward and not has_begun_backward:
                    has_begun_backward = True
                    before_backward()
                lane.resume()
                if lane.thread.has_ended:
                    waiting.remove(lane)
        finally:
            for lane in waiting:
                lane.is_cancelled = True
                # The exception that ended the round is already propagating.
                with suppress(BaseException):
                    lane.resume()
            lanes, self.lanes = self.lanes, []
            if waiting:
                self.initial_state.restore(self.current_state)
                for lane in lanes:
                    lane.gradients.clear()
        self.check_tables(self.tables.everything, {})
        for lane in lanes:
            self.tables.commit(lane.tables)
        return [lane.result for lane in lanes]


@contextmanager
def own_buffers(owners: list[tuple[nn.Module, str]], modules: list[nn.Module]) -> Iterator[None]:
    """Gives the model copies of its persistent buffers, which a forward pass may change."""
    shared = (getattr(module, name) for module, name in owners)
    copies = {id(buffer): buffer.clone() for buffer in shared}
    with ExitStack() as stack:
        for module in modules if copies else ():
            for name, buffer in module._buffers.items():
                if id(buffer) in copies:
                    module._buffers[name] = copies[id(buffer)]
                    stack.callback(module._buffers.__setitem__, name, buffer)
        yield
