"""Runs the script's loop as elastic's micro-batches and loop bodies.

The trainer and the script are coroutines. The training loader yields whichever micro-batch the
trainer wants. `backward` returns when it wants another, or when it has committed the step. In that
case `sync_gradients` is true, and all code up to the loader's next batch is the step's loop body.
"""

import os
import random
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, suppress
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from _elastic import launch

from .. import _presence
from .._data import rng_state, to_device
from .._identity import schedule_of, sketch
from .._job import Job, overridden
from .._loop import Turn
from .._patching import patched
from .._process import device, manual_seed, reseed, warn
from .._run import train
from .._sampled import STOCK_ORDER, sampler_of
from .._scaler import Scaler
from .._script import Accumulating, Backward, Scaling
from .._variables import Variables
from .._wire import decode, encode
from . import checks
from .coroutine import Coroutine
from .parts import Applied, Loader, Padded, Schedule

if TYPE_CHECKING:
    from .accelerator import Accelerator

# Bytes of registered objects that are copied at every step, and not only at the end of an epoch.
SMALL_STATE = 16 << 20
# Of `torch.distributed`. A loss uses them for other devices' samples.
EXCHANGES = ("all_gather", "all_to_all", "reduce_scatter")
LOST_MAIN = "the main rank was lost at the end"
MAY_BE_MISSING = (
    "so files that it writes there under is_main_process may be missing or outdated: write them "
    "with accelerator.once(function)"
)


class MicroBatch(NamedTuple):
    batch: Any
    backward: Backward
    # Of the CPU's generators, and of the GPU's.
    rng: tuple[Any, Any, Any]
    cuda_rng: Tensor | None
    is_trial: bool


class Closed(BaseException):
    """Ends the trainer's thread, after the script has left its loop with an error."""


