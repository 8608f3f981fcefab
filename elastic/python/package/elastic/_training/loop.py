"""Runs the body of the script's own training loop between steps. body.rs is the Rust side.

Rust offers a `Turn`. The body answers with a `Pause` when it ends or needs other ranks.
"""

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import astuple
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from _elastic import files, launch, native

from .. import _callbacks, _stored
from .._base.wire import decode, decode_all, encode
from .._callbacks import StepInfo
from .._process import reseed, warn
from .._state.succession import Succession
from .._state.tracker import Filter
from .distribution import Distribution

if TYPE_CHECKING:
    from .._base.exceptions import Raised
    from .script import Script

# `step.state` is part of the header of each state transfer.
MAX_STATE_BYTES = 8 << 20

TurnFields = dict[str, Any]


class Turn(NamedTuple):
    # This process's index among the ranks that run the body.
    rank: int = 0
    # Whether this step's body has yet to run. Otherwise the state already includes its effects.
    is_due: bool = False
    # The state came from another rank or from a checkpoint.
    is_loaded: bool = False
    # The global batches so far, and the next step's batch, which is later if the job skips some.
    consumed: int = 0
    next_batch: int = 0
    is_last: bool = False
    is_validated: bool = False
    # The body has ended, and this turn makes the samples of the next step.
    is_rollout: bool = False


class Pause(NamedTuple):
    """Why the body has stopped. With no field set, it waits for a new mesh."""

    ended: bool = False
    # A value to all-gather, and the sharded tensors to fetch, by part of the state and index.
    value: bytes | None = None
    tensors: list[tuple[int, int]] | None = None
    raised: "Raised | None" = None
    save: bool = False
    validation: float | None = None
    # See `Succession.summary`.
    changed_slots: int = 0
    needs_rollout: bool = False


class Abandoned(BaseException):
    """The training state is about to be replaced, so the rest of the body is void."""


