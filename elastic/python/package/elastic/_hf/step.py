"""The trainer's `training_step` as a micro-batch."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from .._patching import patched
from .._process import device
from .._script import Accumulating


@contextmanager
def trl_metrics(trainer: Any) -> Iterator[dict[str, Any]]:
    """Collects what TRL records for one batch, so that all ranks can add it in one order."""
    found: dict[str, Any] = {}
    if not hasattr(trainer, "_total_train_tokens"):
        yield found
        return
    own: dict[str, Any] = {mode: defaultdict(list) for mode in trainer._metrics}
    with patched(trainer, _metrics=own, _total_train_tokens=0):
        yield found
        found.update(values=own, tokens=trainer._total_train_tokens)


def add_trl_metrics(trainer: Any, found: dict[str, Any]) -> None:
    if found:
        trainer._total_train_tokens += found["tokens"]
        for mode, metrics in found["values"].items():
            for name, values in metrics.items():
                trainer._metrics[mode][name] += values
            if "num_tokens" in metrics:
                trainer._metrics[mode]["num_tokens"] = [trainer._total_train_tokens]


@dataclass
class TrainingStep(Accumulating):
    """Scales each micro-batch as DDP on `devices` devices would."""

    trainer: Any
    devices: int
    # Jobs of the first release average their micro-batches' means, weighted by items.
    is_legacy: bool
    # Of the last step.
    learning_rate: float = 0.0
    micro_batches: int = 0

    def count(self, batch: Any) -> int | None:
        _, items = self.trainer.get_batch_samples(iter([batch]), 1, torch.device("cpu"))
        return None if items is None else int(items)

    def weight(self, items: int | None) -> int:
        if items is None or getattr(self.trainer, "loss_is_scaled_for_ga", None) is False:
            return 1
        return items if self.is_legacy else max(items, 1)

    def run(
        self, batch: Any, counts: list[int | None] | None, backward: Callable[[Tensor], None]
    ) -> tuple[float, int, object]:
        trainer, devices = self.trainer, self.devices
        (batch,), items = trainer.get_batch_samples(iter([batch]), 1, device())
        own = None if items is None else int(items)
        if counts is None or self.is_legacy:
            counts, devices = [own], 1
        total = sum(count or 0 for count in counts)
        if items is not None and total == 0:
            return 0.0, 0, (0.0, 0, {})
        if items is not None:
            items = torch.full_like(items, total) if isinstance(items, Tensor) else total
        # The step divides its gradient and its loss by the sum of the weights.
        scale, passes = sum(map(self.weight, counts)) / devices, list[None]()
        stock = Tensor.backward

        def scaled(loss: Tensor) -> None:
            passes.append(None)
            with patched(Tensor, backward=stock):
                backward(loss.float() * scale)

        per_device = len(counts) / devices if len(counts) % devices else len(counts) // devices
        with (
            patched(trainer, current_gradient_accumulation_steps=per_device),
            patched(trainer.accelerator.state, num_processes=devices),
            patched(Tensor, backward=scaled),
            trl_metrics(trainer) as of_trl,
        ):
            loss = trainer.training_step(trainer.model, batch, items)
        if not passes:
            raise RuntimeError("training_step must call self.accelerator.backward(loss)")
        with patched(trainer.state, num_input_tokens_seen=0):
            trainer._track_num_input_tokens(batch)
            tokens = trainer.state.num_input_tokens_seen
        metrics = float(trainer.floating_point_ops(batch)), tokens, of_trl
        return loss.item() * (scale / self.weight(own)), self.weight(own), metrics

    def commit(self, metrics: list[Any]) -> None:
        self.learning_rate, self.micro_batches = self.trainer._get_learning_rate(), len(metrics)
        for flops, tokens, of_trl in metrics:
            self.trainer.current_flos += flops
            self.trainer.state.num_input_tokens_seen += tokens
            add_trl_metrics(self.trainer, of_trl)
