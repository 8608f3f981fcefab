import json
import math
import sys
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import torch
from torch import nn
from torch.utils.data import default_collate

from _elastic import launch, native

from ._checks import check_data, check_is_last, check_model, check_replica
from ._process import require_determinism, setting
from ._replica import Loss, Replica, Samples, StepInfo
from ._state import Scheduler, State, Stateful
from ._tensors import digest

Model = TypeVar("Model", bound=nn.Module)


def fit(
    model: Model,
    optimizer: torch.optim.Optimizer,
    data: Samples,
    loss: Callable[[Model, Any], Loss],
    *,
    steps: int,
    global_batch_size: int,
    local_batch_size: int,
    scheduler: Scheduler | None = None,
    max_norm: float = math.inf,
    collate_fn: Callable[[list[Any]], Any] = default_collate,
    validation: Samples | None = None,
    validation_freq: int = 100,
    state: Mapping[str, Stateful] | None = None,
    after_update: Callable[[int], object] | None = None,
    on_step: Callable[[StepInfo], object] | None = None,
    on_end: Callable[[], object] | None = None,
) -> None:
    """Trains a model with data parallelism, on whichever nodes are alive.

    Every rank holds the whole model and optimizer, so they must fit on one device. Under
    `elastic run` this call does not return: put what follows into `on_end`.

    Args:
        model: A module on the CPU or on `elastic.device()`. It is put in training mode.
        optimizer: An optimizer over parameters of the model.
        data: Anything with `len()` and `[i]`. It is shuffled for each epoch.
        loss: Maps the model and a batch to the mean loss, or to the mean and the number of
            items (such as tokens) that it averages.
        steps: Number of optimizer steps.
        global_batch_size: Samples per step, on any number of nodes.
        local_batch_size: Samples per forward pass.
        scheduler: Stepped once per step.
        max_norm: Clips the gradient to this norm.
        collate_fn: Makes a batch of a list of samples. Its tensors move to the model's device.
        validation: Data that is evaluated every `validation_freq` steps and at the end.
        state: More objects to save and transfer, such as an EMA.
        after_update: Called with the step on every rank. It may change the model and `state`.
        on_step: Called on rank 0, for logging. After a failure, steps may repeat or be missing.
        on_end: Called on rank 0 after the last step. After a failure, it may run again.
    """
    check_model(model, optimizer, scheduler)
    check_data("data", data)
    if validation is not None:
        check_data("validation", validation)
    elif setting("validation.enable", False):
        raise ValueError("validation.enable is set, but fit got no validation data")
    counts = {
        "training.steps": steps,
        "training.global_batch_size": global_batch_size,
        "training.local_batch_size": local_batch_size,
        "validation.freq": validation_freq,
    }
    for key, count in counts.items():
        if not hasattr(count, "__index__") or count < 1:
            name = key.removeprefix("training.").replace(".", "_")
            raise ValueError(f"{name} must be a positive integer, not {count!r}")
    run = launch.current
    overrides = run.overrides if run else []
    if run and "training.local_batch_size" in overrides:
        local_batch_size = run["training.local_batch_size"]

    model.train()
    replica = Replica(
        model=model,
        state=State(model, optimizer, scheduler, state or {}),
        data=data,
        validation=validation,
        loss=loss,
        collate=collate_fn,
        batch_size=local_batch_size,
        after_update=after_update,
        step_callback=on_step,
        end_callback=on_end,
    )
    if setting("elastic.device", "auto") not in ("auto", replica.device.type):
        raise ValueError(f"the model is on {replica.device}: move it to elastic.device()")
    require_determinism(replica.device)
    if run and run.worker:
        run.worker.serve(replica)

    check_replica(replica)
    keys = {key: str(count) for key, count in counts.items()}
    keys["training.max_norm"] = str(max_norm)
    keys["validation.enable"] = json.dumps(validation is not None)
    if run is None:
        print("training in one process, without checkpoints; `elastic run` adds fault tolerance")
        native.train_alone(replica, [f"--{key}={value}" for key, value in keys.items()])
        return
    caller = sys._getframe(1)
    check_is_last(caller)
    keys = {key: value for key, value in keys.items() if key not in overrides}
    print(json.dumps([caller.f_lineno, keys | identity(replica)]), file=run.stdout, flush=True)
    sys.exit(0)


def identity(replica: Replica) -> dict[str, str]:
    """The keys by which a restart or a joining node is recognized as the same job."""
    model = getattr(replica.model, "_orig_mod", replica.model)
    tensors = [entry for entry in replica.state.export()[1] if entry.in_model]
    optimizer = type(replica.state.optimizer).__name__
    return {
        "model.name": "python",
        "model.flavor": f"{type(model).__name__}-{digest(tensors)[:8]}-{optimizer}",
        "job.script_fingerprint": replica.fingerprint(),
        "elastic.device": replica.device.type,
    }
