"""Connects the script's two loops, over epochs and over batches, to elastic's trainer.

Both the script and the trainer expect to own the training loop. So the trainer gets a second
thread, and only one thread runs at a time. The trainer pauses with a request, and the script runs
until it has the answer and calls `resume_trainer`. A step has these requests:

    request                  the script runs                       and answers in
    MicroBatch (0 or more)   the forward and backward pass         accelerator.backward()
    Update                   clipping and the optimizer            optimizer.step()
    Turn                     the step's body: logging, saving...   taking the next batch

A `Turn` is "due" if its body has yet to run, and "loaded" if the state has just been replaced.
`epochs` and `micro_batches` are the generators behind the two loops: start reading there.
"""

import os
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from traceback import walk_tb
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from _elastic import launch

from .._base import presence
from .._base.coroutine import Coroutine
from .._base.exceptions import OWN_BACKWARD, add_adviser
from .._base.patching import patched
from .._data.batches import Generators
from .._data.sampled import sampler_of
from .._inspection.leaving import consumer
from .._process import device, warn
from .._run import train
from .._sharding.sharded import Sharded
from .._training.identity import sketch
from .._training.loop import Turn
from .._training.scaler import Scaler
from .._training.script import Accumulating, Backward, Committed, Scaling
from . import setup
from .iterations import GUARD, Iterations
from .loaders import Loader
from .phases import Metrics, MicroBatch, Phase
from .position import Position
from .scopes import Scopes
from .update import Update

if TYPE_CHECKING:
    from .accelerator import Accelerator

# The functions of `torch.distributed` through which a loss gets other devices' samples.
SAMPLE_COLLECTIVES = ("all_gather", "all_to_all", "reduce_scatter")
LOST_MAIN = "the main rank was lost at the end"
MAY_BE_MISSING = (
    "so files that it writes there under is_main_process may be missing or outdated: write them "
    "with accelerator.once(function)"
)


class Closed(BaseException):
    """Ends the trainer's thread, after the script has left its loop with an error."""


