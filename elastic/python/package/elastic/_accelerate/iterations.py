"""Fits the iterations of an Accelerate script's loop to elastic's steps.

Accelerate makes `accumulation` iterations per step, but a rank here makes any number. So one of
them ends the step, and the others leave no trace in the training state. The trainer is a coroutine
that waits with a `driver.request`, until `driver.resume_trainer` replaces that with the next one:

    phase    the script runs                                  request     the phase ends in
    FORWARD  from taking a batch to `backward`                MicroBatch  backward
    UPDATE   on to `optimizer.step()`, if this ends the step  Update      end_update
    BODY     on to the next batch: logging, saving...         Turn        begin_iteration
    NO_SYNC  the code of UPDATE and BODY, if it ends no step  (any)       end_no_sync

After NO_SYNC, `rewind` restores the training state, and `effects` the script's variables. A
"counted" iteration stands for one that Accelerate would run too, so it keeps its variables.

The script cannot jump. If it takes a batch while the request is no `MicroBatch`, it makes a dummy
pass: REACH_UPDATE if no iteration could end the step, or REACH_BODY if the rank has loaded a state
whose body has yet to run. A `Turn` also follows each load, and then need not ask for a body.
A `MicroBatch` is for TRAIN, or for a TRIAL whose gradient is dropped, as in an integrity check.
"""

from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import replace
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from .._base.exceptions import OWN_BACKWARD, Unsavable
from .._base.source import place_of
from .._data.batches import Generators, to_device
from .._model.absent import unguarded
from .._process import device, reseed
from .._sharding.passes import Interrupted
from .._state.nodes import is_number
from .counts import used_index
from .effects import Digests, Effects
from .loaders import Loader
from .parts import Optimizer, parameters_of, settings_of
from .phases import Iteration, Metrics, MicroBatch, Phase, Purpose
from .position import Ending
from .rewind import DroppingWrites, Rewind
from .update import CLEARING, SHARDED, Resolve, Update, refusing, zeros
from .update import attach as set_lazy_gradients

if TYPE_CHECKING:
    from .accelerator import Accelerator
    from .driver import Driver

GUARD = "`if accelerator.sync_gradients:`"
TOO_EARLY = (
    "the script changes the update after it has called save_state, once or check_trigger, which "
    "need the step to be complete: make those calls after optimizer.step()"
)


