"""Takes each iteration of the script's loop through its phases.

A rank makes any number of iterations in a step. One of them ends the step: it sees the gradient,
makes the update, and goes on with the step's body. The others leave no trace in the state.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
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
from . import checks
from .effects import Digests, Effects
from .loaders import Loader
from .parts import Optimizer
from .phases import Iteration, Metrics, MicroBatch, Phase, Purpose
from .position import Ending
from .rewind import DroppingWrites, Rewind
from .update import CLEARING, SHARDED, Update, attach, refusing, zeros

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
        # The current or last one, and what surrounds the script's code in this phase.
        self.iteration: Iteration | None = None
        self.contexts = ExitStack()
        self.writes: DroppingWrites | None = None
        # Whether `rewind` has the state that this step started from.
        self.is_marked = False
        # What this step's counted iterations have changed, and the optimizers yet to step.
        self.counted: list[Digests] = []
        self.waiting: list[Optimizer] = []
        # For each epoch, how often the script has looked at a batch and begun again.
        self.looks = Counter[int]()
        self.loaders_at_look: list[list[int]] | None = None

    def attach(self) -> None:
        """The driver has built the job."""
        self.script = self.driver.script
        self.sharded = self.driver.sharded
        self.loop = self.driver.loop
        self.position = self.driver.position
        self.rewind = Rewind(self.script)
        self.tracker = self.script.tracker
        self.effects = Effects(self.tracker)

    @property
    def message(self) -> MicroBatch | Update | Turn | None:
        return self.driver.message

    def forget_step(self) -> None:
        self.is_marked = False
        self.counted = []

    def end_look(self) -> None:
        """The script starts the training loader, of which it may have taken a batch to look at."""
        if self.phase is Phase.FORWARD:
            self.warn_on_main(
                f"{self.place}: the script takes a training batch, and starts the loader again "
                "without a backward pass. Each rank has got another batch, and a restart may "
                "repeat or lose the effects of the code in between. To look at a batch, take it "
                "before the loop over the epochs, or under torch.no_grad()"
            )
            self.contexts.close()
            self.rewind.unwatch_rates()
            # The trainer has begun a micro-batch, and would undo a `model.train()` with it.
            self.script.isolation.keep_attributes()
            self.phase = Phase.BODY
            self.loaders_at_look = [loader.state_dict() for loader in self.position.loaders]

    def keep_code_since_look(self, loaders: list[list[int]]) -> None:
        epoch = self.driver.epoch or 0
        self.looks[epoch] += 1
        look = [epoch, self.looks[epoch]]
        if look <= self.position.last_look:
            # This rank has joined, and the state has the effects of that code already.
            self.rewind.undo()
            self.tracker.apply(self.tracker.saved)
            for loader, saved in zip(self.position.loaders, loaders, strict=True):
                loader.load_state_dict(saved)
        self.position.last_look = max(look, self.position.last_look)

    def begin_epoch(self, frame: FrameType) -> None:
        """`frame` takes the batches."""
        if self.loaders_at_look is not None:
            self.keep_code_since_look(self.loaders_at_look)
            self.loaders_at_look = None
        self.forget_step()
        self.place = place_of(frame)
        if index := checks.used_index(checks.loader_loop(frame)):
            self.warn_on_main(
                f"{self.place}: {index} counts the iterations of one rank, which depend on the "
                "number of nodes. Use accelerator.completed_steps"
            )

    def warn_on_main(self, text: str) -> None:
        if self.loop.rank == 0:
            self.warn(text)

    def rounds(self) -> int:
        """The iterations of the trainer's current step under Accelerate."""
        return max(1, -(-len(self.script.counts) // self.devices))

    def mark(self) -> None:
        if not self.is_marked:
            self.is_marked = True
            snapshot = self.rewind.mark()
            if isinstance(self.message, MicroBatch):
                # A stop or a join may take the state while the script waits in `backward`.
                self.script.state.pinned = snapshot

    def begin_iteration(self) -> Any:
        message, accelerator = self.message, self.accelerator
        self.mark()
        if isinstance(message, MicroBatch):
            batch = message.batch
            message.generators.restore()
        else:
            batch = self.begin_extra_pass()
        self.iteration = iteration = self.next_iteration(batch)
        self.effects.begin()
        if self.accumulation > 1:
            self.rewind.watch_rates()
        if iteration.purpose is Purpose.REACH_BODY:
            # It then takes the same branches as the iteration that it repeats.
            self.effects.write(self.position.before_step)
        self.phase = Phase.FORWARD
        self.show_round(iteration.round)
        accelerator.sync_gradients = iteration.round == 0
        self.contexts.enter_context(accelerator.processes.micro_batch())
        return batch

    def begin_extra_pass(self) -> Any:
        """The script can reach the update or the body only through a pass, which is dropped."""
        self.contexts.enter_context(self.script.isolation.restoring())
        if self.sharded:
            self.contexts.enter_context(self.sharded.void_pass())
        batch, _ = self.driver.data.get(0, 0, self.driver.data.trial_samples(0))
        return to_device(batch, self.script.device)

    def next_iteration(self, batch: Any) -> Iteration:
        message, counts = self.message, self.script.counts
        if isinstance(message, Update):
            iteration = Iteration(Purpose.REACH_UPDATE, 0, self.rounds() - 1, self.rounds())
        elif isinstance(message, MicroBatch) and not message.is_trial:
            round, slot = divmod(self.script.index, self.devices)
            iteration = Iteration(Purpose.TRAIN, slot, round, self.rounds())
        else:
            purpose = Purpose.REACH_BODY if self.driver.owes_body else Purpose.TRIAL
            iteration = Iteration(purpose, 0, self.accumulation - 1, self.accumulation)
            counts = [self.driver.count(batch)] * self.accumulation * self.devices
        iteration.items = sum(filter(None, counts))
        return iteration

    def show_round(self, round: int) -> None:
        """Sets what Accelerate tells of the place in the epoch."""
        assert self.iteration
        turn = self.loop.turn
        is_past = self.iteration.purpose is Purpose.REACH_BODY
        batches = turn.batches[0] - 1 if is_past else turn.batches[1]
        before = self.driver.data.position(batches)[1] * self.accumulation
        index = min(before + round, len(self.loader) - 1)
        self.loader.end_of_dataloader = index == len(self.loader) - 1
        self.accelerator.step = index

    def accumulate(self) -> None:
        if self.iteration and self.phase is Phase.FORWARD:
            self.accelerator.sync_gradients = self.iteration.is_last_round
            self.show_accumulated(self.iteration.round)

    def show_accumulated(self, round: int) -> None:
        self.show_round(round)
        self.accelerator.step = 0 if self.loader.end_of_dataloader else self.accelerator.step + 1

    def on_flag_read(self) -> None:
        if self.iteration and self.phase is Phase.FORWARD:
            self.iteration.has_read_flag = True

    def backward(self, loss: Tensor, **options: Any) -> None:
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
        self.driver.has_passed = True
        answer = self.differentiate(iteration, loss, options)
        self.phase = Phase.SURPLUS
        if not isinstance(answer, Metrics):
            self.effects.look()
        if isinstance(self.message, MicroBatch):
            self.driver.advance(answer)
            self.effects.after_loading()
        is_committed = isinstance(self.message, Update) and iteration.purpose is not Purpose.TRIAL
        if iteration.purpose is Purpose.REACH_BODY or (is_committed and iteration.can_end_step):
            self.begin_update(iteration, loss)
        else:
            self.begin_surplus(iteration)

    def differentiate(self, iteration: Iteration, loss: Tensor, options: dict[str, Any]) -> object:
        """Returns the trainer's answer. It must learn if the mesh has failed under this pass."""
        message = self.message
        # The backward pass may repeat the forward pass, or have collectives of its own.
        with self.contexts:
            if not isinstance(message, MicroBatch):
                return None
            if not (self.sharded and self.sharded.passes.is_void):
                self.accelerator.processes.check_loss(loss)
            scaled = loss / self.accumulation
            try:
                message.backward(
                    scaled if message.is_trial else self.driver.scaler.scale(scaled), **options
                )
            except Interrupted:
                return Interrupted()
        iteration.loss = loss.item()
        changes = self.effects.digests(iteration.loss)
        return Metrics(iteration.loss, self.driver.data.skipped, dict(iteration.draws), changes)

    def begin_surplus(self, iteration: Iteration) -> None:
        self.phase = Phase.SURPLUS
        self.accelerator.sync_gradients = False
        if not self.is_marked:
            # The state has been replaced.
            iteration.is_counted = False
            self.rewind.unwatch_rates()
            self.mark()
            self.effects.begin()
        elif iteration.purpose is Purpose.TRAIN and not iteration.has_run_step_code:
            iteration.is_counted = len(self.counted) < iteration.rounds - 1
        self.contexts.enter_context(self.script.isolation.restoring())
        self.drop_effects(self.partial_gradient)

    def drop_effects(self, resolve: Callable[[Tensor, str], Tensor]) -> None:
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
        self.show_accumulated(iteration.rounds - 1)
        self.waiting = list(self.accelerator._optimizers)
        if isinstance(self.message, Update):
            step, mean, grad_norm, _, applies, _ = self.message.committed
            info = self.loop.info
            self.loop.info = dataclasses.replace(info, step=step, loss=mean, grad_norm=grad_norm)
            for optimizer in self.waiting:
                optimizer._is_overflow = bool(self.driver.scaler.inner) and not applies
            self.tracker.begin_step()
            self.message.offer()
        else:
            self.contexts.enter_context(self.script.isolation.restoring())
            self.drop_effects(zeros)
        # What the script logs and decides must not depend on the rank.
        loss.data = torch.full_like(loss.data, self.position.loss)
        reseed(self.loop.info.step, "loop")

    def clip(self, parameters: list[Tensor], max_norm: float, norm_type: float) -> Tensor:
        if self.phase is Phase.UPDATE and isinstance(self.message, Update):
            if len(self.waiting) < len(self.accelerator._optimizers) and self.sharded:
                raise RuntimeError(SHARDED)
            return self.message.clip(parameters, max_norm, norm_type)
        if self.phase is Phase.SURPLUS and not self.is_dropped():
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
            return not isinstance(self.message, Update)
        return self.phase is Phase.SURPLUS and not (self.iteration and self.iteration.is_counted)

    def is_applied_early(self) -> bool:
        """Whether the update has been made before the script has called `optimizer.step()`."""
        return self.phase is Phase.BODY and bool(self.waiting)

    def before_zero_grad(self) -> bool:
        """Returns whether the gradient is about to be applied."""
        iteration = self.iteration
        if iteration and self.phase is Phase.FORWARD and self.accelerator._is_accumulating:
            if iteration.is_last_round and iteration.round:
                self.warn(
                    f"{self.place}: under Accelerate, zero_grad() before backward drops all but "
                    "the last batch of a step. elastic keeps them: call it after optimizer.step()"
                )
        return self.phase is Phase.UPDATE

    def step(self, optimizer: Optimizer) -> None:
        if optimizer not in self.waiting:
            return
        if self.is_applied_early():
            has_lost = any(p.grad is None for p in self.with_gradient)
            if has_lost or checks.settings_of(self.script.state.optimizer) != self.applied_settings:
                raise RuntimeError(TOO_EARLY)
        self.waiting.remove(optimizer)
        if self.phase is not Phase.UPDATE:
            return
        if isinstance(self.message, Update):
            self.message.step(optimizer.optimizer)
        if not self.waiting and (
            isinstance(self.message, Update) or self.position.ending is Ending.STEP
        ):
            self.end_update(Ending.STEP)

    def complete_update(self) -> None:
        """Precedes a call that needs the other ranks, which they cannot serve during an update."""
        if self.phase is not Phase.UPDATE:
            return
        if isinstance(self.message, Update):
            for optimizer in self.waiting:
                self.message.step(optimizer.optimizer)
        self.end_update(Ending.CALL)
        self.applied_settings = checks.settings_of(self.script.state.optimizer)
        if self.is_applied_early() and self.with_gradient:
            attach(self.with_gradient, refusing(TOO_EARLY))
            self.warn(
                f"{self.place}: the loop calls save_state, once or check_trigger before "
                "optimizer.step(), so elastic makes the update there"
            )
        else:
            self.waiting = []

    def end_update(self, ending: Ending) -> None:
        """The script is then in the step's body, unless the trainer has replaced the state."""
        assert self.iteration
        generators = Generators.save()
        gradients = {p: p.grad for p in self.script.parameters if p.grad is not None}
        self.with_gradient = list(gradients)
        if isinstance(self.message, Update):
            if ending is Ending.LEAVING:
                self.message.leave_out([one.optimizer for one in self.waiting])
            self.position.ending = ending
            self.position.before_step = self.effects.scalars_at_start()
            self.effects.earlier = self.counted
            self.driver.advance()
        else:
            self.end_repeated_update(ending)
        if ending is not Ending.CALL or not self.driver.owes_body:
            self.waiting = []
        if not self.driver.owes_body:
            self.is_marked = False
            return self.begin_surplus(self.iteration)
        self.phase = Phase.BODY
        self.driver.owes_body = False
        generators.restore()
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
            unused = checks.parameters_of(self.waiting)
            if isinstance(self.message, Update) and any(p.grad is not None for p in unused):
                raise RuntimeError(
                    "the script did not call optimizer.step() after a step's last backward. To "
                    "accumulate, pass gradient_accumulation_steps= and use accelerator.accumulate. "
                    "To skip the step, call optimizer.zero_grad()"
                )
            self.end_update(Ending.LEAVING)
        if self.phase is Phase.SURPLUS:
            self.end_surplus(self.iteration)
        elif any(earlier := self.effects.earlier):
            last = self.effects.digests(self.position.loss, self.effects.after_backward)
            self.warn_of_sums([*earlier, last])
        self.effects.earlier = []
        self.phase = Phase.BODY
        self.waiting = []

    def end_surplus(self, iteration: Iteration) -> None:
        zeros_read = self.sharded.access.placeholders if self.sharded else None
        self.contexts.close()
        assert self.writes
        changed, lost = self.rewind.undo()
        for name in lost:
            self.warn(
                f"{self.place}: the loop changes {name} in an iteration that ends no step, and "
                "elastic cannot undo that. The result depends on the number of nodes: change it "
                f"after optimizer.step(), under {GUARD}"
            )
        if not iteration.is_counted:
            return self.effects.undo()
        places = dict.fromkeys(changed, self.place) | self.writes.places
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
