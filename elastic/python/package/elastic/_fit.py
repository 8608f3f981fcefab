import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

import torch
from torch import nn
from torch.utils.data import default_collate

from ._callbacks import StepInfo, ValidationInfo
from ._data.batches import Samples
from ._data.streams import Stream
from ._job import Job
from ._model.state import Scheduler, Stateful
from ._run import train
from ._training.script import Loss

Model = TypeVar("Model", bound=nn.Module)


def fit(
    model: Model,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    data: Samples | Stream,
    loss: Callable[[Model, Any], Loss],
    *,
    steps: int | None = None,
    epochs: float | None = None,
    global_batch_size: int,
    local_batch_size: int,
    scheduler: Scheduler | Sequence[Scheduler] | None = None,
    max_norm: float = math.inf,
    collate_fn: Callable[[list[Any]], Any] = default_collate,
    num_workers: int = 0,
    shuffle: int = True,
    drop_last: bool = False,
    seed: int | None = None,
    shard: bool = False,
    dtype: torch.dtype | None = None,
    units: Iterable[nn.Module] | None = None,
    init: Callable[[Model], object] | None = None,
    weights: str | os.PathLike[str] | None = None,
    save_frozen_weights: bool | None = None,
    validation: Samples | None = None,
    validation_freq: int = 100,
    state: Mapping[str, Stateful] | None = None,
    after_update: Callable[[int], object] | None = None,
    after_validation: Callable[[ValidationInfo], object] | None = None,
    on_start: Callable[[int], object] | None = None,
    on_step: Callable[[StepInfo], object] | None = None,
    on_validation: Callable[[ValidationInfo], object] | None = None,
    on_end: Callable[[], object] | None = None,
) -> None:
    """Trains a model with data parallelism, on whichever nodes are alive.

    Under `elastic run`, every worker runs the code before this call, and one worker runs the code
    after it. Under plain `python`, it trains in one process, without checkpoints.

    Args:
        model: A module on the CPU or on `elastic.device()`, without a DDP or FSDP wrapper. It is
            put in training mode.
        optimizer: An optimizer over parameters of the model, or a list of optimizers that share
            no parameter.
        data: A dataset with `len()` and `[i]`, or a stream: an iterable with `state_dict()` and
            `load_state_dict()`, such as a `datasets.IterableDataset`. Do not pass a `DataLoader`.
        loss: A function of the model and a micro-batch. It returns the mean loss, or a tuple of
            that mean and the number of items, such as tokens, that it averages. Micro-batches
            are weighted by that number, or else by their samples. `fit` calls `backward()`.
        steps: The number of optimizer steps. A stream needs it. With `epochs`, it is an upper
            limit. Without `epochs`, every step is full, and may span two epochs.
        epochs: The number of passes over the data. Each pass starts a new step, so its last step
            may have fewer samples. Pass `steps`, `epochs` or both.
        global_batch_size: The samples in an optimizer step, on any number of nodes.
        local_batch_size: The samples in a micro-batch, which is one forward pass on one device.
        scheduler: A learning rate scheduler, or a list of them, stepped after each optimizer step.
            Put a `ReduceLROnPlateau` into `state` instead, and step it in `after_validation`.
        max_norm: The L2 norm to which the gradient is clipped. By default it is not clipped.
        collate_fn: A function that makes a micro-batch from a list of samples, as in a
            `DataLoader`. The micro-batch's tensors are moved to the model's device.
        num_workers: The processes that load data ahead for each rank. Results do not depend on it.
        shuffle: Whether to shuffle the samples anew in each epoch. A stream is shuffled only
            within windows of 1,000 samples. Pass a number to set another size.
        drop_last: With `epochs`, whether to leave out an epoch's last step if it is not full.
        seed: The seed for the order of samples, dropout and other randomness during training.
        shard: Whether to divide the weights, gradients and optimizer state among the ranks, as
            FSDP does. Leave the model on the CPU or the meta device, and use Adam, AdamW, Muon or
            SGD. Callbacks before `on_end` cannot read sharded weights.
        dtype: With `shard`, the dtype to compute in: `torch.bfloat16` or `torch.float32`. The
            default is the parameters' own dtype. The optimizer always works in float32.
        units: With `shard`, the modules whose weights are gathered when they are called. The
            default is the model's layers. All other weights stay gathered during a step.
        init: With `shard`, a function that initializes a meta-device model in place. It is called
            several times, each time with another part of the model on a real device.
        weights: With `shard`, a folder of safetensors files that has the initial weights under
            the names of the model's state dict.
        save_frozen_weights: With `False`, checkpoints hold only checksums of the frozen weights,
            which the script must then load unchanged at every start. The default saves them.
        validation: A dataset with `len()` and `[i]`, on which `loss` is evaluated in eval mode.
        validation_freq: The steps between validations. The last step is validated too.
        state: More objects to checkpoint and to send to joining ranks, such as `{"ema": ema}`.
            Each needs `state_dict()` and `load_state_dict()`.
        after_update: Called on every rank after each optimizer step, with the step's number. It
            may change the model and `state`, and call `elastic.stop()`.
        after_validation: Like `after_update`, but called with a `ValidationInfo` after each
            validation.
        on_start: Called with the number of finished steps, once in each process that becomes
            rank 0, before its other `on_` callbacks. Start loggers here.
        on_step: Called on rank 0 with a `StepInfo` after each step, for logging. After a failure,
            a call may repeat or be missing.
        on_validation: Like `on_step`, but called with a `ValidationInfo` after each validation.
        on_end: Called on rank 0, without arguments, after the last step. After a failure, it may
            run again.

    Example:
        ```python
        def collate(samples):
            return torch.nn.utils.rnn.pad_sequence(samples, batch_first=True)

        elastic.fit(
            model, optimizer, data, loss, steps=100, global_batch_size=8, local_batch_size=4,
            scheduler=torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=100),
            collate_fn=collate, validation=held_out, validation_freq=50,
            on_validation=lambda info: print(info.step, info.loss),
        )
        ```
    """
    # The callbacks run inside the step, where a second node can repeat one that raises.
    for _ in train(*Job(**locals()).build()):
        pass