class Driver(Accumulating):
    def __init__(self, accelerator: "Accelerator", loader: Loader, epochs: int) -> None:
        self.accelerator, self.loader, self.count_of_epochs = accelerator, loader, epochs
        self.scaler, self.devices = Scaler(accelerator.scaler), accelerator.processes.devices
        # What the trainer waits for: a micro-batch's result, or the end of a loop body.
        self.message: MicroBatch | Turn | None = None
        # The script's epoch, and whether it has made a pass and exhausted the loader in it.
        self.epoch: int | None = None
        self.has_passed = self.is_exhausted = False
        # The script has a batch, and has yet to call `backward`.
        self.has_batch = False
        # A step is committed, and the script has yet to run the code after `backward` for it.
        self.owes_body = False
        self.error: BaseException | None = None
        # Of the last step: the loss of the first device's last micro-batch.
        self.last_loss = 0.0
        # Around code whose effects the state has already, and around a forward pass.
        self.replay, self.forward = ExitStack(), ExitStack()
        # The state has the effects of the script's current code, and that code has no batches.
        self.is_replaying = self.is_repeating = False
        # Whether the current loop body is known to have kept its main rank, or has been repeated.
        self.is_checked = False
        # A sample of the weights, while the script is at the start of an epoch.
        self.weights_before: float | None = None
        self.accumulation = accelerator.gradient_accumulation_steps
        self.items = self.epochs()

    # These run on the trainer's thread.

    def count(self, batch: Any) -> None:
        return None

    def scaling(self, counts: list[int | None]) -> Scaling:
        return self.scaler.scaling(max(1, len(counts)) / self.devices)

    def can_run(self) -> bool:
        return self.epoch is not None and not self.is_exhausted

    def run(
        self, batch: Any, counts: list[int | None] | None, backward: Backward
    ) -> tuple[float, int, object]:
        if self.error:
            raise self.error
        cuda_rng = torch.cuda.get_rng_state() if device().type == "cuda" else None
        loss = self.trainer.pause(
            MicroBatch(batch, backward, rng_state(), cuda_rng, counts is None)
        )
        return loss, 1, (loss, self.data.skipped)

    def before_run(self, rehearse: Callable[[], None]) -> None:
        """An exception would end the script's loop, so only code that may exchange is judged."""
        processes = self.accelerator.processes
        names = processes.asking_names or ()
        if any(name.startswith(EXCHANGES) and not name.endswith("_object") for name in names):
            with processes.judging():
                processes.try_group(rehearse)

    def commit(self, metrics: list[Any], applied: bool) -> bool:
        if any(skipped != self.data.skipped for _, skipped in metrics):
            raise RuntimeError(
                "only some ranks have left the loop over the training loader. Decide alike on all, "
                "as with accelerator.set_trigger() and check_trigger()"
            )
        if metrics:
            self.last_loss = metrics[(len(metrics) - 1) // self.devices * self.devices][0]
        is_skipped = self.scaler.update(applied)
        for optimizer in self.accelerator._optimizers:
            optimizer._is_overflow = is_skipped
        return False

    def needs_copies(self, size: int) -> bool:
        """A stop can save while a body waits for other ranks, after it has updated an EMA."""
        return size <= SMALL_STATE or not self.data.remaining(self.loop.turn.batches[0])

    def serve(self, turns: Generator[Turn, None, None]) -> None:
        if device().type == "cuda":
            torch.cuda.set_device(device())
        with closing(turns):
            for turn in turns:
                self.trainer.pause(turn)

    # All others run on the script's.

    def build(self) -> dict[str, str]:
        accelerator, whole, run = self.accelerator, self.loader.whole, launch.current
        size = getattr(whole.batch_sampler, "batch_size", None) or 1
        micro_batches = accelerator.gradient_accumulation_steps * self.devices
        for name, value in {
            "local_batch_size": size,
            "global_batch_size": size * micro_batches,
        }.items():
            if overridden(name, value) != value:
                raise ValueError(
                    f"training.{name}: the script's loader and devices= set it to {value}"
                )
        if not len(self.loader):
            raise ValueError(
                f"the {len(whole.dataset)} training samples give no batch for each device"
            )
        self.data = Padded(whole, size, micro_batches, len(self.loader) * self.devices)
        self.data.devices, self.trackers = self.devices, encode_call(accelerator._tracker_arguments)
        steps = min(accelerator.steps or sys.maxsize, self.count_of_epochs * self.data.steps)
        if run and "training.steps" in run.overrides and run["training.steps"] > steps:
            self.count_of_epochs = -(-run["training.steps"] // self.data.steps)
        optimizers = [one.optimizer for one in accelerator._optimizers]
        schedulers = schedulers_of(optimizers, [one.scheduler for one in accelerator._schedulers])
        model = trained_model(accelerator._models, optimizers)
        state: dict[str, Any] = {"position": self} | self.scaler.state()
        state |= {f"scheduler_{at}": Schedule(one) for at, one in enumerate(schedulers)}
        state |= {f"custom_{at}": one for at, one in enumerate(accelerator._custom_objects)}
        modes = {module: module.training for module in model.modules()}
        self.script, keys = Job(
            model,
            optimizers,
            self.data,
            self,
            steps=steps,
            global_batch_size=size * micro_batches,
            local_batch_size=size,
            max_norm=accelerator.max_norm,
            num_workers=whole.num_workers,
            seed=manual_seed(),
            state=state,
        ).build()
        for module, mode in modes.items():
            module.training = mode
        self.script.facts = schedule_of(schedulers) | {"precision": accelerator.mixed_precision}
        self.loop = self.script.add_loop({"project": accelerator.project_configuration})
        self.loop.restores_modes, self.script.state.needs_copies = False, self.needs_copies
        known = [*accelerator._optimizers, *accelerator._schedulers, *schedulers, accelerator]
        advice = "Use accelerator.completed_steps, or accelerator.register_for_checkpointing"
        self.variables, self.tail = Variables(self.script, advice, known), checks.Tail(self.script)
        sampler = type(sampler_of(whole)).__name__
        self.has_stock_order = sampler == "SeedableRandomSampler"
        if not (run and run.worker):
            self.data.check()
            if not (run and run.stored):
                checks.check_no_checkpoints(accelerator.project_configuration)
            if sampler not in STOCK_ORDER:
                warn(
                    "the order of samples and dropout follow elastic's seeds, and not Accelerate's"
                )
        return keys

    def state_dict(self) -> dict[str, Any]:
        return {"skipped": self.data.skipped, "loss": self.last_loss, "trackers": self.trackers}

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        self.data.skipped, self.last_loss = state["skipped"], state["loss"]
        # A script may call `init_trackers` only in a process that starts as the main one.
        if state.get("trackers") and not self.accelerator._tracker_arguments:
            self.trackers = state["trackers"]
            self.accelerator._tracker_arguments = decode(self.trackers)

    @property
    def turn(self) -> Turn | None:
        """If the script is in a loop body."""
        return self.message if isinstance(self.message, Turn) and not self.owes_body else None

    def wanted_epoch(self) -> int | None:
        """The epoch that the script should be in, or `None` at the end of training."""
        turn = self.loop.turn
        if self.owes_body:
            return self.data.position(turn.batches[0] - 1)[0]
        epoch = self.data.position(turn.batches[1])[0]
        return None if turn.is_last or epoch >= self.count_of_epochs else epoch

    def advance(self, answer: object = None) -> None:
        """Lets the trainer run until it needs the script."""
        self.message = self.trainer.resume(answer)
        if isinstance(self.message, Turn):
            _presence.announce()
            self.is_checked = False
            self.owes_body = self.message.is_due and self.loop.info.step > 0
            self.accelerator.set_rank(self.loop.rank)
            if self.epoch is not None and self.wanted_epoch() != self.epoch:
                print(
                    "elastic: restarting this worker: the job is in another epoch", file=sys.stderr
                )
                os._exit(1)

    def epochs(self) -> Generator[int, None, None]:
        keys = self.build()
        turns = train(self.script, keys)
        self.trainer = Coroutine(lambda: self.serve(turns))
        self.advance()
        if self.loop.info.step or not self.loop.turn.is_due:
            # The job has run the start of this epoch before.
            self.begin_replay()
        was_cut_short = False
        while (epoch := self.wanted_epoch()) is not None:
            self.epoch, self.has_passed, self.is_exhausted = epoch, False, False
            self.data.set_epoch(epoch)
            self.weights_before = sketch(self.script.parameters)
            yield epoch
            self.check_order(epoch, was_cut_short)
            was_cut_short = not self.is_exhausted
            if self.message is None:
                return
            self.replay.close()
            self.check_in_body("left the loop over the training loader")
            self.data.end_epoch(self.loop.turn.batches[0])
            if self.has_lost_main():
                yield from self.end_epoch_again(epoch)
        self.replay.close()
        self.finish()

    def has_lost_main(self) -> bool:
        """Whether this rank replaces a main one that was lost in the code at an epoch's end."""
        turn = self.loop.turn
        if not turn.is_due:
            return False
        everyone = self.accelerator._meet("the end of an epoch", turn.rank == 0)
        self.is_checked = True
        return not any(everyone) and self.loop.rank == 0

    def end_epoch_again(self, epoch: int) -> Iterator[int]:
        """The last epoch may be the one that saves the model, so it is repeated without batches."""
        if self.wanted_epoch() is not None:
            return warn(f"{LOST_MAIN} of epoch {epoch}, {MAY_BE_MISSING}")
        warn(f"{LOST_MAIN} of the last epoch, so this rank runs that code again")
        before, self.weights_before = sketch(self.script.parameters), None
        self.has_passed = False
        self.begin_replay()
        self.is_repeating = True
        yield epoch
        if before != sketch(self.script.parameters):
            raise RuntimeError("the code at the end of the last epoch changed the weights again")

    def begin_replay(self) -> None:
        self.replay.enter_context(self.loop.replaying())
        self.replay.enter_context(patched(self, is_replaying=True))

    def check_order(self, epoch: int, was_cut_short: bool) -> None:
        """Without `set_epoch`, Accelerate repeats the order of an epoch that was cut short."""
        chosen = self.loader.epoch_of_script
        differs = was_cut_short if chosen is None else chosen != epoch
        if differs and self.has_stock_order:
            self.has_stock_order = False
            warn(
                "each epoch is shuffled by its number. Accelerate does the same only if the script "
                "calls loader.set_epoch(epoch), or runs each epoch to its end"
            )

    def check_in_body(self, action: str) -> None:
        if self.turn is None:
            self.fail(
                RuntimeError(
                    f"the script {action} in the middle of a step. Each rank makes another number "
                    "of passes, so do that only if accelerator.sync_gradients, and count with "
                    "accelerator.completed_steps"
                )
            )

    def finish(self) -> None:
        if self.message is None:
            return
        self.check_in_body("left its loop")
        self.replay.close()
        if self.loop.turn.is_due and not self.loop.turn.is_last:
            self.loop.depart()
        self.epoch, was_other = None, self.loop.turn.rank > 0 and not self.is_checked
        while self.message is not None:
            self.advance()
        if was_other:
            warn(f"{LOST_MAIN} of training, {MAY_BE_MISSING}")
        self.accelerator.set_rank(0)
        self.accelerator.sync_gradients = True

    def abort(self) -> None:
        """Under `elastic run`, the end of the script reports the error."""
        with suppress(RuntimeError):
            self.forward.close()
        self.loop.close()
        if launch.current is None:
            with suppress(Closed):
                self.trainer.resume(Closed())

    def on_exit(self, error: BaseException | None) -> None:
        if self.message is not None:
            self.fail(error or RuntimeError("the script ended in the middle of a step"))

    def fail(self, error: BaseException) -> None:
        """Lets the trainer decide whether the script or this machine is to blame."""
        if not isinstance(self.message, MicroBatch):
            raise error
        self.error, self.epoch = error, None
        self.advance(error)
        # A rank that is alone repeats the work, and then fails the job. Any other is restarted.
        os._exit(1)

    def observe(self, frame: FrameType) -> None:
        if self.loop.rank == 0 and not self.variables.calls and not self.epoch:
            checks.check_index(frame)
        self.variables.observe(frame)

    def batches(self) -> Iterator[Any]:
        """Any other use of the training loader, such as for evaluation, gets all of its batches."""
        is_training = self.epoch is not None and not self.has_passed and torch.is_grad_enabled()
        if is_training and self.is_repeating:
            self.has_passed = True
            return iter(())
        return self.micro_batches() if is_training else iter(self.loader.whole)

    def micro_batches(self) -> Iterator[Any]:
        before, self.weights_before = self.weights_before, None
        if before is not None and before != sketch(self.script.parameters):
            raise RuntimeError(
                "the script changed the weights at the start of an epoch, which a rank that joins "
                "or restarts runs again: do that at the end of the epoch before"
            )
        self.replay.close()
        self.forward.close()
        while self.message is not None:
            if turn := self.turn:
                if not self.data.remaining(turn.batches[0]):
                    self.data.end_epoch(turn.batches[0])
                if self.wanted_epoch() != self.epoch:
                    break
                self.advance()
                continue
            self.accelerator.sync_gradients, self.has_batch = False, True
            models = self.accelerator._models
            self.forward.enter_context(self.accelerator.processes.micro_batch(*models))
            self.note_settings()
            yield self.next_batch()
            self.check_iteration()
        self.is_exhausted = True

    def note_settings(self) -> None:
        for optimizer in self.accelerator._optimizers:
            optimizer.settings = checks.settings_of(optimizer)

    def next_batch(self) -> Any:
        if isinstance(self.message, MicroBatch):
            of_torch, of_python, of_numpy = self.message.rng
            torch.set_rng_state(torch.from_numpy(of_torch))
            random.setstate(of_python)
            np.random.set_state(of_numpy)
            if self.message.cuda_rng is not None:
                torch.cuda.set_rng_state(self.message.cuda_rng)
            return self.message.batch
        # This rank had no micro-batch in the step, and can reach the body only through a pass.
        self.forward.enter_context(self.script.isolation.restoring())
        return to_device(self.data.get(0, 0, self.data.trial_samples(0))[0], self.script.device)

    def backward(self, loss: Tensor, **options: Any) -> None:
        accelerator = self.accelerator
        if not self.has_batch:
            raise RuntimeError(
                "accelerator.backward needs a new batch of the training loader, which is the first "
                "loader that was prepared. Add up several losses, and call it once"
            )
        if accelerator.gradient_accumulation_steps != self.accumulation:
            raise RuntimeError("gradient_accumulation_steps cannot change: it sets the job's batch")
        for optimizer in accelerator._optimizers:
            checks.check_settings(optimizer)
        self.has_batch, self.has_passed = False, True
        # The backward pass may repeat the forward pass, or have collectives of its own.
        with self.forward:
            accelerator.processes.check_loss(loss)
            if isinstance(self.message, MicroBatch):
                scaled = loss / accelerator.gradient_accumulation_steps
                is_trial = self.message.is_trial
                self.message.backward(scaled if is_trial else self.scaler.scale(scaled), **options)
        if isinstance(self.message, MicroBatch):
            self.advance(loss.item())
        self.note_settings()
        for optimizer in accelerator._optimizers:
            optimizer.was_stepped = False
        accelerator.sync_gradients, self.owes_body = self.owes_body, False
        if not accelerator.sync_gradients:
            return self.tail.begin()
        # What the script logs and decides must not depend on the rank.
        loss.data = torch.full_like(loss.data, self.last_loss)
        reseed(self.loop.info.step, "loop")
        for parameter in self.script.parameters:
            parameter.grad = parameter.new_zeros(()).expand_as(parameter).as_subclass(Applied)

    def check_iteration(self) -> None:
        if self.has_batch:
            raise RuntimeError(
                "the script skipped accelerator.backward for a batch. To leave one out, multiply "
                "its loss by 0. A job resumes at its next batch by itself"
            )
        if not self.accelerator.sync_gradients:
            return self.tail.check()
        if not all(one.was_stepped for one in self.accelerator._optimizers):
            raise RuntimeError(
                "the script did not call optimizer.step() after a step's last backward. To "
                "accumulate, pass gradient_accumulation_steps= and use accelerator.accumulate"
            )


def encode_call(call: Any) -> bytes | None:
    """The arguments of `init_trackers`, without its `config` if that is not plain data."""
    if call:
        arguments, options = call
        bare = {name: value for name, value in options.items() if name != "config"}
        for attempt in (call, ((*arguments[:1], None, *arguments[2:])[: len(arguments)], bare)):
            with suppress(TypeError):
                return encode(attempt)
    return None


def trained_model(models: list[nn.Module], optimizers: list[Any]) -> nn.Module:
    """The prepared models that have trained parameters, as one."""
    checks.check_optimizers(models, optimizers)
    owned = checks.parameters_of(optimizers)
    trained = [model for model in models if not owned.isdisjoint(model.parameters())]
    if not trained:
        raise ValueError("pass the model and its optimizer to accelerator.prepare")
    return trained[0] if len(trained) == 1 else nn.ModuleList(trained)


def schedulers_of(optimizers: list[Any], prepared: list[Any]) -> list[Any]:
    """Also those that the script did not prepare, and that are no part of another."""
    found, known = checks.instances(torch.optim.lr_scheduler.LRScheduler), set(map(id, optimizers))
    inner = {id(part) for one in found for part in getattr(one, "_schedulers", ())}
    inner |= set(map(id, prepared))
    own = [
        one
        for one in found
        if id(one) not in inner
        and id(getattr(of := getattr(one, "optimizer", None), "optimizer", of)) in known
    ]
    return [*prepared, *sorted(own, key=lambda one: type(one).__name__)]