class Iterations:
    def __init__(self, accelerator: "Accelerator", driver: "Driver", loader: Loader) -> None:
        self.accelerator = accelerator
        self.driver = driver
        self.loader = loader
        self.devices = accelerator.processes.devices  # How many the script was written for.
        self.accumulation = accelerator.gradient_accumulation_steps
        self.warn = accelerator.processes.warn_once
        self.phase = Phase.BODY
        # The current or last iteration, and the context managers around its current phase.
        self.iteration: Iteration | None = None
        self.contexts = ExitStack()
        self.writes: DroppingWrites | None = None
        # Whether `rewind` has marked the state that this step started from. A `Turn` clears it.
        self.is_mark_current = False
        # What this step's counted iterations have changed, and the optimizers yet to step.
        self.counted_changes: list[Digests] = []
        self.unstepped: list[Optimizer] = []
        # The peeks of each epoch (see `end_peek`), and the other loaders' positions at the last.
        self.peeks = Counter[int]()
        self.loaders_at_peek: list[list[int]] | None = None

    def attach(self) -> None:
        """Completes `__init__`, once the driver has built the job."""
        self.script = self.driver.script
        self.sharded = self.driver.sharded
        self.loop = self.driver.loop
        self.position = self.driver.position  # Where the loop is. Joining ranks load it.
        self.rewind = Rewind(self.script)
        self.tracker = self.script.tracker  # Saves the script's variables as training state.
        self.effects = Effects(self.tracker)

    def forget_step(self) -> None:
        """`resume_trainer` calls this around each `Turn`, where the state may have changed."""
        self.is_mark_current = False
        self.counted_changes = []

    def begin_epoch(self, frame: FrameType) -> None:
        """`frame` runs the script's loop over the training loader."""
        if self.loaders_at_peek is not None:
            self.count_peek(self.loaders_at_peek)
            self.loaders_at_peek = None
        self.forget_step()
        self.place = place_of(frame)  # The loop's file and line, for warnings.
        if index := used_index(frame):
            self.warn_on_main(
                f"{self.place}: {index} counts the iterations of one rank, which depend on the "
                "number of nodes. Use accelerator.completed_steps"
            )

    def warn_on_main(self, text: str) -> None:
        if self.loop.rank == 0:
            self.warn(text)

    def micro_steps(self) -> int:
        """How many iterations Accelerate would make on each device in the current step."""
        micro_batches = len(self.script.counts)
        return max(1, -(-micro_batches // self.devices))

    def mark_step_start(self) -> None:
        if not self.is_mark_current:
            self.is_mark_current = True
            snapshot = self.rewind.mark()
            if isinstance(self.driver.request, MicroBatch):
                # A stop or a join may take the state while the script waits in `backward`.
                self.script.state.pinned = snapshot

    def begin_iteration(self) -> Any:
        self.mark_step_start()
        if isinstance(self.driver.request, MicroBatch):
            batch = self.driver.request.batch
            self.driver.request.generators.restore()
        else:
            batch = self.begin_dummy_pass()
        iteration = self.next_iteration(batch)
        self.iteration = iteration
        self.effects.begin()
        if self.accumulation > 1:
            self.rewind.watch_rates()  # Notices `lr *= x`, which would compound per batch.
        if iteration.purpose is Purpose.REACH_BODY:
            # With the old scalars, the script takes the branches of the iteration that it repeats.
            self.effects.write(self.position.before_step)
        self.phase = Phase.FORWARD
        self.show_micro_step(iteration.micro_step)
        self.accelerator.sync_gradients = iteration.micro_step == 0
        self.contexts.enter_context(self.accelerator.processes.micro_batch())
        return batch

    def begin_dummy_pass(self) -> Any:
        """Returns any batch. Sharded weights are "void": constants, gathered from nobody."""
        self.contexts.enter_context(self.script.isolation.restoring())
        if self.sharded:
            self.contexts.enter_context(self.sharded.void_pass())
        batch, _ = self.driver.data.get(step=0, index=0, samples=self.driver.data.trial_samples(0))
        return to_device(batch, self.script.device)

    def next_iteration(self, batch: Any) -> Iteration:
        """A dummy or trial pass poses as the last micro-step of device 0."""
        item_counts = self.script.counts
        if isinstance(self.driver.request, Update):
            purpose = Purpose.REACH_UPDATE
            micro_steps = self.micro_steps()
        elif isinstance(self.driver.request, MicroBatch) and not self.driver.request.is_trial:
            purpose = Purpose.TRAIN
            micro_steps = self.micro_steps()
        else:
            purpose = Purpose.REACH_BODY if self.driver.is_body_pending else Purpose.TRIAL
            micro_steps = self.accumulation
            item_counts = [self.driver.count(batch)] * micro_steps * self.devices
        index = self.script.index if purpose is Purpose.TRAIN else (micro_steps - 1) * self.devices
        micro_step, device_index = divmod(index, self.devices)
        items = sum(filter(None, item_counts))
        iteration = Iteration(purpose, device_index, micro_step, micro_steps, items)
        # With a rank for each batch, every iteration would end its step. But only one that does
        # not shows what the loop changes for each batch, and a change of the rate takes two.
        is_watched = purpose is Purpose.TRAIN and not index and self.loop.info.step < 2
        iteration.has_read_sync = is_watched and micro_steps > 1
        return iteration

    def show_micro_step(self, micro_step: int) -> None:
        """Sets `accelerator.step` and `end_of_dataloader` as Accelerate has them before a batch."""
        assert self.iteration
        turn = self.loop.turn
        repeats_last_step = self.iteration.purpose is Purpose.REACH_BODY
        global_batch = turn.consumed - 1 if repeats_last_step else turn.next_batch
        _, steps_in_epoch = self.driver.data.position(global_batch)
        index = min(steps_in_epoch * self.accumulation + micro_step, len(self.loader) - 1)
        self.loader.end_of_dataloader = index == len(self.loader) - 1
        self.accelerator.step = index

    def accumulate(self) -> None:
        if self.iteration and self.phase is Phase.FORWARD:
            self.accelerator.sync_gradients = self.iteration.is_last_micro_step
            self.show_accumulated(self.iteration.micro_step)

    def show_accumulated(self, micro_step: int) -> None:
        self.show_micro_step(micro_step)
        self.accelerator.step = 0 if self.loader.end_of_dataloader else self.accelerator.step + 1

    def on_flag_read(self) -> None:
        if self.iteration and self.phase is Phase.FORWARD:
            self.iteration.has_read_sync = True

    def backward(self, loss: Tensor, **options: Any) -> None:
        """Hands the gradient to the trainer, whose next request decides on UPDATE or NO_SYNC."""
        iteration = self.iteration
        if iteration is None or self.phase is not Phase.FORWARD:
            raise RuntimeError(
                "accelerator.backward needs a new batch of the training loader, which is the first "
                "loader that was prepared. Add up several losses, and call it once"
            )
        if self.accelerator.gradient_accumulation_steps != self.accumulation:
            raise RuntimeError("gradient_accumulation_steps cannot change: it sets the job's batch")
        if iteration.ended - iteration.draws.keys():  # Other loaders that ended and gave no batch.
            self.warn(
                f"{self.place}: another loader has ended, and the script has not started it anew. "
                "Batches that it has kept, as itertools.cycle does, depend on the number of nodes: "
                "call iter(loader) again"
            )
        self.driver.has_called_backward = True
        answer = self.run_backward(iteration, loss, options)
        self.phase = Phase.NO_SYNC
        if not isinstance(answer, Metrics):
            self.effects.rescan()
        if isinstance(self.driver.request, MicroBatch):
            self.driver.resume_trainer(answer)  # This changes the request, and may load a state.
            self.effects.after_loading()
        is_due = isinstance(self.driver.request, Update) and iteration.purpose is not Purpose.TRIAL
        # An iteration cannot end the step if it has already read `sync_gradients` as false.
        if iteration.purpose is Purpose.REACH_BODY or (is_due and iteration.can_end_step):
            self.begin_update(iteration, loss)
        else:
            self.begin_no_sync(iteration)

    def run_backward(self, iteration: Iteration, loss: Tensor, options: dict[str, Any]) -> object:
        """Returns the answer to a `MicroBatch`: `Metrics`, or `Interrupted` if the mesh failed."""
        request = self.driver.request
        # The backward pass may repeat the forward pass, or have collectives of its own.
        with self.contexts:  # Leaving this closes the contexts of FORWARD.
            if not isinstance(request, MicroBatch):
                return None
            if not (self.sharded and self.sharded.passes.is_void):
                self.accelerator.processes.check_loss(loss)
            scaled = loss / self.accumulation
            try:
                scaled = scaled if request.is_trial else self.driver.scaler.scale(scaled)
                request.backward(scaled, **options)
            except Interrupted:
                return Interrupted()
        iteration.loss = loss.item()
        changes = self.effects.digests(iteration.loss)
        return Metrics(iteration.loss, self.driver.data.skipped, dict(iteration.draws), changes)

    def begin_no_sync(self, iteration: Iteration) -> None:
        self.phase = Phase.NO_SYNC
        self.accelerator.sync_gradients = False
        has_seen_sync = iteration.has_read_sync and iteration.is_last_micro_step
        if not self.is_mark_current:
            # The trainer may have replaced the state, so a later undo must return to the new one.
            iteration.is_counted = False
            self.rewind.unwatch_rates()
            self.mark_step_start()
            self.effects.begin()
        elif iteration.purpose is Purpose.TRAIN and not has_seen_sync:
            # Under Accelerate, all but one of a step's iterations see `sync_gradients` as false.
            iteration.is_counted = len(self.counted_changes) < iteration.micro_steps - 1
        self.protect_state(self.partial_gradient)

    def protect_state(self, resolve: Resolve) -> None:
        """Until this phase ends, `resolve` gives the gradients, and the state is not written."""
        self.contexts.enter_context(self.script.isolation.restoring())
        set_lazy_gradients(self.script.parameters, resolve)
        self.contexts.callback(self.script.drop_gradients)
        if self.sharded:
            self.contexts.enter_context(self.sharded.access.reading_zeros(self.warn))
        self.writes = self.contexts.enter_context(
            self.rewind.dropping_writes(not self.is_dropped())
        )

    def partial_gradient(self, parameter: Tensor, operation: str) -> Tensor:
        if not self.is_dropped() and operation not in CLEARING:
            self.warn(
                f"{self.place}: the loop uses a gradient in an iteration that ends no step, where "
                f"it is zero. Only a whole step has one: use it under {GUARD}"
            )
        return zeros(parameter)

    def begin_update(self, iteration: Iteration, loss: Tensor) -> None:
        self.phase = Phase.UPDATE
        self.rewind.unwatch_rates()
        self.accelerator.sync_gradients = True
        self.show_accumulated(iteration.micro_steps - 1)
        self.unstepped = list(self.accelerator._optimizers)
        if isinstance(self.driver.request, Update):
            committed = self.driver.request.committed
            info = replace(self.loop.info, step=committed.step, loss=committed.loss)
            self.loop.info = replace(info, grad_norm=committed.grad_norm)
            for optimizer in self.unstepped:
                optimizer._is_overflow = bool(self.driver.scaler.inner) and not committed.applies
            self.tracker.begin_step()
            self.driver.request.attach_placeholders()
        else:
            self.protect_state(zeros)  # REACH_BODY repeats an update that the state already has.
        # What the script logs and decides must not depend on the rank.
        loss.data = torch.full_like(loss.data, self.position.loss)
        reseed(self.loop.info.step, "loop")

    def clip(self, parameters: list[Tensor], max_norm: float, norm_type: float) -> Tensor:
        if self.phase is Phase.UPDATE and isinstance(self.driver.request, Update):
            if len(self.unstepped) < len(self.accelerator._optimizers) and self.sharded:
                raise RuntimeError(SHARDED)
            return self.driver.request.clip(parameters, max_norm, norm_type)
        if self.phase is Phase.NO_SYNC and not self.is_dropped():
            self.warn(
                "elastic clips only the gradient of a whole step, and not after each pass: call "
                f"clip_grad_norm_ under {GUARD}"
            )
        if self.is_applied_early() and max_norm != self.accelerator.max_norm:
            raise RuntimeError(TOO_EARLY)
        return torch.tensor(self.loop.info.grad_norm, device=device())

    def is_dropped(self) -> bool:
        """Whether Accelerate would not run the script's current code at all."""
        if self.phase is Phase.UPDATE:
            return not isinstance(self.driver.request, Update)
        return self.phase is Phase.NO_SYNC and not (self.iteration and self.iteration.is_counted)

    def is_applied_early(self) -> bool:
        """Whether the update has been made before the script has called `optimizer.step()`."""
        return self.phase is Phase.BODY and bool(self.unstepped)

    def before_zero_grad(self) -> bool:
        """Returns whether the gradient is about to be applied."""
        iteration = self.iteration
        if iteration and self.phase is Phase.FORWARD and self.accelerator._is_accumulating:
            if iteration.is_last_micro_step and iteration.micro_step:
                self.warn(
                    f"{self.place}: under Accelerate, zero_grad() before backward drops all but "
                    "the last batch of a step. elastic keeps them: call it after optimizer.step()"
                )
        return self.phase is Phase.UPDATE

    def step(self, optimizer: Optimizer) -> None:
        """Implements `optimizer.step()`. The last optimizer to step ends the update."""
        if self.phase is Phase.FORWARD:
            self.refuse_own_backward(parameters_of([optimizer]))
        if optimizer not in self.unstepped:
            return
        if self.is_applied_early():
            was_cleared = any(p.grad is None for p in self.with_gradient)
            if was_cleared or settings_of(self.script.state.optimizer) != self.applied_settings:
                raise RuntimeError(TOO_EARLY)
        self.unstepped.remove(optimizer)
        if self.phase is not Phase.UPDATE:
            return
        if isinstance(self.driver.request, Update):
            self.driver.request.step(optimizer.optimizer)
        # A repeated update ends here only if the original one did.
        ends_here = isinstance(self.driver.request, Update) or self.position.ending is Ending.STEP
        if ends_here and not self.unstepped:
            self.end_update(Ending.STEP)

    def refuse_own_backward(self, parameters: Iterable[Tensor]) -> None:
        """Before `accelerator.backward`, a gradient comes from the script's own backward pass."""
        with unguarded():
            if any(parameter.grad is not None for parameter in parameters):
                raise RuntimeError(OWN_BACKWARD)

    def complete_update(self) -> None:
        """Makes the update early, because a call that needs the other ranks must be in a body."""
        if self.phase is not Phase.UPDATE:
            return
        if isinstance(self.driver.request, Update):
            for optimizer in self.unstepped:
                self.driver.request.step(optimizer.optimizer)
        self.end_update(Ending.CALL)
        self.applied_settings = settings_of(self.script.state.optimizer)
        if self.is_applied_early() and self.with_gradient:
            set_lazy_gradients(self.with_gradient, refusing(TOO_EARLY))
            self.warn(
                f"{self.place}: the loop calls save_state, once or check_trigger before "
                "optimizer.step(), so elastic makes the update there"
            )
        else:
            self.unstepped = []

    def leave_update(self) -> None:
        if self.phase is Phase.UPDATE:
            self.end_update(Ending.LEAVING)

    def end_update(self, ending: Ending) -> None:
        """Moves on to the step's body, or to NO_SYNC if the trainer has replaced the state."""
        assert self.iteration
        generators = Generators.save()
        gradients = {p: p.grad for p in self.script.parameters if p.grad is not None}
        self.with_gradient = list(gradients)
        if isinstance(self.driver.request, Update):
            if ending is Ending.LEAVING:
                self.driver.request.leave_out([one.optimizer for one in self.unstepped])
            self.position.ending = ending
            self.position.before_step = self.effects.scalars_at_start()
            self.effects.earlier = self.counted_changes  # `end_iteration` compares them.
            self.driver.resume_trainer()  # A `Turn` that asks for the body sets `is_body_pending`.
        else:
            self.end_repeated_update(ending)
        # After `complete_update`, the body has yet to call `optimizer.step()`, which `step` checks.
        if ending is not Ending.CALL or not self.driver.is_body_pending:
            self.unstepped = []
        if not self.driver.is_body_pending:
            self.is_mark_current = False
            return self.begin_no_sync(self.iteration)
        self.phase = Phase.BODY
        self.driver.is_body_pending = False
        generators.restore()
        # The body may still read the gradients, if this rank has them.
        if self.sharded:
            set_lazy_gradients(gradients, refusing(SHARDED))
        elif self.iteration.purpose is Purpose.REACH_BODY or self.loop.turn.is_loaded:
            set_lazy_gradients(gradients, self.lost_gradient)
        else:
            for parameter, gradient in gradients.items():
                parameter.grad = gradient

    def lost_gradient(self, parameter: Tensor, operation: str) -> Tensor:
        if operation not in CLEARING:
            self.warn(
                f"{self.place}: this rank repeats the code after optimizer.step() of step "
                f"{self.loop.info.step}, and reads zeros for its gradient. To keep the true "
                "values, read them before optimizer.step()"
            )
        return zeros(parameter)

    def end_repeated_update(self, ending: Ending) -> None:
        """Undoes a REACH_BODY iteration, because the state has that step's update already."""
        self.contexts.close()
        self.rewind.undo()
        # Only numbers are reset: the script may go on to use the objects that this pass has made.
        self.effects.start.restore(keeps=lambda old, _: not is_number(old))
        self.tracker.apply(self.tracker.saved)
        if ending is not self.position.ending:
            self.warn(
                f"{self.place}: step {self.loop.info.step} went on until "
                f"{self.position.ending.value}, and its repetition without the gradient until "
                f"{ending.value}. The code in between may have been left out or run twice"
            )

    def end_iteration(self) -> None:
        assert self.iteration
        if self.phase is Phase.FORWARD:
            self.refuse_own_backward(self.script.parameters)
            raise RuntimeError(
                "the script took another batch before it called accelerator.backward for the "
                "last. It cannot read ahead: take batches one at a time, and for the tokens of a "
                "whole step pass count_items= to elastic.Accelerator. To leave a batch out, "
                "multiply its loss by 0"
            )
        if self.phase is Phase.UPDATE:
            unused = parameters_of(self.unstepped)
            if isinstance(self.driver.request, Update) and any(p.grad is not None for p in unused):
                raise RuntimeError(
                    "the script did not call optimizer.step() after a step's last backward. To "
                    "accumulate, pass gradient_accumulation_steps= and use accelerator.accumulate. "
                    "To skip the step, call optimizer.zero_grad()"
                )
            self.end_update(Ending.LEAVING)
        if self.phase is Phase.NO_SYNC:
            self.end_no_sync(self.iteration)
        elif any(earlier := self.effects.earlier):
            last = self.effects.digests(self.position.loss, self.effects.after_backward)
            self.warn_of_sums([*earlier, last])
        self.effects.earlier = []
        self.phase = Phase.BODY
        self.unstepped = []

    def end_no_sync(self, iteration: Iteration) -> None:
        """Undoes the iteration, and raises where the result would differ from Accelerate's."""
        zeros_read = self.sharded.access.placeholders if self.sharded else None
        self.contexts.close()
        assert self.writes
        undone = self.rewind.undo()
        for name in undone.lost:
            raise Unsavable(
                f"{self.place}: the loop changes {name} in an iteration that ends no step, and "
                "elastic cannot undo that. The result would depend on the number of nodes: change "
                f"it after optimizer.step(), under {GUARD}. If it is only a scratch buffer, pass "
                "its name to elastic.per_process"
            )
        if not iteration.is_counted:
            return self.effects.undo()
        self.counted_changes.append(self.effects.digests(iteration.loss))
        changed = dict.fromkeys([*undone.state, *self.effects.weights], self.place)
        # In step 1, a clamp also changes the initial weights that are out of its range.
        for name, place in (self.writes.places | changed).items() if self.loop.info.step else ():
            raise Unsavable(
                f"{place}: the loop changes {name} for each batch, but elastic can do that only "
                f"once for each step of {self.accumulation} batches: put it under {GUARD}"
            )
        self.warn_of_sums([dict.fromkeys(undone.others), {}], must_all_change=True)
        if zeros_read and zeros_read.reads:
            zeros_read.check_kept(node.value for node in self.effects.walk.nodes.values())

    def warn_of_sums(self, changes: list[Digests], must_all_change: bool = False) -> None:
        """Warns of variables, such as a running loss, that these iterations changed differently."""
        if names := self.effects.differing(changes, must_all_change):
            self.warn_on_main(
                f"{self.place}: {', '.join(names)} depends on the batches of one rank, which vary "
                f"with the number of nodes. Count under {GUARD}, after optimizer.step(). For a "
                "mean loss, add up accelerator.step_loss there, and divide by the number of steps"
            )

    def end_peek(self) -> None:
        """Ends an iteration that has only peeked at a batch, as `next(iter(loader))` does."""
        if self.phase is Phase.FORWARD:
            self.warn_on_main(
                f"{self.place}: the script takes a training batch, and starts the loader again "
                "without a backward pass. Each rank has got another batch, and a restart may "
                "repeat or lose the effects of the code in between. To look at a batch, take it "
                "before the loop over the epochs, or under torch.no_grad()"
            )
            self.contexts.close()
            self.rewind.unwatch_rates()
            # Otherwise the end of the trainer's open micro-batch would undo a `model.train()`.
            self.script.isolation.keep_attributes()
            self.phase = Phase.BODY
            self.loaders_at_peek = [loader.state_dict() for loader in self.position.loaders]

    def count_peek(self, loader_states: list[list[int]]) -> None:
        """Undoes the code since the peek, if a state that this rank has loaded has its effects."""
        epoch = self.driver.epoch or 0
        self.peeks[epoch] += 1
        epoch_and_count = [epoch, self.peeks[epoch]]
        if epoch_and_count <= self.position.last_peek:
            self.rewind.undo()
            self.tracker.apply(self.tracker.saved)
            for loader, saved in zip(self.position.loaders, loader_states, strict=True):
                loader.load_state_dict(saved)
        self.position.last_peek = max(epoch_and_count, self.position.last_peek)
