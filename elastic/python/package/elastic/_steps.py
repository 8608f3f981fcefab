"""`elastic.steps`: training as a loop whose body is the script's."""

import math
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from dataclasses import asdict, dataclass, field
from typing import Any, TypeVar

import torch
from torch import nn

from ._callbacks import StepInfo
from ._data.batches import Samples, to_device
from ._data.streams import Stream
from ._inspection.leaving import Iteration, Site, consumer, site_of, untraced
from ._job import Job
from ._run import train
from ._training.loop import Loop
from ._training.script import Loss

Model = TypeVar("Model", bound=nn.Module)
Result = TypeVar("Result")


def steps(
    model: Model,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    data: Samples | Stream,
    loss: Callable[[Model, Any], Loss],
    *,
    step_zero: bool = False,
    **options: Any,
) -> Iterable["Step"]:
    """Trains as `fit` does, and runs the body of your `for` loop on every rank after each step.

    Leaving the loop on any rank ends training. One rank then runs the code after the loop. A rank
    that joins later enters the loop at the current step, and receives the variables that the loop
    has changed. That includes modules and tensors of any size, such as an EMA.

    Args:
        model: The module to train, as in `fit`.
        optimizer: An optimizer or a list of them, as in `fit`.
        data: A dataset or a stream, as in `fit`.
        loss: A function of the model and a micro-batch, as in `fit`.
        step_zero: Whether to run the body before the first step too, with `step.step == 0`.
        **options: The keyword arguments of `fit`, except those for validation and the `on_`
            callbacks. Do that work in the body.

    Returns:
        An iterable of `Step`, which can be iterated once.

    Example:
        ```python
        for step in elastic.steps(model, optimizer, data, loss, steps=100,
                                  global_batch_size=8, local_batch_size=4):
            if step.is_main:
                print(step.step, step.loss)
        ```
    """
    for name in options:
        if "validation" in name or name.startswith("on_"):
            raise TypeError(f"steps has no argument {name}: do that in the body of the loop")
    site = site_of(sys._getframe(1))
    return Steps([Job(model, optimizer, data, loss, **options)], step_zero, site)


@dataclass(frozen=True)
class Step(StepInfo):
    """A finished step of `steps`. It has the fields of `StepInfo`, and methods for the body."""

    _loop: Loop = field(kw_only=True, repr=False, compare=False)

    @property
    def is_main(self) -> bool:
        """Whether this is the main rank, which prints to the terminal. A failure may move it."""
        return self._loop.rank == 0

    @property
    def state(self) -> dict[str, Any]:
        """A dict of up to 8 MiB that checkpoints and joining ranks get. Set it on every rank."""
        return self._loop.user_state

    def map(self, function: Callable[[Any], Result], items: Samples) -> list[Result]:
        """Divides `[function(item) for item in items]` among the ranks. Every rank must call it.

        If a rank fails, another one repeats its items.

        Args:
            function: Called with each item in eval mode, without gradients and with its own seed.
            items: Anything with `len()` and `[i]`. An item's tensors move to the model's device.

        Returns:
            The results in order, on every rank, with their tensors on the CPU.

        Example:
            ```python
            losses = step.map(lambda batch: loss(model, batch).item(), held_out_batches)
            ```
        """
        if not (hasattr(items, "__len__") and hasattr(items, "__getitem__")):
            raise TypeError(f"items needs len() and [i]: make a list of the {type(items).__name__}")
        loop = self._current()

        def compute(index: int) -> Result:
            with loop.script.evaluating():
                return function(to_device(items[index], loop.script.device))

        with untraced():
            return list(loop.distribute(f"step.map of {len(items)} items", compute, len(items)))

    def once(self, function: Callable[[], Result]) -> Result:
        """Runs a function on the main rank, or on the next if that fails. Every rank must call it.

        Args:
            function: A function without arguments, which must be safe to repeat.

        Returns:
            The function's result, on every rank.

        Example:
            ```python
            step.once(lambda: torch.save(model.state_dict(), "model.pt"))
            ```
        """
        with untraced():
            result: Result = self._current().once("step.once", function)
        return result

    def whole_model(self) -> AbstractContextManager[None]:
        """Gives this rank all weights of a sharded model. The other ranks need not call it.

        Returns:
            A context in which the weights are on the CPU and read-only.

        Example:
            ```python
            with step.whole_model():
                print(max(p.abs().max() for p in model.parameters()))
            ```
        """
        return self._current().script.whole_model()

    def save(self) -> None:
        """Asks for a checkpoint of the job after this run of the body. Step 0 needs none.

        Example:
            ```python
            if step.loss < 0.1:
                step.save()
            ```
        """
        loop = self._current()
        loop.outcome = loop.outcome._replace(save=True)

    def log_validation(self, loss: float | torch.Tensor) -> None:
        """Reports a validation loss to the job's metrics.

        Args:
            loss: The loss after this step. It is ignored at step 0, and if it is not finite.

        Example:
            ```python
            losses = step.map(lambda batch: loss(model, batch), held_out_batches)
            step.log_validation(sum(losses) / len(losses))
            ```
        """
        loop = self._current()
        if math.isfinite(loss):
            loop.outcome = loop.outcome._replace(validation=float(loss))

    def _current(self) -> Loop:
        if not self._loop.is_inside or self._loop.is_closed:
            raise RuntimeError("the methods of a step work only in the body of its loop")
        return self._loop


@dataclass
class Steps:
    """The result of `steps`. It does not hold its iterator, so leaving a `for` finalizes that."""

    pending: list[Job]
    step_zero: bool
    created: Site

    def __iter__(self) -> Iterator[Step]:
        if not self.pending:
            raise RuntimeError("elastic.steps can be iterated once: pass epochs= for several")
        return Iteration(Stepping(self.pending.pop(), self.step_zero), self.created)


class Stepping:
    """Implements `leaving.Training`. The job is built when the script asks for the first step."""

    def __init__(self, job: Job, step_zero: bool) -> None:
        self.items = self.run(job, step_zero)

    def run(self, job: Job, step_zero: bool) -> Generator[Step, None, None]:
        script, keys = job.build()
        self.loop = loop = script.add_loop()
        script.tracker.reports.where_to_change = "in the body of the loop"
        # `consumer` finds the frame of the script's `for` loop.
        script.tracker.add_variables(consumer())
        with closing(train(script, keys)) as turns:
            for turn in turns:
                if turn.is_due and (loop.info.step or step_zero):
                    yield Step(**asdict(loop.info), _loop=loop)

    def finish(self) -> None:
        self.loop.depart()
        next(self.items, None)

    def abort(self) -> None:
        self.items.close()