class Driver(Accumulating):
    steps_optimizer = True

    def __init__(self, accelerator: "Accelerator", loader: Loader, epochs: int) -> None:
        self.accelerator = accelerator
        self.loader = loader
        self.num_epochs = epochs
        self.scaler = Scaler(accelerator.scaler)
        self.devices = accelerator.processes.devices
        self.warn = accelerator.processes.warn_once
        # What the paused trainer waits for. `None` before and after training.
        self.request: MicroBatch | Update | Turn | None = None
        # Whether the trainer has requested a step's body, and the script has yet to reach it.
        self.is_body_pending = False
        self.iterations = Iterations(accelerator, self, loader)
        # The epoch that the script is in, and how far the script has come in that epoch.
        self.epoch: int | None = None
        self.has_called_backward = False
        self.has_loader_ended = False
        # The script's exception, which `run` raises again if the trainer repeats the micro-batch.
        self.error: BaseException | None = None
        # A replay runs an epoch's start or end again. Closing the stack undoes the state's changes.
        self.replay = ExitStack()
        self.is_replaying = False
        self.is_repeating_end = False
        # Whether `replaces_lost_main` has asked the other ranks during the current body.
        self.has_checked_main = False
        # With sharding, the torch function mode that surrounds the script's code in a body.
        self.torch_modes = ExitStack()
        # `accelerator.epochs` iterates over `items`, and calls `finish` or `abort` if left early.
        self.items = self.epochs()

    # The script's loops.

    def epochs(self) -> Generator[int, None, None]:
        """Starts the trainer, and yields each epoch from the job's current one on."""
        keys = self.build()
        add_adviser(advise_on_division)
        add_adviser(advise_on_backward)
        self.scopes = Scopes(self.script.tracker, consumer())
        turns = train(self.script, keys)
        self.trainer = Coroutine(lambda: self.serve(turns))
        self.resume_trainer()
        # Even a new job begins with a `Turn`: the body of step 0 is the first epoch's start.
        has_job_begun = self.loop.info.step > 0 or not self.loop.turn.is_due
        if has_job_begun:
            self.replay_epoch_start()
        was_cut_short = False
        while (epoch := self.job_epoch()) is not None:
            self.epoch = epoch
            self.position.epoch = epoch
            self.has_called_backward = False
            self.has_loader_ended = False
            # Every process shuffles for itself, so a sampler's changes are no training state.
            with nullcontext() if self.is_replaying else self.script.tracker.ignoring():
                self.data.epoch = None  # Listing it anew seeds the script's start of the epoch.
                self.data.set_epoch(epoch)
            yield epoch
            self.iterations.leave_update()
            self.scopes.end_epoch()
            self.check_order(epoch, was_cut_short)
            was_cut_short = not self.has_loader_ended
            if self.request is None:
                return
            self.replay.close()
            self.check_in_body("left the loop over the training loader")
            self.data.end_epoch(self.loop.turn.consumed)
            if self.replaces_lost_main():
                yield from self.repeat_epoch_end(epoch)
        self.replay.close()
        self.finish()

    def batches(self) -> Iterator[Any]:
        """Implements `iter(loader)`. Any use but training, such as evaluation, gets all batches."""
        is_epoch_start = self.epoch is not None and not self.has_called_backward
        if not (is_epoch_start and torch.is_grad_enabled()):
            all_batches: Iterator[Any] = iter(self.loader.whole)
            return all_batches
        if self.is_repeating_end:
            self.has_called_backward = True
            return iter(())
        self.iterations.end_peek()
        return self.micro_batches()

    def micro_batches(self) -> Iterator[Any]:
        """Yields a batch whenever the trainer needs an iteration, until the epoch ends."""
        frame = consumer()  # The frame of the script's loop.
        self.script.tracker.add_variables(frame)
        if self.is_replaying:
            self.scopes.compare(self.position.at_epoch_start)
        else:
            self.position.at_epoch_start = self.scopes.integers()
        self.replay.close()
        self.iterations.begin_epoch(frame)
        self.scopes.begin_epoch()
        self.accelerator.gradient_state._add_dataloader(self.loader)
        try:
            while self.request is not None:
                if not self.is_in_body():
                    yield self.iterations.begin_iteration()
                    self.iterations.end_iteration()
                    continue
                if not self.data.remaining(self.loop.turn.consumed):
                    self.data.end_epoch(self.loop.turn.consumed)
                if self.job_epoch() != self.epoch:
                    # The body goes on through this epoch's end and the next epoch's start.
                    break
                self.resume_trainer()
            self.has_loader_ended = True
        finally:
            self.accelerator.gradient_state._remove_dataloader(self.loader)

    def resume_trainer(self, answer: object = None) -> None:
        """Answers the current request with a result or an exception, and waits for the next."""
        self.torch_modes.close()
        if isinstance(self.request, Turn):
            self.iterations.forget_step()
        self.request = self.trainer.resume(answer)
        if not isinstance(self.request, Turn):
            return
        presence.announce()  # Processes that start from now on know that they are joining.
        if self.loop.info.step and advise_on_division in launch.advisers:
            launch.advisers.remove(advise_on_division)
        self.has_checked_main = False
        self.iterations.forget_step()
        self.is_body_pending = self.request.is_due and self.loop.info.step > 0
        self.accelerator.set_rank(self.loop.rank)
        if self.sharded:
            # A torch function mode is thread-local, so the trainer's does not cover the script.
            self.torch_modes.enter_context(self.sharded.access.copying.active())
        if self.epoch is not None and self.job_epoch() != self.epoch:
            restart("the job is in another epoch")
        other_models = self.iterations.rewind.other_models
        if self.request.is_loaded and any(model.is_stale for model in other_models):
            restart("the job has gone back to the initial values of a prepared model")

    def is_in_body(self) -> bool:
        has_arrived = self.iterations.phase is Phase.BODY and not self.is_body_pending
        return has_arrived and isinstance(self.request, Turn)

    def job_epoch(self) -> int | None:
        """The epoch that the script should be in, or `None` at the end of training."""
        turn = self.loop.turn
        if self.is_body_pending:
            return self.data.position(turn.consumed - 1)[0]
        epoch = self.data.position(turn.next_batch)[0]
        return None if turn.is_last or epoch >= self.num_epochs else epoch

    def build(self) -> dict[str, str]:
        """Creates the job, and returns its configuration keys."""
        accelerator = self.accelerator
        run = launch.current
        self.data = setup.training_data(accelerator, self.loader)
        self.position = Position(accelerator, self.data)
        self.script, keys = setup.build(self)
        steps = int(keys["training.steps"])
        if run and "training.steps" in run.overrides and run["training.steps"] > steps:
            self.num_epochs = -(-run["training.steps"] // self.data.steps)
        self.sharded = self.script if isinstance(self.script, Sharded) else None
        self.loop = self.script.add_loop()
        self.loop.restores_modes = False
        # The code at an epoch's end may take long, so a stop is likely to interrupt it.
        self.script.state.needs_copies = lambda: not self.data.remaining(self.loop.turn.consumed)
        self.iterations.attach()
        for part in (*accelerator._optimizers, *accelerator._other_loaders):
            part.iterations = self.iterations
        return keys

    def check_order(self, epoch: int, was_cut_short: bool) -> None:
        """Without `set_epoch`, Accelerate repeats the order of an epoch that was cut short."""
        chosen = self.loader.epoch_of_script
        differs = was_cut_short if chosen is None else chosen != epoch
        is_seedable = type(sampler_of(self.data.loader)).__name__ == "SeedableRandomSampler"
        if differs and is_seedable:
            self.warn(
                "each epoch is shuffled by its number. Accelerate does the same only if the script "
                "calls loader.set_epoch(epoch), or runs each epoch to its end"
            )

    # The trainer's side. `serve` is its thread, and `Accumulating` describes its calls.

    def serve(self, turns: Generator[Turn, None, None]) -> None:
        if device().type == "cuda":
            torch.cuda.set_device(device())
        with closing(turns):
            for turn in turns:
                self.trainer.pause(turn)

    def count(self, batch: Any) -> int | None:
        count_items = self.accelerator.count_items
        return None if count_items is None else int(count_items(batch))

    def scaling(self, counts: list[int | None]) -> Scaling:
        return self.scaler.scaling(max(1, len(counts)) / self.devices)

    def can_run(self) -> bool:
        """A trial pass needs an iteration, but `optimizer.step()` must return into the body."""
        takes_batches = self.epoch is not None and not self.has_loader_ended
        return takes_batches and self.iterations.phase is not Phase.UPDATE

    def before_run(self, rehearse: Callable[[], None]) -> None:
        """Makes a trial pass only if the loss may call a collective: an error ends the loop."""
        processes = self.accelerator.processes
        # The names in any code of the loss that has asked whether a process group exists.
        names = (name for name in processes.asking_names or () if not name.endswith("_object"))
        if any(name.startswith(SAMPLE_COLLECTIVES) for name in names):
            with processes.judging():
                processes.try_group(rehearse)

    def run(
        self, batch: Any, counts: list[int | None] | None, backward: Backward
    ) -> tuple[float, int, object]:
        """Requests a micro-batch from the script. Returns its loss, a weight of 1 and `Metrics`."""
        if self.error:
            raise self.error
        # If the mesh fails, the forward pass must go on: an exception would end the script's loop.
        with patched(self.sharded.passes, can_unwind=False) if self.sharded else nullcontext():
            request = MicroBatch(batch, backward, Generators.save(), is_trial=counts is None)
            metrics: Metrics = self.trainer.pause(request)
        if counts and self.accelerator.count_items:
            # The script has multiplied its loss by a full step's batches. This step may have fewer.
            share = self.iterations.micro_steps() / self.iterations.accumulation
            return metrics.loss * share, 1, metrics
        return metrics.loss, 1, metrics

    def before_update(self, committed: Committed, metrics: list[Any]) -> float:
        """Requests the update from the script, and returns the clip coefficient."""
        results = [Metrics(*one) for one in metrics]
        if any(one.skipped != self.data.skipped for one in results):
            raise RuntimeError(
                "only some ranks have left the loop over the training loader. Decide alike on all, "
                "as with accelerator.set_trigger() and check_trigger()"
            )
        changes = [one.changes for one in results]
        self.iterations.warn_of_sums(changes, must_all_change=self.iterations.micro_steps() == 1)
        if results:
            last_of_first_device = results[:: self.devices][-1]
            self.position.loss = last_of_first_device.loss
        update = Update(self.script, committed, self.accelerator.max_norm)
        self.trainer.pause(update)
        self.script.state.unpin()  # This undoes the pin of `Iterations.mark_step_start`.
        for loader in self.position.loaders:
            draws = max((one.draws.get(loader.number, 0) for one in results), default=0)
            loader.drawn += draws * self.iterations.micro_steps()
        return update.coefficient()

    def commit(self, metrics: list[Any], applied: bool) -> bool:
        self.scaler.update(applied)
        return False  # The script steps its schedulers itself.

    # Replays, for a rank that joins or replaces the main rank.

    def replay_epoch_start(self) -> None:
        """A joining rank runs the code before the epoch's first batch, and undoes its effects."""
        if self.position.epoch not in (None, self.job_epoch()):
            # The job had ended, and now has more steps: no rank has run this epoch's start yet.
            self.replay.enter_context(self.loop.alone())
            return
        self.position.epoch = self.job_epoch()
        self.begin_replay()
        self.iterations.rewind.mark()
        self.replay.callback(self.iterations.rewind.undo)
        self.replay.enter_context(self.iterations.rewind.dropping_writes())

    def begin_replay(self) -> None:
        self.replay.enter_context(self.loop.replaying())
        self.replay.enter_context(patched(self, is_replaying=True))

    def replaces_lost_main(self) -> bool:
        """Whether this rank replaces a main one that was lost in the code at an epoch's end."""
        turn = self.loop.turn
        if not turn.is_due:
            return False
        were_main = self.accelerator._meet("the end of an epoch", turn.rank == 0)
        self.has_checked_main = True
        return not any(were_main) and self.loop.rank == 0

    def repeat_epoch_end(self, epoch: int) -> Iterator[int]:
        """The last epoch may be the one that saves the model, so it is repeated without batches."""
        if self.job_epoch() is not None:
            return warn(f"{LOST_MAIN} of epoch {epoch}, {MAY_BE_MISSING}")
        warn(f"{LOST_MAIN} of the last epoch, so this rank runs that code again")
        before = sketch(self.iterations.rewind.weights)  # A cheap fingerprint.
        self.has_called_backward = False
        self.begin_replay()
        self.is_repeating_end = True
        yield epoch
        if before != sketch(self.iterations.rewind.weights):
            raise RuntimeError("the code of the last epoch changed the weights again")

    # The end of training, and errors.

    def finish(self) -> None:
        """Ends training. Returns only in the process that runs the code after the loop."""
        self.iterations.leave_update()
        if self.request is None:
            return
        self.check_in_body("left its loop")
        self.replay.close()
        if self.loop.turn.is_due and not self.loop.turn.is_last:
            self.loop.depart()  # This ends the job early.
        self.epoch = None
        may_replace_main = self.loop.turn.rank > 0 and not self.has_checked_main
        while self.request is not None:
            self.resume_trainer()
        if may_replace_main:
            warn(f"{LOST_MAIN} of training, {MAY_BE_MISSING}")
        self.accelerator.set_rank(0)
        self.accelerator.sync_gradients = True

    def abort(self) -> None:
        """An exception has left the loop. Under `elastic run`, the script's exit reports it."""
        if launch.current and self.iterations.phase is Phase.UPDATE:
            return
        self.close_contexts()
        # A sharded body's mode was entered on the trainer's thread, and cannot be left on this one.
        with suppress(RuntimeError):
            self.loop.close()
        if launch.current is None:
            with suppress(Closed):
                self.trainer.resume(Closed())

    def on_exit(self, error: BaseException | None) -> None:
        if error is None:
            self.iterations.leave_update()
        if self.request is not None and not self.is_in_body():
            self.fail(error or RuntimeError("the script ended in the middle of a step"))

    def check_in_body(self, action: str) -> None:
        if not self.is_in_body():
            self.fail(
                RuntimeError(
                    f"the script {action} in the middle of a step. Each rank makes another number "
                    f"of iterations, so do that only under {GUARD} and after optimizer.step(). A "
                    "loader that is zipped with the training loader must not be the shorter one"
                )
            )

    def fail(self, error: BaseException) -> NoReturn:
        """Lets the trainer decide whether the script or this machine is to blame."""
        if not isinstance(self.request, MicroBatch | Update):
            raise error
        self.close_contexts()
        self.error = error
        self.epoch = None
        self.iterations.phase = Phase.NO_SYNC
        self.resume_trainer(error)
        # A rank that is alone repeats the work, and then fails the job. Any other is restarted.
        os._exit(1)

    def close_contexts(self) -> None:
        with suppress(RuntimeError):
            self.iterations.contexts.close()
            self.replay.close()
            self.torch_modes.close()


def advise_on_division(error: BaseException) -> str | None:
    """Applies until the job has made its first step."""
    names = (frame.f_code.co_names for frame, _ in walk_tb(error.__traceback__))
    if isinstance(error, ZeroDivisionError) and any("completed_steps" in one for one in names):
        return (
            "accelerator.completed_steps is 0 until the first step ends, which takes several "
            f"iterations even without accumulation: divide by it only under {GUARD}"
        )
    return None


def advise_on_backward(error: BaseException) -> str | None:
    """Autograd cannot add to the placeholder that a gradient is after `accelerator.backward`."""
    names = [frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__)]
    is_own = names[-1:] == ["_engine_run_backward"] and "run_backward" not in names
    return OWN_BACKWARD if is_own and "single memory location" in str(error) else None


def restart(why: str) -> NoReturn:
    print(f"elastic: restarting this worker: {why}", file=sys.stderr)
    os._exit(1)