class Loop:
    # Runs Rust's calls until the script has control again.
    serve: Callable[[], None]

    def __init__(self, script: "Script", can_abandon: bool) -> None:
        self.script, self.can_abandon = script, can_abandon
        self.tracker = script.tracker
        self.succession = Succession(self.tracker)
        self.info = StepInfo(0, float("nan"), float("nan"), float("nan"), 0, 0)
        self.user_state: dict[str, Any] = {}
        # The turn with which the body began, and the turn that the script has yet to take.
        self.turn, self.offered = Turn(), list[Turn]()
        # The pause that Rust reads next, and the one with which this body will end.
        self.paused = self.outcome = Pause()
        self.rank, self.calls, self.id = 0, 0, os.urandom(16)
        self.is_inside = self.is_alone = self.is_abandoned = self.is_closed = False
        self.has_departed = False
        # Whether a model that a body leaves in eval mode is switched back.
        self.restores_modes = True
        self.contexts, self.console = ExitStack(), ExitStack()
        self.logs: list[IO[Any]] | None = None
        self.gathered = b""

    def state_dict(self) -> dict[str, bytes]:
        return {"encoded": encode((astuple(self.info), {}, self.user_state))}

    def load_state_dict(self, state_dict: dict[str, bytes], /) -> None:
        info, attributes, user_state = decode(state_dict["encoded"])
        self.info = StepInfo(*info)
        _stored.take_slots(self.tracker, attributes)
        self.user_state.clear()
        self.user_state.update(user_state)

    # Rust calls the next seven methods.

    def resume(self, turn: TurnFields) -> bool:
        if not self.is_closed:
            consumed, next_batch = turn.pop("batches")
            self.offered.append(Turn(consumed=consumed, next_batch=next_batch, **turn))
        return not self.is_closed

    def pause(self) -> Pause:
        return self.paused

    def deliver(self, values: bytes) -> None:
        self.gathered = values

    def changes(self) -> bytes:
        return encode((self.succession.report(), self.updated_weights())) if self.rank == 0 else b""

    def inherit(self, changes: bytes) -> None:
        report, theirs = decode(changes)
        if theirs is not None and (own := self.updated_weights()) is not None:
            self.tracker.weights.check_equal(own, theirs)
        self.succession.receive(report)

    def abandon(self) -> bool:
        self.is_abandoned = self.can_abandon and not self.is_closed
        return self.is_abandoned

    def has_kept_tensors(self) -> bool:
        """Whether the latest body, which may have raised, has left the state's tensors whole."""
        return self.script.state.has_kept_tensors()

    def updated_weights(self) -> list[tuple[Any, bytes]] | None:
        """`None` if this rank has missed a part of the step."""
        return (
            self.tracker.weights.recent() if self.turn.is_due and not self.turn.is_loaded else None
        )

    def enter(self) -> None:
        state = self.script.state
        if self.turn.is_rollout and self.offered[-1].is_loaded and state.pinned:
            # This rank has dropped out of its rollout, and no other state has replaced it.
            state.restore(state.pinned)
        self.turn, self.calls, self.outcome = self.offered.pop(), 0, Pause(ended=True)
        self.is_inside, _callbacks.running = True, self.script.callbacks
        if not self.info.step:
            # Trial passes have run, and so has whatever made the initial state.
            self.tracker.look()
        if not (self.turn.is_rollout and self.script.state.pinned):
            # A save during the body must get the state from before it, since a restart reruns it.
            self.script.state.pin()
        self.modes = {module: module.training for module in self.script.trainable.modules}
        self.contexts.enter_context(self.script.between_steps())
        self.set_rank(self.turn.rank, is_new=True)
        self.succession.has_report &= self.turn.is_rollout
        reseed(self.info.step, "loop")

    def leave(self) -> None:
        self.contexts.close()
        if self.restores_modes and not self.script.model.training:
            for module, mode in self.modes.items():
                module.training = mode
        # A flag that has ended the loop would also end a run that continues the job.
        is_ending = self.script.callbacks.stop is not None
        self.tracker.record(
            lambda change: is_ending and change.new is True and not self.tracker.is_setting(change)
        )
        self.outcome = self.outcome._replace(changed_slots=self.succession.summary(self.rank == 0))
        self.script.drop_gradients()
        self.script.check_body()
        if (size := len(encode(self.user_state, is_exact=True))) > MAX_STATE_BYTES:
            raise ValueError(
                f"step.state has {size:,} bytes, and the limit is {MAX_STATE_BYTES:,}: keep large "
                "tensors in an object of state="
            )
        if launch.current and self.rank == 0:
            # Another process may be the main one next, and this one may never exit normally.
            self.logs = files.writable() if self.logs is None else self.logs
            files.flush(self.logs)
        if self.is_abandoned:
            self.script.take_stop()
        self.console.close()
        _callbacks.running = None
        # Copies and checkpoints leave a rollout out until its step is committed.
        if not self.turn.is_rollout:
            self.script.state.unpin()
        self.paused, self.is_inside, self.is_abandoned = self.outcome, False, False
        self.is_closed |= self.has_departed

    def close(self) -> None:
        """The script will not run the body again."""
        self.is_closed, _callbacks.running = True, None
        self.console.close()
        self.contexts.close()

    def depart(self) -> None:
        """Ends this body, and training with it."""
        # `stop` is `None` to go on, `False` to stop, and `True` to stop and exit the script.
        self.script.callbacks.stop = bool(self.script.callbacks.stop)
        self.has_departed = True

    def on_exit(self, error: BaseException | None, has_called_exit: bool) -> None:
        """The script has ended from within the body."""
        if error is None and (has_called_exit or not self.is_closed):
            if not has_called_exit and self.rank == 0:
                warn(
                    "the code after the loop ran on every rank, because the script kept the loop's "
                    "iterator: call elastic.stop() in the loop, and let it end by itself"
                )
            self.script.callbacks.stop = has_called_exit
            self.depart()
            return self.leave()
        self.close()
        why = "the script caught an exception that had left its training loop, and then ended"
        self.paused = Pause(raised=self.script.explain(error or RuntimeError(why)))

    def set_rank(self, rank: int, is_new: bool = False) -> None:
        if is_new or rank != self.rank:
            self.rank = rank
            self.console.close()
            self.tracker.reports.is_main = rank == 0
            if rank == 0:
                self.succession.become_main()
                self.console.enter_context(_callbacks.console())

    def request(self, pause: Pause) -> None:
        """Pauses the body until Rust has served the request, perhaps in a later generation."""
        self.paused = pause
        self.script.state.watch_changes()
        with self.script.serving():
            if not self.is_abandoned:
                self.serve()
            if self.is_abandoned:
                raise Abandoned
            rank = self.offered.pop().rank
        if not self.is_alone:
            self.set_rank(rank)

    def await_mesh(self) -> None:
        self.request(Pause())

    def gather(self, purpose: str, value: object = None) -> dict[bytes, Any]:
        """All-gathers `value` among the ranks in the body. Keys are their `id`, in rank order."""
        return {self.id: value} if self.is_alone else self.gather_from_all(purpose, value)

    def gather_from_all(self, purpose: str, value: object = None) -> dict[bytes, Any]:
        own = encode((self.rank, self.id, purpose, value))
        if len(own) > native.GATHER_LIMIT:
            raise ValueError(
                f"{purpose} gave a result of {len(own):,} bytes, and the limit is "
                f"{native.GATHER_LIMIT:,}: use smaller batches, or reduce each result"
            )
        self.request(Pause(value=own))
        everyone, self.gathered = decode_all(self.gathered), b""
        if others := {theirs for _, _, theirs, _ in everyone} - {purpose}:
            raise RuntimeError(
                f"one rank is in {purpose} and another in {min(others)}: all ranks must make "
                "these calls in the same order, so move them out of code for the main rank"
            )
        return {sender: value for _, sender, _, value in sorted(everyone)}

    def distribute(
        self, purpose: str, compute: Callable[[int], Any], count: int, has_long_parts: bool = False
    ) -> Iterator[Any]:
        """Yields `compute(index)` for each index.

        Other ranks take over from one that dies, and other nodes from one that raises. If a second
        node raises, or there is none, all ranks do. With `has_long_parts`, a stop or a mesh change
        does not wait for `compute`, which must then leave the training state as it is.
        """
        self.calls += 1
        yield from Distribution(self, purpose, compute, has_long_parts).run(count)

    def once(self, purpose: str, function: Callable[[], Any]) -> Any:
        def compute(_: int) -> Any:
            self.set_rank(0)
            return function()

        (result,) = self.distribute(purpose, compute, 1)
        return result

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Surrounds code that only this rank runs: `gather` and `distribute` then stay local."""
        before, self.is_alone = (self.is_alone, self.calls), True
        try:
            yield
        finally:
            self.is_alone, self.calls = before

    def mark(self, is_kept: Filter = lambda _: False) -> Callable[[], None]:
        """Returns a function that undoes later changes to the state, except to its tensors."""
        self.tracker.record()
        before, calls = self.script.state.snapshot(), self.calls

        def undo() -> None:
            self.tracker.record(is_kept)
            self.script.state.restore(before)
            self.calls = calls

        return undo

    @contextmanager
    def replaying(self) -> Iterator[None]:
        """Reruns code for its set-up only: the training state already has that code's effects."""
        undo = self.mark(lambda change: not self.tracker.is_setting(change))
        with self.alone():
            yield
        undo()
        reseed(self.info.step, "loop")

    def watch(self) -> None:
        """Reports progress while the body's stack or its file I/O changes. Runs on a thread."""
        main, last = threading.main_thread(), None
        while not self.is_closed:
            time.sleep(1)
            if self.is_inside:
                frames = traceback.walk_stack(sys._current_frames()[main.ident or 0])
                sample: list[object] = [(frame.f_code, line) for frame, line in frames]
                with suppress(OSError):
                    sample.append(Path(f"/proc/self/task/{main.native_id}/io").read_text())
                if sample != last:
                    native.report_progress()
                last = sample
