"""Checks the arguments of `fit` and `steps`, and builds the `Script` and the job's config keys."""

import json
import math
import operator
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, fields
from typing import Any

import torch
from torch import nn
from torch.utils.data import IterableDataset, default_collate

from _elastic import launch

from ._callbacks import Callbacks
from ._data.batches import Batches, Collate, Samples
from ._data.streams import Stream, Streams
from ._inspection.only_call import ONE_CALL
from ._model import frozen
from ._model.description import describe, samples
from ._model.device_map import remove_device_map
from ._model.optimizers import join_optimizers, join_schedulers
from ._model.state import Scheduler, State, Stateful
from ._process import note, set_script_seed, setting
from ._sharding.sharded import shard_model
from ._training.checks import check_data, check_model, check_script
from ._training.replica import Replica
from ._training.script import Accumulating, Loss, Script

Callback = Callable[..., object] | None


@dataclass
class Job:
    """See `fit` for the fields."""

    model: nn.Module
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer]
    data: Samples | Stream | Batches
    loss: Callable[[Any, Any], Loss] | Accumulating
    _: KW_ONLY
    steps: int | None = None
    epochs: float | None = None
    global_batch_size: int
    local_batch_size: int
    scheduler: Scheduler | Sequence[Scheduler] | None = None
    max_norm: float = math.inf
    collate_fn: Collate = default_collate
    num_workers: int = 0
    shuffle: int = True
    drop_last: bool = False
    seed: int | None = None
    shard: bool = False
    dtype: torch.dtype | None = None
    units: Iterable[nn.Module] | None = None
    init: Callback = None
    weights: str | os.PathLike[str] | None = None
    save_frozen_weights: bool | None = None
    validation: Samples | None = None
    validation_freq: int = 100
    state: Mapping[str, Stateful] | None = None
    after_update: Callback = None
    after_validation: Callback = None
    on_start: Callback = None
    on_step: Callback = None
    on_validation: Callback = None
    on_end: Callback = None

    def build(self, other_norms: Sequence[nn.Module] = ()) -> tuple[Script, dict[str, str]]:
        run, model, seed = launch.current, self.model, self.seed
        if run and run.replica is not None:
            raise RuntimeError(ONE_CALL)
        optimizer, scheduler = join_optimizers(self.optimizer), join_schedulers(self.scheduler)
        if self.shard:
            remove_device_map(model)
        check_model(model, optimizer, scheduler, self.shard)
        for name in ("dtype", "units", "init", "weights"):
            if not self.shard and getattr(self, name) is not None:
                raise ValueError(f"{name} needs shard=True")
        if self.validation is not None:
            check_data("validation", self.validation)
        elif setting("validation.enable", False) and not isinstance(self.loss, Accumulating):
            raise ValueError("validation.enable is set, but fit got no validation data")
        elif self.after_validation or self.on_validation:
            raise ValueError("fit got a callback for validation, but no validation data")
        local_batch_size = overridden("local_batch_size", self.local_batch_size)
        global_batch_size = overridden("global_batch_size", self.global_batch_size)
        batches, steps = self.batches(local_batch_size, global_batch_size)
        if steps is None:
            raise TypeError("fit needs steps or epochs")
        keys = {
            "training.steps": str(steps),
            "training.global_batch_size": str(global_batch_size),
            "training.local_batch_size": str(local_batch_size),
            "training.max_norm": str(self.max_norm),
            "validation.freq": str(integer("validation_freq", self.validation_freq)),
            "validation.enable": json.dumps(self.validation is not None),
        }
        if self.save_frozen_weights is not None:
            keys[frozen.KEY] = json.dumps(bool(self.save_frozen_weights))
        callbacks = Callbacks(*(getattr(self, field.name) for field in fields(Callbacks)))
        if not (run and run.worker):
            check_script(model, optimizer)
        set_script_seed(None if seed is None else integer("seed", seed, least=0))

        model.train()
        streams = batches if isinstance(batches, Streams) else None
        state = State(model, optimizer, scheduler, self.state or {}, streams, other_norms)
        parts = model, state, batches, self.validation, self.loss, callbacks
        described = self.describe(state) if run and run.worker else {}
        script: Script
        if self.shard:
            script = shard_model(parts, self.dtype, self.units, self.init, self.weights)
        else:
            script = Replica(*parts)
        script.described = described
        return script, keys

    def describe(self, state: State) -> dict[str, Any]:
        try:
            trained = [p for p in state.parameters if p.requires_grad]
            folder = os.fspath(self.weights) if self.weights and os.path.isdir(self.weights) else ""
            described = describe(self.model, trained, folder)
            if described and self.weights is None:
                described["samples"] = samples(self.model, trained)
            return described
        except Exception as error:  # Training does not depend on it, whatever PEFT raises.
            note(f"`elastic ckpt` cannot export this model: {error!r}")
            return {}

    def batches(self, size: int, global_size: int) -> tuple[Batches | Streams, int | None]:
        """The micro-batches, and the number of steps."""
        data, epochs, shuffle = self.data, self.epochs, self.shuffle
        steps = None if self.steps is None else integer("steps", self.steps)
        workers = integer("num_workers", self.num_workers, least=0)
        shuffle = shuffle if isinstance(shuffle, bool) else integer("shuffle", shuffle, least=0)
        if epochs is not None and not (isinstance(epochs, int | float) and 0 < epochs < math.inf):
            raise ValueError(f"epochs must be a positive number, not {epochs!r}")
        if isinstance(data, Batches):
            return data, steps
        is_indexed = hasattr(data, "__len__") and not isinstance(data, IterableDataset)
        if isinstance(data, Stream) and not (is_indexed and hasattr(data, "__getitem__")):
            check_stream(steps, epochs, self.drop_last)
            sizes = size, max(1, global_size // size), workers
            return Streams(data, self.collate_fn, *sizes, shuffle, int(epochs or 0) or None), steps
        samples = check_data("data", data)
        epoch_steps = steps_of_epoch(len(samples), global_size, epochs, self.drop_last)
        if shuffle > 1:
            raise ValueError(f"shuffle={shuffle} is a window for streams: pass True or False")
        if epochs and epoch_steps:
            steps = min(steps or sys.maxsize, math.ceil(epochs * epoch_steps))
        return Batches(samples, self.collate_fn, size, workers, bool(shuffle), epoch_steps), steps


def integer(name: str, value: Any, least: int = 1) -> int:
    if not hasattr(value, "__index__") or value < least:
        kind = "a positive" if least else "a non-negative"
        raise ValueError(f"{name} must be {kind} integer, not {value!r}")
    return operator.index(value)


def overridden(name: str, value: int) -> int:
    """A batch size, which the command line may replace."""
    run, value = launch.current, integer(name, value)
    return int(run[f"training.{name}"]) if run and f"training.{name}" in run.overrides else value


def steps_of_epoch(samples: int, batch: int, epochs: float | None, drop_last: bool) -> int | None:
    if epochs is None:
        if drop_last:
            raise ValueError("drop_last needs epochs: without them, every step is full")
        return None
    if drop_last and samples < batch:
        raise ValueError(f"drop_last leaves nothing of {samples} samples in batches of {batch}")
    return samples // batch if drop_last else -(-samples // batch)


def check_stream(steps: int | None, epochs: float | None, drop_last: bool) -> None:
    if steps is None:
        raise TypeError("a stream has no length, so fit needs steps, at least as an upper limit")
    if drop_last or (epochs and epochs % 1):
        raise ValueError("a stream has no length, so drop_last and parts of epochs do not apply")
    if setting("training.skip_batches", None) or setting("training.max_rollbacks", 0):
        raise ValueError("training.skip_batches and max_rollbacks do not work with a stream")
