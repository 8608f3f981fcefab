"""The methods of Accelerate's `Accelerator` that elastic overrides.

`prepare` wraps the script's objects (`parts`, `loaders`), and `epochs` creates the `Driver`. In the
loop, `backward` and clipping go to `Iterations`, and ranks exchange values in `_meet` and `once`.
"""

import math
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NoReturn, TypeVar

import accelerate
import torch
from torch import Tensor

from _elastic import launch

from .._base.patching import patched
from .._base.source import place_of
from .._data.sampled import is_indexed
from .._inspection.leaving import Iteration, site_of, untraced
from .._inspection.processes import Processes
from .._inspection.wrapped import assume_wrapper
from .._job import integer
from .._process import device, warn
from .._sharding.sharded import MAX_PARAMETERS_WITH_OPTIMIZER
from .._training.loop import Loop
from . import plugins
from .counts import ProcessCounts
from .driver import Driver
from .iterations import GUARD
from .loaders import Loader, OtherLoader
from .parts import Flags, Optimizer, Scheduler
from .phases import Phase
from .setup import next_folder

SAVING = "accelerator.save_state"
Result = TypeVar("Result")


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """Accelerate's `Accelerator`, for a loop that survives failures and resizes.

    The first loader that you prepare has the training data. The number of iterations in a step
    varies with the ranks, so put printing and `break` under `if accelerator.sync_gradients:`.

    Args:
        *arguments: The positional arguments of `accelerate.Accelerator`.
        devices: The number of processes that the script was written for. The script sees it as
            `num_processes`. It fixes the global batch and the schedule on any number of nodes.
        max_norm: The norm to clip the gradient to, in each step in which the script does not clip.
        steps: The number of optimizer steps after which training ends. Pass it if the loop ends
            with `break`, so that the progress shows the right total.
        shard: Whether to divide the weights and the optimizer's state among the ranks. By default
            they are divided if you pass an `fsdp_plugin`, or a `deepspeed_plugin` with ZeRO.
        units: With `shard`, the classes of the modules whose weights are gathered together, or
            their names. The default is the model's layers.
        count_items: A function that counts a batch's tokens, for `num_items_in_batch`.
        save_frozen_weights: With `False`, checkpoints hold only checksums of the frozen weights,
            which the script must then load unchanged at every start. The default saves them.
        **options: The keyword arguments of `accelerate.Accelerator`.

    Example:
        ```python
        accelerator = elastic.Accelerator(devices=8, gradient_accumulation_steps=4)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for epoch in accelerator.epochs(3):
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(**batch).loss)
                    optimizer.step()
                    optimizer.zero_grad()
        ```
    """

    def __init__(
        self,
        *arguments: Any,
        devices: int = 1,
        max_norm: float | None = None,
        steps: int | None = None,
        shard: bool | None = None,
        units: Iterable[type | str] | None = None,
        count_items: Callable[[Any], Any] | None = None,
        save_frozen_weights: bool | None = None,
        **options: Any,
    ) -> None:
        request = plugins.take_request(options)
        self.shard = request.shard if shard is None else bool(shard)
        self.units = request.units if units is None else plugins.class_names(units)
        self.count_items = count_items
        self.save_frozen_weights = save_frozen_weights
        max_norm = request.max_norm if max_norm is None else max_norm
        self._counts = ProcessCounts(self)
        self._driver: Driver | None = None
        if max_norm is not None and not (isinstance(max_norm, int | float) and max_norm > 0):
            raise ValueError(f"max_norm must be a positive number, not {max_norm!r}")
        self.processes = Processes(integer("devices", devices))
        self.max_norm = math.inf if max_norm is None else float(max_norm)
        self.steps = None if steps is None else integer("steps", steps)
        if options.get("cpu") and device().type != "cpu":
            raise ValueError("cpu=True: pass --elastic.device=cpu, or hide the GPUs")
        super().__init__(*arguments, **options | {"cpu": device().type == "cpu"})
        if self.distributed_type != accelerate.DistributedType.NO:
            raise RuntimeError(
                f"Accelerate is configured for {self.distributed_type.value}: start a script that "
                "uses elastic.Accelerator with `elastic run`, and not with a launcher"
            )
        if self.split_batches and devices > 1:
            raise ValueError("split_batches=True: remove it, and divide the batch size by devices")
        if not self.gradient_state.sync_with_dataloader:
            raise ValueError("sync_with_dataloader=False: remove it, since an epoch ends a step")
        self.dataloader_config.dispatch_batches = False
        self.processes.adopt(self)  # From here on, the script sees `devices` processes.
        self._loader: Loader | None = None
        self._other_loaders: list[OtherLoader] = []
        self._is_accumulating = False
        self._has_trackers = False
        self.gradient_state: Flags = Flags()
        self.gradient_state.on_read = self._on_flag_read
        self.processes.on_collective = self._counts.note
        if self.scaler:
            # The script's gradient is unscaled already.
            self.scaler.unscale_ = self.unscale_gradients
        self._tracker_arguments: Any = None

    def epochs(self, count: int, stop: int | None = None) -> Iterator[int]:
        """Replaces `range` in the loop over epochs. A script can call it once.

        Args:
            count: The number of epochs, or 0 if `stop` is given.
            stop: The number of epochs, for a script that has `range(0, stop)`.

        Returns:
            An iterator over the epochs' numbers. A rank that joins or restarts begins at the job's
            epoch and batch. One rank runs the code after the loop.

        Example:
            ```python
            for epoch in accelerator.epochs(3):
                for batch in loader:
                    train_on(batch)
            ```
        """
        if stop is not None:
            if count:
                raise ValueError(
                    f"accelerator.epochs cannot start at epoch {count}: the same command resumes a "
                    "job, so leave out the script's own resume option"
                )
            count = stop
        if self._driver:
            raise RuntimeError("accelerator.epochs can be called once: a job is one training run")
        if self._loader is None or not self._optimizers:
            raise ValueError("pass the model, the optimizer and the loader to accelerator.prepare")
        self._driver = Driver(self, self._loader, integer("count", count))
        return Iteration(self._driver, site_of(sys._getframe(1)))

    @property
    def completed_steps(self) -> int:
        """The optimizer steps of the job so far, also in a rank that has just joined."""
        return self._loop.info.step if self._loop else 0

    @property
    def step_loss(self) -> float:
        """The mean loss of all micro-batches of the last step."""
        return self._loop.info.loss if self._loop else math.nan

    @property
    def num_items_in_batch(self) -> int:
        """The sum of `count_items` over all micro-batches of the current step, on all devices."""
        if self.count_items is None or not (self._driver and self._driver.iterations.iteration):
            raise RuntimeError(
                "num_items_in_batch needs count_items= in elastic.Accelerator, and is known only "
                "in the loop over the training loader"
            )
        return self._driver.iterations.iteration.items

    @property
    def num_processes(self) -> int:
        self._counts.note("num_processes", sys._getframe(1))
        return int(self.state.num_processes)

    @property
    def process_index(self) -> int:
        self._counts.note("process_index", sys._getframe(1))
        return self.state.process_index  # type: ignore[no-any-return]

    @property
    def is_last_process(self) -> bool:
        """True on the main rank, because a rank with the last index may not exist."""
        return bool(self.is_main_process)

    @property
    def _loop(self) -> Loop | None:
        return getattr(self._driver, "loop", None)

    @property
    def _body(self) -> Loop | None:
        """The loop, if the script is in a step's body. Only there can ranks exchange values."""
        return self._loop if self._driver and self._driver.is_in_body() else None

    def _on_flag_read(self) -> None:
        if self._driver:
            self._driver.iterations.on_flag_read()

    def _is_training(self) -> bool:
        return self._driver is not None and self._driver.request is not None

    def _enter_body(self) -> Loop | None:
        """Completes a pending update, and returns `_body`."""
        if self._driver:
            with untraced():
                self._driver.iterations.complete_update()
        return self._body

    def set_rank(self, rank: int) -> None:
        self.processes.set_rank(rank)
        if rank == 0:
            self._start_trackers()

    def _prepare_one(self, obj: Any, first_pass: bool = False, device_placement: Any = None) -> Any:
        prepared = super()._prepare_one(obj, first_pass, device_placement)
        if not (first_pass and isinstance(obj, torch.utils.data.DataLoader)):
            return prepared
        if self._loader is not None:
            known = [self._loader.whole, *(one.whole for one in self._other_loaders)]
            # A loader that is prepared in the loop cannot become part of the state.
            if not (self._driver or any(prepared is one for one in known)):
                other = OtherLoader(prepared, len(known), self.processes.devices)
                self._other_loaders.append(other)
            return prepared
        if not is_indexed(prepared):
            raise TypeError(
                "the first loader that is prepared has the training data, and needs a map-style "
                "dataset and a batch size or a batch sampler. For a stream, use elastic.steps"
            )
        self._loader = Loader(prepared, self.processes.devices, self._batches)
        return self._loader

    def _batches(self) -> Iterator[Any]:
        assert self._loader is not None
        return self._driver.batches() if self._driver else iter(self._loader.whole)

    def prepare_model(self, model: Any, device_placement: Any = None, *more: Any, **kw: Any) -> Any:
        """As in Accelerate, but a model that will be sharded is not moved to the device."""
        if self.shard and not self._driver and any(p.requires_grad for p in model.parameters()):
            device_placement = False
        prepared = super().prepare_model(model, device_placement, *more, **kw)
        if self.processes.devices > 1:
            assume_wrapper(prepared)  # The script may expect DDP's `module` and `no_sync`.
        return prepared

    def prepare_optimizer(self, optimizer: Any, device_placement: Any = None) -> Any:
        self._check_not_started("prepare an optimizer")
        prepared = super().prepare_optimizer(optimizer, device_placement)
        prepared.__class__ = Optimizer
        return prepared

    def prepare_scheduler(self, scheduler: Any) -> Any:
        self._check_not_started("prepare a scheduler")
        prepared = super().prepare_scheduler(scheduler)
        prepared.__class__ = Scheduler
        prepared.devices = self.processes.devices
        prepared.is_step = lambda: self.sync_gradients
        return prepared

    def register_for_checkpointing(self, *objects: Any) -> None:
        """As in Accelerate. The job also checkpoints the objects, and sends them to new ranks."""
        self._check_not_started("register objects")
        super().register_for_checkpointing(*objects)

    def _check_not_started(self, action: str) -> None:
        if self._driver:
            raise RuntimeError(
                f"{action} before accelerator.epochs: the job's state is fixed there"
            )

    @contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        if self._driver:
            self._driver.iterations.accumulate()
        self._is_accumulating = True
        try:
            yield
        finally:
            self._is_accumulating = False

    def no_sync(self, model: Any) -> Any:
        return nullcontext()

    def backward(self, loss: Tensor, **options: Any) -> None:
        if self._driver is None or self._driver.request is None:
            raise RuntimeError(
                "the training loop must be inside `for epoch in accelerator.epochs(count):`, so "
                "that a rank which joins later can begin at the job's epoch"
            )
        if self.gradient_accumulation_steps > 1 and not self._is_accumulating:
            raise RuntimeError(
                f"gradient_accumulation_steps={self.gradient_accumulation_steps} needs "
                "`with accelerator.accumulate(model):` around backward and optimizer.step"
            )
        self.processes.allow_gathering(loss)  # Gathering the loss to log it needs no warning.
        with untraced():
            self._driver.iterations.backward(loss, **options)

    def clip_grad_norm_(
        self, parameters: Iterable[Tensor], max_norm: float, norm_type: float = 2
    ) -> Tensor:
        given = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        if self._driver is None or self._loop is None:
            return torch.tensor(math.nan, device=device())
        return self._driver.iterations.clip(given, float(max_norm), float(norm_type))

    def unscale_gradients(self, optimizer: Any = None) -> None:
        """Does nothing, because elastic has already unscaled the gradients."""

    def skip_first_batches(self, *_: Any, **__: Any) -> NoReturn:
        raise ValueError(
            "skip_first_batches is not supported: the same command resumes a job at its next "
            "batch, so leave out the script's own resume option"
        )

    def check_trigger(self) -> bool:
        """True on every rank, at the end of the step in which one has called `set_trigger`."""
        if self._is_training() and not self._enter_body():
            return False
        is_set = getattr(self, "flag_tensor", None) is not None
        self.flag_tensor = None
        return any(self._meet("accelerator.check_trigger", is_set))

    def once(self, function: Callable[[], Result]) -> Result:
        """Runs a function on the main rank, or on the next if that fails. Every rank must call it.

        Args:
            function: A function without arguments, which must be safe to repeat.

        Returns:
            The function's result, on every rank.

        Example:
            ```python
            accelerator.once(lambda: model.save_pretrained("out"))
            ```
        """

        def as_main() -> Result:
            self.set_rank(0)
            return function()

        if self._driver and self._is_training() and not self._enter_body():
            self._driver.check_in_body("called once")
        if not (loop := self._body):
            return function()
        with untraced():
            result: Result = loop.once("accelerator.once", as_main)
        self.set_rank(loop.rank)
        return result

    def wait_for_everyone(self) -> None:
        self._meet("accelerator.wait_for_everyone")

    def _meet(self, purpose: str, value: object = None) -> list[Any]:
        """All-gathers `value` from the ranks at this call. The main rank may first save alone."""
        while loop := self._body:  # A rank that meets a saving one gathers again.
            everyone = loop.gather("a call of the accelerator", (purpose, value)).values()
            self.set_rank(loop.rank)
            purposes = {theirs for theirs, _ in everyone}
            if purpose == SAVING or purposes == {purpose}:
                return [value for theirs, value in everyone if theirs == purpose]
            if SAVING not in purposes:
                raise RuntimeError(
                    f"the ranks are in {' and '.join(sorted(purposes))}: all must make these calls "
                    "in the same order"
                )
        return [value]

    def save_state(self, output_dir: str | None = None, *arguments: Any, **options: Any) -> Any:
        """As in Accelerate, but another rank repeats a failed save. The job saves that step too."""
        if self._driver and self._is_training():
            if not self._enter_body():
                is_before_backward = self._driver.iterations.phase is Phase.FORWARD
                # Without accumulation, the iteration that ends the step makes the same call.
                if self.gradient_accumulation_steps > 1 or is_before_backward:
                    self._driver.warn(
                        f"{place_of(sys._getframe(1))}: save_state does nothing in the middle of "
                        f"a step. Call it after optimizer.step(), under {GUARD}"
                    )
                return output_dir
            if self._driver.is_replaying:
                return output_dir
        run = launch.current
        numbered = next_folder(self.project_configuration)
        repeats_setup = run and (run.worker or run.stored) and not self._driver
        if repeats_setup and numbered and numbered.exists():
            # Each process of the job runs the code before the loop.
            self.project_configuration.iteration += 1
            return str(numbered)
        iteration = self.project_configuration.iteration
        saved: list[Any] = []
        while not any(saved):  # If the main rank is lost, its successor saves again.
            folder = None
            if self.is_main_process:
                if run and self._driver and numbered:
                    shutil.rmtree(numbered, ignore_errors=True)
                with self._body.alone() if self._body else nullcontext():
                    folder = self._write_state(output_dir, *arguments, **options)
            saved = self._meet(SAVING, folder)
            if not self._body or self._body.is_alone:
                break
        self.project_configuration.iteration = iteration + 1
        if loop := self._body:
            loop.outcome = loop.outcome._replace(save=True)
        return next(filter(None, saved), output_dir)

    def _write_state(self, *arguments: Any, **options: Any) -> str:
        optimizers = self._optimizers
        if self._driver and self._driver.sharded:
            trained = sum(p.numel() for p in self._driver.script.parameters)
            if trained > MAX_PARAMETERS_WITH_OPTIMIZER or not self._is_training():
                optimizers = []
                self._driver.warn(
                    "save_state leaves out the sharded optimizer: the job's own checkpoints have it"
                )
        with patched(self, _optimizers=optimizers):
            return str(super().save_state(*arguments, **options))

    def load_state(self, *arguments: Any, **options: Any) -> None:
        super().load_state(*arguments, **options)
        if self._driver is None:
            warn("load_state gives a new job its first state, and it starts at epoch 0")

    def init_trackers(self, *arguments: Any, **options: Any) -> None:
        """As in Accelerate. The trackers start again in each process that becomes the main one."""
        self._tracker_arguments = (arguments, options)
        self._has_trackers = False
        if self._loop and self.is_main_process:
            self._start_trackers()

    def _start_trackers(self) -> None:
        if self._tracker_arguments and not self._has_trackers:
            self._has_trackers = True
            arguments, options = self._tracker_arguments
            super().init_trackers(*arguments, **options)

    def log(self, *arguments: Any, **options: Any) -> None:
        """As in Accelerate. It logs nothing in the extra iterations that elastic adds."""
        if self.is_main_process and not (self._driver and self._driver.iterations.is_dropped()):
            self._start_trackers()
            super().log(*arguments, **options)

    def get_tracker(self, *arguments: Any, **options: Any) -> Any:
        if self.is_main_process:
            self._start_trackers()
        return super().get_tracker(*arguments, **options)
