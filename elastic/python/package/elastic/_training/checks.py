"""What `fit` refuses or warns of before training begins."""

import os
import tempfile
from collections.abc import Sized
from typing import Any, cast

import torch
from torch import nn

from _elastic import launch

from .._data.batches import Samples
from .._data.streams import Streams
from .._model.optimizers import members
from .._model.restorable import Effect
from .._process import check_stream, device, warn
from .script import Script

WRAPPERS = {"DataParallel", "DistributedDataParallel", "FullyShardedDataParallel", "FSDPModule"}


def check_data(name: str, data: Any) -> Samples:
    iterable = isinstance(data, torch.utils.data.IterableDataset)
    if iterable or not isinstance(data, Sized) or not hasattr(data, "__getitem__"):
        raise TypeError(
            f"{name} needs len() and [i], which {type(data).__name__} lacks: "
            "pass a map-style dataset, not a DataLoader"
            + (", or a stream with state_dict() and load_state_dict()" if name == "data" else "")
        )
    if len(data) == 0:
        raise ValueError(f"{name} is empty")
    return cast(Samples, data)


def refuse_torchscript(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if isinstance(module, torch.jit.ScriptModule):
            raise TypeError(
                f"{f'the submodule {name!r} of ' if name else ''}the model is TorchScript, whose "
                "parameters and attributes elastic cannot track: leave out torch.jit.script and "
                "trace, or keep a frozen module outside the model that you train"
            )


def check_model(
    model: nn.Module, optimizer: torch.optim.Optimizer, scheduler: object, shard: bool
) -> None:
    if "TORCHELASTIC_RUN_ID" in os.environ:
        raise RuntimeError("start a script that calls elastic.fit with `elastic run`, not torchrun")
    classes = {base.__name__ for module in model.modules() for base in type(module).__mro__}
    if wrappers := classes & WRAPPERS:
        raise TypeError(f"pass the model without {min(wrappers)}, or use `elastic torchrun`")
    refuse_torchscript(model)
    for one in members(optimizer) + members(scheduler):
        if isinstance(one, torch.optim.LBFGS | torch.optim.SparseAdam):
            name = type(one).__name__
            raise TypeError(f"{name} is not supported: fit computes one dense gradient per step")
        if isinstance(one, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise TypeError(
                "ReduceLROnPlateau needs a metric: put it into state, not scheduler, and step it "
                "in after_validation"
            )
    for one in members(optimizer):
        if not one.state_dict().keys() >= {"state", "param_groups"}:
            raise TypeError(
                f"{type(one).__name__}.state_dict() lacks PyTorch's keys state and param_groups, "
                "so it cannot be saved: use another optimizer, or `elastic torchrun`"
            )
    trained = {p for group in optimizer.param_groups for p in group["params"]}
    if not trained <= set(model.parameters()):
        raise ValueError("the optimizer has parameters that the model lacks: use an nn.ModuleDict")
    if not any(p.requires_grad for p in trained):
        raise ValueError("no parameter of the optimizer requires a gradient")
    for name, parameter in model.named_parameters():
        if nn.parameter.is_lazy(parameter):
            raise ValueError(f"{name} is not initialized: run one forward pass before fit")
        if parameter.is_complex():
            raise TypeError(f"{name} is complex, but gradients are summed in float32")
    devices = {tensor.device for tensor in (*model.parameters(), *model.buffers())}
    if shard:
        devices = {device()}
    if devices not in ({torch.device("cpu")}, {device()}):
        found = ", ".join(sorted(map(str, devices)))
        raise ValueError(f"the model is on {found}: move all of it to elastic.device()")
    check_stream(devices.pop(), "call elastic.fit")


def check_replica(replica: Script) -> None:
    if isinstance(replica.data, Streams):
        replica.data.check()
    replica.state.export()
    for obstacle in replica.state.obstacles:
        if obstacle.effect is Effect.NO_LOAD:
            raise TypeError(str(obstacle))
    forward = [replica.probe(index) for index in range(3)]
    if any(replica.probe(index) != forward[index] for index in (1, 0)):
        message = (
            "the same micro-batch gave two different gradients, so results depend on failures and "
            "on the number of nodes. The model, loss or dataset has hidden state (a counter, a "
            "cache, its own random generator) or a nondeterministic kernel"
        )
        run = launch.current
        if run and not run.stored and run["elastic.reduction"] != "fast":
            raise ValueError(f"{message}. To train anyway, add --elastic.reduction=fast")
        warn(message)


def check_script(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Warns of code before `fit` that does not do what it would in a plain loop."""
    owned = {p for group in optimizer.param_groups for p in group["params"]}
    left = [name for name, p in model.named_parameters() if p.requires_grad and p not in owned]
    if left:
        warn(
            f"no optimizer of fit has {listing(left)}, so their gradients are dropped: pass a "
            "list of all optimizers, or set requires_grad=False"
        )
    run = launch.current
    paths = [
        str(path).removeprefix(run.home + os.sep)
        for path, event in (run.overwrites.items() if run else ())
        if run and event in ("open", "shutil.rmtree") and path.exists()
        if path.is_relative_to(run.home) or not path.is_relative_to(tempfile.gettempdir())
        if f".{os.getpid()}." not in path.name  # TensorBoard gives each process its own file.
    ]
    if paths:
        warn(
            f"the script overwrites {listing(paths)} before fit. Every worker runs that code, also "
            "one that starts in the middle of the job. If training writes there too, open logs in "
            "append mode, and write results after training"
        )


def listing(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
