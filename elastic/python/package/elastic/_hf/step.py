"""Runs the trainer's `training_step` as one micro-batch.

"Items" are transformers' `num_items_in_batch`, usually the labeled tokens. `counts` has the items
of each micro-batch of the step, and is `None` in a trial pass.

If the loss asks whether there is a process group (`asking_names`), its micro-batch is undone and
restarted. `before_run` then chooses the answer with trial passes, once (`has_judged`).
"""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from .._base.copies import restore
from .._base.patching import patched
from .._base.source import LIBRARIES, names_of, own_methods, package
from .._base.wire import decode, encode
from .._data.batches import Generators
from .._inspection.processes import Processes
from .._model.trainable import Trainable
from .._model.units import is_compiled
from .._process import device
from .._sharding.passes import autograd_nodes
from .._state.nodes import MAX_COPIED_BYTES, MODULE_FIELDS
from .._state.walk import Bounds, Walk
from .._training.scaler import Scaler
from .._training.script import Accumulating, Backward, Restart, Scaling
from . import allowed
from .trl_logs import add_trl_metrics, trl_metrics

# Attributes of a trainer that are large, and that no loss changes.
CONSTANT = ("train_dataset", "eval_dataset", "ref_model", "_examples")


class OwnBackward(TorchFunctionMode):
    """Redirects a script's own `loss.backward()` to the backward pass of the sharded model."""

    def __init__(self, model: torch.nn.Module, backward: Backward) -> None:
        super().__init__()
        self.parameters, self.backward = set(map(id, model.parameters())), backward

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = dict(kwargs or {})
        if func is Tensor.backward and self.reaches_model(args[0]):
            return self.backward(args[0], grad_tensors=options.pop("gradient", None), **options)
        return func(*args, **options)

    def reaches_model(self, loss: Tensor) -> bool:
        leaves = (getattr(node, "variable", None) for node in autograd_nodes(loss))
        return not self.parameters.isdisjoint(map(id, leaves))


