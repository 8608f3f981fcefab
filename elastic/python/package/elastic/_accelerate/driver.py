"""Runs the script's loop as elastic's micro-batches, updates and loop bodies.

The trainer and the script are coroutines. The training loader yields whichever micro-batch the
trainer wants. `backward` returns when the trainer wants another, or when it has committed the step.
In that case `sync_gradients` is true, `optimizer.step()` makes the update, and the code from there
to the loader's next batch is the step's loop body. `Phase` says which of these the script is in.
"""

import os
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from _elastic import launch

from .._base import presence
from .._base.coroutine import Coroutine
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
from .parts import SMALL_STATE
from .phases import Metrics, MicroBatch, Phase
from .position import Ending, Position
from .scopes import Scopes
from .update import Update

if TYPE_CHECKING:
    from .accelerator import Accelerator

# Of `torch.distributed`. A loss uses them for other devices' samples.
EXCHANGES = ("all_gather", "all_to_all", "reduce_scatter")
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
        self.count_of_epochs = epochs
        self.scaler = Scaler(accelerator.scaler)
        self.devices = accelerator.processes.devices
        self.warn = accelerator.processes.warn_once
        # What the trainer waits for: a micro-batch's result, an update, or the end of a loop body.
        self.message: MicroBatch | Update | Turn | None = None
        # The body of that turn is due, and the script has yet to get there.
        self.owes_body = False
        self.iterations = Iterations(accelerator, self, loader)
        # The script's epoch, and whether it has made a pass and exhausted the loader in it.
        self.epoch: int | None = None
        self.has_passed = self.is_exhausted = False
        self.error: BaseException | None = None
        # Around code outside an iteration whose effects the state has already.
        self.replay = ExitStack()
        self.is_replaying = False
        # That code is the end of the last epoch, which then has no batches.
        self.is_repeating = False
        # Whether the current loop body is known to have kept its main rank, or has been repeated.
        self.is_checked = False
        # Surrounds the script's code in a loop body.
        self.body_modes = ExitStack()
        self.items = self.epochs()

    # These run on the trainer's thread.

    def count(self, batch: Any) -> int | None:
        count_items = self.accelerator.count_items
        return None if count_items is None else int(count_items(batch))

    def scaling(self, counts: list[int | None]) -> Scaling:
        return self.scaler.scaling(max(1, len(counts)) / self.devices)

    def can_run(self) -> bool:
        """From `optimizer.step()`, the script must go on with that step's body."""
        return (
            self.epoch is not None
            and not self.is_exhausted
            and self.iterations.phase is not Phase.UPDATE
        )

    def run(
        self, batch: Any, counts: list[int | None] | None, backward: Backward
    ) -> tuple[float, int, object]:
        if self.error:
            raise self.error
        with patched(self.sharded.passes, can_unwind=False) if self.sharded else nullcontext():
            message = MicroBatch(batch, backward, Generators.save(), counts is None)
            metrics: Metrics = self.trainer.pause(message)
        if counts and self.accelerator.count_items:
            # Such a loss is a share of the step's, times the batches of a full step.
            share = self.iterations.rounds() / self.iterations.accumulation
            return metrics.loss * share, 1, metrics
        return metrics.loss, 1, metrics

    def before_run(self, rehearse: Callable[[], None]) -> None:
        """An exception would end the script's loop, so only code that may exchange is judged."""
        processes = self.accelerator.processes
        names = processes.asking_names or ()
        if any(name.startswith(EXCHANGES) and not name.endswith("_object") for name in names):
            with processes.judging():
                processes.try_group(rehearse)

    def before_update(self, committed: Committed, metrics: list[Any]) -> float:
        results = [Metrics(*one) for one in metrics]
        if any(one.skipped != self.data.skipped for one in results):
            raise RuntimeError(
                "only some ranks have left the loop over the training loader. Decide alike on all, "
                "as with accelerator.set_trigger() and check_trigger()"
            )
        changes = [one.changes for one in results]
        self.iterations.warn_of_sums(changes, must_all_change=self.iterations.rounds() == 1)
        if results:
            self.position.loss = results[(len(results) - 1) // self.devices * self.devices].loss
        update = Update(self.script, committed, self.accelerator.max_norm)
        self.trainer.pause(update)
        self.script.state.pinned = None
        for loader in self.position.loaders:
            draws = max((one.draws.get(loader.number, 0) for one in results), default=0)
            loader.drawn += draws * self.iterations.rounds()
        return update.coefficient()

    def commit(self, metrics: list[Any], applied: bool) -> bool:
        self.scaler.update(applied)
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

    # All others run on the script's. These start and end the loop over the epochs.

    def build(self) -> dict[str, str]:
        accelerator, run = self.accelerator, launch.current
        self.data = setup.training_data(accelerator, self.loader)
        self.position = Position(accelerator, self.data)
        self.script, keys = setup.build(self, self.count_of_epochs)
        steps = int(keys["training.steps"])
        if run and "training.steps" in run.overrides and run["training.steps"] > steps:
            self.count_of_epochs = -(-run["training.steps"] // self.data.steps)
        self.sharded = self.script if isinstance(self.script, Sharded) else None
        self.loop = self.script.add_loop()
        self.loop.restores_modes = False
        self.script.state.needs_copies = self.needs_copies
        self.iterations.attach()
        for part in (*accelerator._optimizers, *accelerator._other_loaders):
            part.iterations = self.iterations
        self.has_stock_order = (
            type(sampler_of(self.data.loader)).__name__ == "SeedableRandomSampler"
        )
        return keys

    @property
    def turn(self) -> Turn | None:
        """If the script is in a loop body."""
        is_body = self.iterations.phase is Phase.BODY and not self.owes_body
        return self.message if is_body and isinstance(self.message, Turn) else None

    def wanted_epoch(self) -> int | None:
        """The epoch that the script should be in, or `None` at the end of training."""
        turn = self.loop.turn
        if self.owes_body:
            return self.data.position(turn.batches[0] - 1)[0]
        epoch = self.data.position(turn.batches[1])[0]
        return None if turn.is_last or epoch >= self.count_of_epochs else epoch

    def advance(self, answer: object = None) -> None:
        """Lets the trainer run until it needs the script."""
        self.body_modes.close()
        if isinstance(self.message, Turn):
            self.iterations.forget_step()
        self.message = self.trainer.resume(answer)
        if not isinstance(self.message, Turn):
            return
        presence.announce()
        self.is_checked = False
        self.iterations.forget_step()
        self.owes_body = self.message.is_due and self.loop.info.step > 0
        self.accelerator.set_rank(self.loop.rank)
        if self.sharded:
            # The trainer has entered it for its own thread only.
            self.body_modes.enter_context(self.sharded.access.copying.active())
        if self.epoch is not None and self.wanted_epoch() != self.epoch:
            restart("the job is in another epoch")
        if self.message.is_loaded:
            if any(companion.is_stale for companion in self.iterations.rewind.companions):
                restart("the job has gone back to the initial values of a prepared model")

    def epochs(self) -> Generator[int, None, None]:
        keys = self.build()
        self.scopes = Scopes(self.script.tracker, consumer())
        turns = train(self.script, keys)
        self.trainer = Coroutine(lambda: self.serve(turns))
        self.advance()
        if self.loop.info.step or not self.loop.turn.is_due:
            self.rejoin()
        was_cut_short = False
        while (epoch := self.wanted_epoch()) is not None:
            self.epoch = self.position.epoch = epoch
            self.has_passed = self.is_exhausted = False
            with nullcontext() if self.is_replaying else self.script.tracker.ignoring():
                self.data.set_epoch(epoch)
            yield epoch
            if self.iterations.phase is Phase.UPDATE:
                self.iterations.end_update(Ending.LEAVING)
            self.scopes.end_epoch()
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

    def rejoin(self) -> None:
        """The other ranks, or an earlier run, have run the start of this epoch already."""
        if self.position.epoch not in (None, self.wanted_epoch()):
            # The job had ended, and now has more steps.
            self.replay.enter_context(self.loop.alone())
            return
        self.position.epoch = self.wanted_epoch()
        self.begin_replay()
        self.iterations.rewind.mark()
        self.replay.callback(self.iterations.rewind.undo)
        self.replay.enter_context(self.iterations.rewind.dropping_writes())

    def begin_replay(self) -> None:
        self.replay.enter_context(self.loop.replaying())
        self.replay.enter_context(patched(self, is_replaying=True))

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
        before = sketch(self.iterations.rewind.weights)
        self.has_passed = False
        self.begin_replay()
        self.is_repeating = True
        yield epoch
        if before != sketch(self.iterations.rewind.weights):
            raise RuntimeError("the code of the last epoch changed the weights again")

    def check_order(self, epoch: int, was_cut_short: bool) -> None:
        """Without `set_epoch`, Accelerate repeats the order of an epoch that was cut short."""
        chosen = self.loader.epoch_of_script
        differs = was_cut_short if chosen is None else chosen != epoch
        if differs and self.has_stock_order:
            self.warn(
                "each epoch is shuffled by its number. Accelerate does the same only if the script "
                "calls loader.set_epoch(epoch), or runs each epoch to its end"
            )

    def check_in_body(self, action: str) -> None:
        if self.turn is None:
            self.fail(
                RuntimeError(
                    f"the script {action} in the middle of a step. Each rank makes another number "
                    f"of iterations, so do that only under {GUARD} and after optimizer.step(). A "
                    "loader that is zipped with the training loader must not be the shorter one"
                )
            )

    def finish(self) -> None:
        if self.iterations.phase is Phase.UPDATE:
            self.iterations.end_update(Ending.LEAVING)
        if self.message is None:
            return
        self.check_in_body("left its loop")
        self.replay.close()
        if self.loop.turn.is_due and not self.loop.turn.is_last:
            self.loop.depart()
        self.epoch = None
        was_other = self.loop.turn.rank > 0 and not self.is_checked
        while self.message is not None:
            self.advance()
        if was_other:
            warn(f"{LOST_MAIN} of training, {MAY_BE_MISSING}")
        self.accelerator.set_rank(0)
        self.accelerator.sync_gradients = True

    def abort(self) -> None:
        """Under `elastic run`, the end of the script reports the error."""
        if launch.current and self.iterations.phase is Phase.UPDATE:
            return
        with suppress(RuntimeError):
            self.close_contexts()
        # A sharded body's mode was entered on the trainer's thread, and cannot be left on this one.
        with suppress(RuntimeError):
            self.loop.close()
        if launch.current is None:
            with suppress(Closed):
                self.trainer.resume(Closed())

    def close_contexts(self) -> None:
        self.iterations.contexts.close()
        self.replay.close()
        self.body_modes.close()

    def on_exit(self, error: BaseException | None) -> None:
        if error is None and self.iterations.phase is Phase.UPDATE:
            self.iterations.end_update(Ending.LEAVING)
        if self.message is not None and self.turn is None:
            self.fail(error or RuntimeError("the script ended in the middle of a step"))

    def fail(self, error: BaseException) -> NoReturn:
        """Lets the trainer decide whether the script or this machine is to blame."""
        if not isinstance(self.message, MicroBatch | Update):
            raise error
        with suppress(RuntimeError):
            self.close_contexts()
        self.error = error
        self.epoch = None
        self.iterations.phase = Phase.SURPLUS
        self.advance(error)
        # A rank that is alone repeats the work, and then fails the job. Any other is restarted.
        os._exit(1)

    # These run the loop over the training loader.

    def batches(self) -> Iterator[Any]:
        """Any other use of the training loader, such as for evaluation, gets all of its batches."""
        is_training = self.epoch is not None and not self.has_passed and torch.is_grad_enabled()
        if is_training and self.is_repeating:
            self.has_passed = True
            return iter(())
        if not is_training:
            batches: Iterator[Any] = iter(self.loader.whole)
            return batches
        self.iterations.end_look()
        return self.micro_batches()

    def micro_batches(self) -> Iterator[Any]:
        flags = self.accelerator.gradient_state
        frame = consumer()
        self.script.tracker.add_variables(frame)
        if self.is_replaying:
            self.scopes.compare(self.position.at_epoch_start)
        else:
            self.position.at_epoch_start = self.scopes.integers()
        self.replay.close()
        self.iterations.begin_epoch(frame)
        self.scopes.begin_epoch()
        flags._add_dataloader(self.loader)
        try:
            while self.message is not None:
                if turn := self.turn:
                    if not self.data.remaining(turn.batches[0]):
                        self.data.end_epoch(turn.batches[0])
                    if self.wanted_epoch() != self.epoch:
                        break
                    self.advance()
                    continue
                yield self.iterations.begin_iteration()
                self.iterations.end_iteration()
            self.is_exhausted = True
        finally:
            flags._remove_dataloader(self.loader)


def restart(why: str) -> NoReturn:
    print(f"elastic: restarting this worker: {why}", file=sys.stderr)
    os._exit(1)
