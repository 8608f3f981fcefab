"""What `fit` refuses or warns of before training begins."""

import ast
import io
import linecache
import os
import pickle
import sys
from collections.abc import Sized
from types import FrameType

import torch
from torch import nn

from ._process import device
from ._replica import Replica

WRAPPERS = {"DataParallel", "DistributedDataParallel", "FullyShardedDataParallel", "FSDPModule"}


def warn(text: str) -> None:
    print(f"elastic: warning: {text}", file=sys.stderr, flush=True)


def check_data(name: str, data: object) -> None:
    iterable = isinstance(data, torch.utils.data.IterableDataset)
    if iterable or not isinstance(data, Sized) or not hasattr(data, "__getitem__"):
        raise TypeError(
            f"{name} needs len() and [i], which {type(data).__name__} lacks: "
            "pass a map-style dataset, not a DataLoader or a stream"
        )
    if len(data) == 0:
        raise ValueError(f"{name} is empty")


def check_model(model: nn.Module, optimizer: torch.optim.Optimizer, scheduler: object) -> None:
    if "TORCHELASTIC_RUN_ID" in os.environ:
        raise RuntimeError("start a script that calls elastic.fit with `elastic run`, not torchrun")
    classes = {base.__name__ for module in model.modules() for base in type(module).__mro__}
    if wrappers := classes & WRAPPERS:
        raise TypeError(f"pass the model without {min(wrappers)}, or use `elastic torchrun`")
    if isinstance(optimizer, torch.optim.LBFGS | torch.optim.SparseAdam):
        name = type(optimizer).__name__
        raise TypeError(f"{name} is not supported: fit computes one dense gradient per step")
    if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
        raise TypeError("ReduceLROnPlateau is not supported: fit calls step() without a metric")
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
    if devices not in ({torch.device("cpu")}, {device()}):
        found = ", ".join(sorted(map(str, devices)))
        raise ValueError(f"the model is on {found}: move all of it to elastic.device()")
    if devices != {torch.device("cpu")} and torch.cuda.current_stream().cuda_stream != 0:
        raise RuntimeError("call elastic.fit on the default CUDA stream")


def check_replica(replica: Replica) -> None:
    try:
        torch.load(io.BytesIO(replica.state.export()[0]), weights_only=True)
    except (pickle.PickleError, AttributeError) as error:
        raise TypeError(
            "a state_dict() holds an object that cannot be restored safely: "
            "use tensors, numbers, strings, lists and dicts"
        ) from error
    forward = [replica.probe(index) for index in range(3)]
    if any(replica.probe(index) != forward[index] for index in (1, 0)):
        warn(
            "the same micro-batch gave two different gradients, so results will depend on "
            "failures and on the number of nodes. The model, loss or dataset has hidden state "
            "(a counter, a cache, its own random generator) or a nondeterministic kernel"
        )


def check_is_last(caller: FrameType) -> None:
    file, line = caller.f_code.co_filename, caller.f_lineno
    for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
        body = getattr(node, "body", None)
        for statement in body[:-1] if isinstance(body, list) else []:
            runs_in_place = not isinstance(statement, ast.FunctionDef | ast.ClassDef)
            if runs_in_place and statement.lineno <= line <= statement.end_lineno:
                warn(f"{file}:{line}: `elastic run` skips the code after fit: move it to on_end")
                return
