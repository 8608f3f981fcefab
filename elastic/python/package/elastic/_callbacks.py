"""The script's callbacks, and how they end training."""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, fields
from typing import IO, Any

from _elastic import console as streams
from _elastic import files, launch

from ._base.patching import patched


@dataclass(frozen=True)
class StepInfo:
    """A finished optimizer step, as `on_step` gets it.

    Attributes:
        step: The number of the step, counted from 1.
        loss: The mean loss over the global batch.
        grad_norm: The norm of the gradient before clipping.
        lr: The learning rate of the first parameter group in this step.
        tokens: The items that the loss averaged in this step, or else the samples.
        tokens_seen: The sum of `tokens` so far, or `None` if an old checkpoint lacked it.
        epoch: The epochs so far. A stream counts only whole ones.
    """

    step: int
    loss: float
    grad_norm: float
    lr: float
    tokens: int = 0
    tokens_seen: int | None = None
    epoch: float = 0.0


@dataclass(frozen=True)
class ValidationInfo:
    """The result of a validation, as `after_validation` and `on_validation` get it.

    Attributes:
        step: The number of steps before the validation.
        loss: The mean loss over the validation data.
    """

    step: int
    loss: float


@dataclass
class Callbacks:
    """The arguments of `fit` with these names."""

    after_update: Callable[[int], object] | None = None
    after_validation: Callable[[ValidationInfo], object] | None = None
    on_start: Callable[[int], object] | None = None
    on_step: Callable[[StepInfo], object] | None = None
    on_validation: Callable[[ValidationInfo], object] | None = None
    on_end: Callable[[], object] | None = None

    def __post_init__(self) -> None:
        given = {field.name: getattr(self, field.name) for field in fields(self)}
        for name, callback in given.items():
            if callback is not None and not callable(callback):
                raise TypeError(f"{name} must be a function, not {callback!r}")
        self.may_stop = any(given[name] is not None for name in given if name != "on_end")
        # The stop request that Rust has yet to take: True for `sys.exit(0)`, False for `stop()`.
        self.stop: bool | None = None
        # The open files to flush after each report. It is `None` until `on_start` has run.
        self.logs: list[IO[Any]] | None = None

    def call(self, callback: Callable[..., object] | None, *arguments: object) -> None:
        global running
        running = self
        try:
            if callback is not None:
                callback(*arguments)
        except SystemExit as exit:
            if exit.code not in (0, None):
                raise
            self.stop = True
        finally:
            running = None

    def report(
        self, steps: int, callback: Callable[..., object] | None, *arguments: object
    ) -> None:
        """Calls one of rank 0's callbacks. The first call in a process runs `on_start(steps)`."""
        if callback is None and (self.on_start is None or self.logs is not None):
            return
        with console():
            if self.logs is None:
                self.call(self.on_start, steps)
                self.logs = files.writable() if launch.current else []
            self.call(callback, *arguments)
        # Another process may be rank 0 next, and this one may never exit normally.
        files.flush(self.logs)


running: Callbacks | None = None


def stop() -> None:
    """Ends training after the current step, with a checkpoint and exit code 0.

    Call it in a callback of `fit`, or in the body of a loop over `steps`.

    Example:
        ```python
        def stop_early(info):
            if info.loss < 2.0:
                elastic.stop()

        elastic.fit(model, optimizer, data, loss, steps=100, global_batch_size=8,
                    local_batch_size=4, validation=held_out, after_validation=stop_early)
        ```
    """
    if running is None:
        raise RuntimeError("call elastic.stop() in a callback of fit, or in a loop over steps")
    running.stop = bool(running.stop)  # An earlier `sys.exit(0)` keeps its True.


@contextmanager
def console() -> Iterator[None]:
    """Prints to the agent's terminal instead of the worker's log."""
    stdout, stderr = sys.stdout, sys.stderr
    if run := launch.current:
        stdout, stderr = run.stdout, streams.user_stderr if streams.waits else run.stderr
    moved = {id(sys.stdout): stdout, id(sys.stderr): stderr}
    with redirect_stdout(stdout), redirect_stderr(stderr), ExitStack() as stack:
        # `logging.basicConfig` keeps the stream that it has found.
        for handler in logging.root.handlers:
            if type(handler) is logging.StreamHandler and id(handler.stream) in moved:
                stack.enter_context(patched(handler, stream=moved[id(handler.stream)]))
        yield
