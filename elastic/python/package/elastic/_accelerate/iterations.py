"""Takes each iteration of the script's loop through its phases (see `phases`).

A rank makes any number of iterations in a step. One iteration ends the step: it sees the gradient,
makes the update, and goes on with the step's body. The others leave no trace in the training state:

    begin_iteration -> backward -> begin_update -> step -> end_update -> end_iteration
                                -> begin_no_sync -> end_iteration -> end_no_sync

`rewind` undoes changes to the training state, and `effects` those to the script's variables. A
"counted" iteration stands for one that Accelerate would run too, so its variables are not undone.
"""

from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from .._base.source import place_of
from .._data.batches import Generators, to_device
from .._process import device, reseed
from .._sharding.passes import Interrupted
from .._state.nodes import is_number
from .._training.loop import Turn
from .counts import used_index
from .effects import Digests, Effects
from .loaders import Loader
from .parts import Optimizer, parameters_of, settings_of
from .phases import Iteration, Metrics, MicroBatch, Phase, Purpose
from .position import Ending
from .rewind import DroppingWrites, Rewind
from .update import CLEARING, SHARDED, Resolve, Update, attach, refusing, zeros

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
        self.devices = accelerator.processes.devices
        self.accumulation = accelerator.gradient_accumulation_steps
        self.warn = accelerator.processes.warn_once
        self.phase = Phase.BODY
        # The current or last iteration, and the context managers around its current phase.
        self.iteration: Iteration | None = None
        self.contexts = ExitStack()
        self.writes: DroppingWrites | None = None
        # Whether `rewind` has the state that this step started from.
        self.is_marked = False
        # What this step's counted iterations have changed, and the optimizers yet to step.
        self.counted: list[Digests] = []
        self.unstepped: list[Optimizer] = []
        # The peeks of each epoch (see `end_peek`), and the other loaders' positions at the last.
        self.peeks = Counter[int]()
        self.loaders_at_peek: list[list[int]] | None = None

    def attach(self) -> None:
        """Completes `__init__`, once the driver has built the job."""
        self.script = self.driver.script
        self.sharded = self.driver.sharded
        self.loop = self.driver.loop
        self.position = self.driver.position
        self.rewind = Rewind(self.script)
        self.tracker = self.script.tracker
        self.effects = Effects(self.tracker)

    @property
    def request(self) -> MicroBatch | Update | Turn | None:
        return self.driver.request

    def forget_step(self) -> None:
        self.is_marked = False
        self.counted = []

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

    def keep_code_since_peek(self, loaders: list[list[int]]) -> None:
        epoch = self.driver.epoch or 0
        self.peeks[epoch] += 1
        peek = [epoch, self.peeks[epoch]]
        if peek <= self.position.last_peek:
            # This rank has joined, and the state has the effects of the code since the peek.
            self.rewind.undo()
            self.tracker.apply(self.tracker.saved)
            for loader, saved in zip(self.position.loaders, loaders, strict=True):
                loader.load_state_dict(saved)
        self.position.last_peek = max(peek, self.position.last_peek)

    def begin_epoch(self, frame: FrameType) -> None:
        """`frame` runs the script's loop over the training loader."""
        if self.loaders_at_peek is not None:
            self.keep_code_since_peek(self.loaders_at_peek)
            self.loaders_at_peek = None
        self.forget_step()
        self.place = place_of(frame)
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
        return max(1, -(-len(self.script.counts) // self.devices))

    def mark_step_start(self) -> None:
        if not self.is_marked:
            self.is_marked = True
            snapshot = self.rewind.mark()
            if isinstance(self.request, MicroBatch):
                # A stop or a join may take the state while the script waits in `backward`.
                self.script.state.pinned = snapshot

    def begin_iteration(self) -> Any:
        self.mark_step_start()
        if isinstance(self.request, MicroBatch):
            batch = self.request.batch
            self.request.generators.restore()
        else:
            batch = self.begin_extra_pass()
        iteration = self.next_iteration(batch)
        self.iteration = iteration
        self.effects.begin()
        if self.accumulation > 1:
            self.rewind.watch_rates()
        if iteration.purpose is Purpose.REACH_BODY:
            # With the old scalars, the script takes the branches of the iteration that it repeats.
            self.effects.write(self.position.before_step)
        self.phase = Phase.FORWARD
        self.show_micro_step(iteration.micro_step)
        self.accelerator.sync_gradients = iteration.micro_step == 0
        self.contexts.enter_context(self.accelerator.processes.micro_batch())
        return batch

    def begin_extra_pass(self) -> Any:
        """The script can reach the update or the body only through a pass, which is dropped."""
        self.contexts.enter_context(self.script.isolation.restoring())
        if self.sharded:
            self.contexts.enter_context(self.sharded.void_pass())  # It needs no other rank.
        # Any batch will do. Step 0 stands for a trial pass.
        batch, _ = self.driver.data.get(0, 0, self.driver.data.trial_samples(0))
        return to_device(batch, self.script.device)

    def next_iteration(self, batch: Any) -> Iteration:
        """Describes the next iteration. A dropped pass poses as the last one of device 0."""
        counts = self.script.counts
        if isinstance(self.request, Update):
            last = self.micro_steps() - 1
            iteration = Iteration(Purpose.REACH_UPDATE, 0, last, self.micro_steps())
        elif isinstance(self.request, MicroBatch) and not self.request.is_trial:
            micro_step, device_index = divmod(self.script.index, self.devices)
            iteration = Iteration(Purpose.TRAIN, device_index, micro_step, self.micro_steps())
        else:
            purpose = Purpose.REACH_BODY if self.driver.is_body_pending else Purpose.TRIAL
            iteration = Iteration(purpose, 0, self.accumulation - 1, self.accumulation)
            counts = [self.driver.count(batch)] * self.accumulation * self.devices
        iteration.items = sum(filter(None, counts))
        return iteration

    def show_micro_step(self, micro_step: int) -> None:
        """Sets `accelerator.step` and `end_of_dataloader` as Accelerate has them before a batch."""
        assert self.iteration
        turn = self.loop.turn
        is_past = self.iteration.purpose is Purpose.REACH_BODY
        batches = turn.consumed - 1 if is_past else turn.next_batch
        _, steps_in_epoch = self.driver.data.position(batches)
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
        if iteration.ended - iteration.draws.keys():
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
        if isinstance(self.request, MicroBatch):
            self.driver.resume_trainer(answer)
            self.effects.after_loading()
        is_committed = isinstance(self.request, Update) and iteration.purpose is not Purpose.TRIAL
        if iteration.purpose is Purpose.REACH_BODY or (is_committed and iteration.can_end_step):
            self.begin_update(iteration, loss)
        else:
            self.begin_no_sync(iteration)

    def run_backward(self, iteration: Iteration, loss: Tensor, options: dict[str, Any]) -> object:
        """Returns the answer to a `MicroBatch`: `Metrics`, or `Interrupted` if the mesh failed."""
        request = self.request
        # The backward pass may repeat the forward pass, or have collectives of its own.
        with self.contexts:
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
        if not self.is_marked:
            # The trainer has replaced the state, so a later undo must return to the new one.
            iteration.is_counted = False
            self.rewind.unwatch_rates()
            self.mark_step_start()
            self.effects.begin()
        elif iteration.purpose is Purpose.TRAIN and not has_seen_sync:
            iteration.is_counted = len(self.counted) < iteration.micro_steps - 1
        self.contexts.enter_context(self.script.isolation.restoring())
        self.drop_effects(self.partial_gradient)

    def drop_effects(self, resolve: Resolve) -> None:
        """Until this phase ends, `resolve` gives the gradients, and the state is not written."""
        attach(self.script.parameters, resolve)
        self.contexts.callback(self.script.drop_gradients)
        if self.sharded:
            self.contexts.enter_context(self.sharded.access.reading_zeros(self.warn))
        self.writes = self.contexts.enter_context(self.rewind.dropping_writes())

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
        if isinstance(self.request, Update):
            committed = self.request.committed
            info = replace(self.loop.info, step=committed.step, loss=committed.loss)
            self.loop.info = replace(info, grad_norm=committed.grad_norm)
            for optimizer in self.unstepped:
                optimizer._is_overflow = bool(self.driver.scaler.inner) and not committed.applies
            self.tracker.begin_step()
            self.request.attach_placeholders()
        else:
            self.contexts.enter_context(self.script.isolation.restoring())
            self.drop_effects(zeros)
        # What the script logs and decides must not depend on the rank.
        loss.data = torch.full_like(loss.data, self.position.loss)
        reseed(self.loop.info.step, "loop")

    def clip(self, parameters: list[Tensor], max_norm: float, norm_type: float) -> Tensor:
        if self.phase is Phase.UPDATE and isinstance(self.request, Update):
            if len(self.unstepped) < len(self.accelerator._optimizers) and self.sharded:
                raise RuntimeError(SHARDED)
            return self.request.clip(parameters, max_norm, norm_type)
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
            return not isinstance(self.request, Update)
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
        if optimizer not in self.unstepped:
            return
        if self.is_applied_early():
            was_cleared = any(p.grad is None for p in self.with_gradient)
            if was_cleared or settings_of(self.script.state.optimizer) != self.applied_settings:
                raise RuntimeError(TOO_EARLY)
        self.unstepped.remove(optimizer)
        if self.phase is not Phase.UPDATE:
            return
        if isinstance(self.request, Update):
            self.request.step(optimizer.optimizer)
        # A repeated update ends here only if the original one did.
        ends_here = isinstance(self.request, Update) or self.position.ending is Ending.STEP
        if ends_here and not self.unstepped:
            self.end_update(Ending.STEP)

    def complete_update(self) -> None:
        """Makes the update early, because a call that needs the other ranks must be in a body."""
        if self.phase is not Phase.UPDATE:
            return
        if isinstance(self.request, Update):
            for optimizer in self.unstepped:
                self.request.step(optimizer.optimizer)
        self.end_update(Ending.CALL)
        self.applied_settings = settings_of(self.script.state.optimizer)
        if self.is_applied_early() and self.with_gradient:
            attach(self.with_gradient, refusing(TOO_EARLY))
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
        if isinstance(self.request, Update):
            if ending is Ending.LEAVING:
                self.request.leave_out([one.optimizer for one in self.unstepped])
            self.position.ending = ending
            self.position.before_step = self.effects.scalars_at_start()
            self.effects.earlier = self.counted
            self.driver.resume_trainer()
        else:
            self.end_repeated_update(ending)
        if ending is not Ending.CALL or not self.driver.is_body_pending:
            self.unstepped = []
        if not self.driver.is_body_pending:
            self.is_marked = False
            return self.begin_no_sync(self.iteration)
        self.phase = Phase.BODY
        self.driver.is_body_pending = False
        generators.restore()
        # The body may still read the gradients, if this rank has them.
        if self.sharded:
            attach(gradients, refusing(SHARDED))
        elif self.iteration.purpose is Purpose.REACH_BODY or self.loop.turn.is_loaded:
            attach(gradients, self.lost_gradient)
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
        # The script may go on to use the tensors and other objects that this pass has made.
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
            raise RuntimeError(
                "the script took another batch before it called accelerator.backward for the "
                "last. It cannot read ahead: take batches one at a time, and for the tokens of a "
                "whole step pass count_items= to elastic.Accelerator. To leave a batch out, "
                "multiply its loss by 0"
            )
        if self.phase is Phase.UPDATE:
            unused = parameters_of(self.unstepped)
            if isinstance(self.request, Update) and any(p.grad is not None for p in unused):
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
        zeros_read = self.sharded.access.placeholders if self.sharded else None
        self.contexts.close()
        assert self.writes
        undone = self.rewind.undo()
        for name in undone.lost:
            self.warn(
                f"{self.place}: the loop changes {name} in an iteration that ends no step, and "
                "elastic cannot undo that. The result depends on the number of nodes: change it "
                f"after optimizer.step(), under {GUARD}"
            )
        if not iteration.is_counted:
            return self.effects.undo()
        places = dict.fromkeys(undone.changed, self.place) | self.writes.places
        for name, place in places.items():
            self.warn(
                f"{place}: the loop changes {name} for each batch, but that takes effect only "
                f"once for each step of {self.accumulation} batches: put it under {GUARD}"
            )
        self.counted.append(self.effects.digests(iteration.loss))
        if zeros_read and zeros_read.reads:
            zeros_read.check_kept(node.value for node in self.effects.walk.nodes.values())

    def warn_of_sums(self, changes: list[Digests], must_all_change: bool = False) -> None:
        if names := self.effects.differing(changes, must_all_change):
            self.warn_on_main(
                f"{self.place}: {', '.join(names)} depends on the batches of one rank, which vary "
                f"with the number of nodes. Count under {GUARD}, after optimizer.step(). For a "
                "mean loss, add up accelerator.step_loss there, and divide by the number of steps"
            )