@dataclass
class TrainingStep(Accumulating):
    """Runs each micro-batch as DDP on `devices` devices would, and lets Rust divide the sum."""

    trainer: Any
    processes: Processes
    # Jobs of the first release average their micro-batches' means, weighted by items.
    is_legacy: bool
    is_sharded: bool
    # The learning rate and the number of micro-batches of the last committed step.
    learning_rate: float = 0.0
    micro_batches: int = 0

    def __post_init__(self) -> None:
        trainer = self.trainer
        self.scaler = Scaler(trainer.accelerator.scaler)
        has_own_step = any(allowed.overrides(trainer, "training_step"))
        uses = names_of(trainer) if has_own_step else ()
        self.has_own_backward = self.is_sharded and "backward" in uses
        # A compiled model passes assignments on to the one that it wraps.
        self.can_skip_train = not (has_own_step or is_compiled(trainer.model))
        # The number of devices that the script sees in a micro-batch.
        self.devices = 1 if self.is_legacy else self.processes.devices
        # The loss that the latest micro-batch passed to its first backward pass.
        self.first_loss: Tensor | None = None
        # Undoes the running micro-batch, for as long as it may be restarted.
        self.undo: Callable[[], None] | None = None
        # Set once the job is built.
        self.trainable: Trainable | None = None
        # The stock `floating_point_ops` walks the whole model for a count that never changes.
        count = getattr(trainer.model, "num_parameters", None)
        self.cached_counts = {"num_parameters": cache(count)} if count else {}
        if any(allowed.overrides(trainer, "floating_point_ops")) or is_compiled(trainer.model):
            self.cached_counts = {}

    def count(self, batch: Any) -> int | None:
        _, items = self.samples(batch, torch.device("cpu"))
        return None if items is None else int(items)

    def samples(self, batch: Any, target: torch.device) -> Any:
        """Returns `([batch], items)` as for one process: elastic sums the items of all devices."""
        with self.processes.showing(num_processes=1):
            return self.trainer.get_batch_samples(iter([batch]), 1, target)

    def weight(self, items: int | None) -> int:
        if items is None or getattr(self.trainer, "loss_is_scaled_for_ga", None) is False:
            return 1
        return items if self.is_legacy else max(items, 1)

    def scaling(self, counts: list[int | None]) -> Scaling:
        weights = max(1, sum(map(self.weight, counts)))
        return self.scaler.scaling(1 if self.is_legacy else weights / self.processes.devices)

    def run(
        self, batch: Any, counts: list[int | None] | None, backward: Backward
    ) -> tuple[float, int, object]:
        if self.devices == 1 or self.processes.has_judged:
            return self.run_once(batch, counts, backward)
        self.undo = self.snapshot(batch)
        try:
            return self.run_once(batch, counts, backward)
        except Restart:
            self.undo()
            raise
        finally:
            self.undo = None

    def namespaces(self) -> list[dict[str, Any]]:
        trainer = self.trainer
        owners = [self, self.processes, trainer, trainer.accelerator, trainer.args, trainer.state]
        return [*map(vars, owners), *self.processes.states]

    def snapshot(self, batch: Any = None) -> Callable[[], None]:
        """Returns a function that undoes a pass. `Isolation` restores the model itself."""
        trainer, model = self.trainer, self.trainer.model
        attributes = vars(trainer).copy()
        modules = list(model.modules())
        roots = [batch, *(value for name, value in attributes.items() if name not in CONSTANT)]
        roots += own_methods(trainer)
        for module in modules:
            if package(type(module)) not in LIBRARIES:
                roots += [one for name, one in vars(module).items() if name not in MODULE_FIELDS]
        job_state = [trainer.optimizer, trainer.state, *model.parameters(), *model.buffers()]
        excluded = {id(one): one for one in (trainer, *modules, *job_state)}
        bounds = Bounds(excluded, max_tensor_bytes=MAX_COPIED_BYTES, has_checksums=False)
        wanted = (one for one in roots if id(one) not in excluded)
        saved = Walk({("trainer", at): one for at, one in enumerate(wanted)}, bounds)
        generators = Generators.save()

        def undo() -> None:
            restore(vars(trainer), attributes)
            saved.restore()
            generators.restore()

        return undo

    def run_once(
        self, batch: Any, counts: list[int | None] | None, backward: Backward
    ) -> tuple[float, int, object]:
        trainer, devices = self.trainer, self.devices
        self.first_loss = None
        (batch,), items = self.samples(batch, device())
        own_items = None if items is None else int(items)
        is_trial = counts is None
        if counts is None or self.is_legacy:
            counts = [own_items] * devices
        total = sum(count or 0 for count in counts)
        if items is not None and total == 0:
            return 0.0, 0, (0.0, 0, {}, [])  # The loss, its weight, and what `commit` takes.
        if items is not None:
            items = torch.full_like(items, total) if isinstance(items, Tensor) else total
        # Turns a micro-batch's share of the loss into its mean times its weight.
        scale = sum(map(self.weight, counts)) / devices

        def note_loss(loss: Tensor) -> None:
            if self.first_loss is None:
                # The loss asked for a process group. Restart, so `before_run` chooses the answer.
                if self.processes.asking_names is not None:
                    raise Restart
                self.first_loss = loss.detach().clone()
                # Frees the previous micro-batch's tensors before the backward pass.
                self.undo = None

        def noted_backward(loss: Tensor, /, **options: Any) -> None:
            note_loss(loss)
            backward(loss, **options)

        def accelerator_backward(loss: Tensor, **options: Any) -> None:
            self.processes.check_loss(loss)
            # Divide as Accelerate's `backward` does. Only some transformers versions set steps > 1.
            if (steps := trainer.accelerator.gradient_accumulation_steps) > 1:
                loss = loss / steps
            loss = loss.float() * scale if self.is_legacy else loss
            noted_backward(loss if is_trial else self.scaler.scale(loss), **options)

        logs: list[bytes] = []
        stock_log = trainer.log

        def log(*args: Any, **kwargs: Any) -> None:
            try:
                logs.append(encode((args, kwargs)))
            except TypeError:  # An object for a tracker, such as an image.
                stock_log(*args, **kwargs)

        per_device = len(counts) / devices if len(counts) % devices else len(counts) // devices
        with ExitStack() as stack:
            stack.enter_context(patched(trainer, current_gradient_accumulation_steps=per_device))
            stack.enter_context(patched(trainer, log=log))
            stack.enter_context(patched(trainer.accelerator, backward=accelerator_backward))
            stack.enter_context(self.processes.showing(num_processes=devices))
            stack.enter_context(self.processes.micro_batch())
            if not allowed.COUNTS_MICRO_BATCHES and self.is_legacy:
                stack.enter_context(patched(trainer.args, gradient_accumulation_steps=1))
            if self.has_own_backward:
                stack.enter_context(OwnBackward(trainer.model, noted_backward))
            trl_logs = stack.enter_context(trl_metrics(trainer))
            stack.enter_context(self.skipping_train())
            loss = self.training_step(batch, items)
        if self.first_loss is None:
            note_loss(loss)
            if all(p.grad is None for p in trainer.model.parameters()):
                raise RuntimeError("training_step must call self.accelerator.backward(loss)")
        with patched(trainer.state, num_input_tokens_seen=0):
            trainer._track_num_input_tokens(batch)
            tokens = trainer.state.num_input_tokens_seen
        with patched(trainer.model, **self.cached_counts):
            metrics = float(trainer.floating_point_ops(batch)), tokens, trl_logs, logs
        return loss.item() * (scale / self.weight(own_items)), self.weight(own_items), metrics

    def skipping_train(self) -> ExitStack:
        """The stock step begins with `model.train()`, which is slow even if it changes nothing."""
        model, trainable, first_call = self.trainer.model, self.trainable, ExitStack()
        if self.can_skip_train and trainable and trainable.has_plain_train:

            def train(mode: bool = True) -> Any:
                first_call.close()
                return model if mode is True and trainable.is_training() else model.train(mode)

            first_call.enter_context(patched(model, train=train))
        return first_call

    def training_step(self, batch: Any, items: Any) -> Tensor:
        loss: Tensor = self.trainer.training_step(self.trainer.model, batch, items)
        return loss

    def before_run(self, rehearse: Callable[[], None]) -> None:
        if self.processes.asking_names is None:
            return
        undo = self.snapshot()

        def loss_on(devices: int) -> float | None:
            try:
                with patched(self, devices=devices):
                    rehearse()
            finally:
                undo()
            return None if self.first_loss is None else self.first_loss.sum().item()

        with self.processes.judging():
            self.processes.choose_group(loss_on)

    def commit(self, metrics: list[Any], applied: bool) -> bool:
        self.learning_rate, self.micro_batches = self.trainer._get_learning_rate(), len(metrics)
        for flops, tokens, trl_logs, logs in metrics:
            self.trainer.current_flos += flops
            self.trainer.state.num_input_tokens_seen += tokens
            add_trl_metrics(self.trainer, trl_logs)
            for args, kwargs in map(decode, logs):
                self.trainer.log(*args, **kwargs)
        return not self.scaler.update(applied)  # The scheduler steps unless float16 overflowed.
