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

    Without `shard`, every rank holds the whole model and optimizer. Under `elastic run`, every
    worker runs the code before this call, and one runs the code after it.
    A callback ends training early with `elastic.stop()` or `sys.exit(0)`.

    Args:
        model: A module on the CPU or on `elastic.device()`. It is put in training mode.
        optimizer: An optimizer over parameters of the model, or several that share none.
        data: Anything with `len()` and `[i]`, or a stream: an iterable with `state_dict()` and
            `load_state_dict()`, such as a `datasets.IterableDataset`.
        loss: Maps the model and a batch to the mean loss, or to the mean and the number of
            items (such as tokens) that it averages.
        steps: Number of optimizer steps. With `epochs`, an upper limit.
        epochs: Passes over the data. The last step of each may have fewer samples.
        global_batch_size: Samples per step, on any number of nodes.
        local_batch_size: Samples per forward pass.
        scheduler: One or several, stepped once per step.
        max_norm: Clips the gradient to this norm.
        collate_fn: Makes a batch of a list of samples. Its tensors move to the model's device.
        num_workers: Processes that load ahead, for each rank. Results do not depend on it.
        shuffle: Whether each epoch has another order. For a stream, a number sets the size of
            the windows that are shuffled (default 1000).
        drop_last: With `epochs`, leaves out the short last step of each.
        seed: Varies the order of samples, dropout and other randomness in training.
        shard: Divides weights, gradients and optimizer state among the ranks. Leave the model on
            the CPU or the meta device. Its weights can be read inside their own unit's forward
            pass, and again from `on_end` on, on the CPU. It takes Adam, AdamW, SGD and Muon.
        dtype: With `shard`, computes in torch.bfloat16 or torch.float32, and not in the
            parameters' own dtype. The optimizer always works in float32.
        units: With `shard`, the modules whose weights are gathered for each call. By default, the
            members of the model's lists of layers. All other weights stay gathered in a step.
        init: With `shard`, initializes a model on the meta device in place. It is called several
            times, each with other tensors on a real device.
        weights: With `shard`, a folder of safetensors files with the initial weights.
        validation: Data that is evaluated every `validation_freq` steps and at the end.
        state: More objects to save and transfer, such as an EMA.
        after_update: Called with the step on every rank. It may change the model and `state`.
        after_validation: The same for each validation, for early stopping or a plateau scheduler.
        on_start: Called with the steps done, once in each process that becomes rank 0, before its
            other `on_` callbacks. Start loggers here.
        on_step: Called on rank 0, for logging. After a failure, steps may repeat or be missing.
        on_validation: The same for each validation.
        on_end: Called on rank 0 after the last step. After a failure, it may run again.
    """
    # The callbacks run inside the step, where a second node can repeat one that raises.
    for _ in train(*Job(**locals()).build()):
        pass
