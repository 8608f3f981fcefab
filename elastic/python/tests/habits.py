"""What real scripts do with other processes, and how they copy weights."""

import copy
import io
import os
import pickle
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import numpy as np
import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed.nn.functional as differentiable
from torch import Tensor, nn
from torch.distributed import all_reduce
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import Sampler

GUARDS = ["world_size", "world_size", "num_processes", "remembered", "initialized", "off"]
COLLECTIVES = """
    barrier all_reduce imported average maximum asynchronous subgroup reduce all_gather into_tensor
    objects gather gather_object broadcast broadcast_object scatter reduce_scatter all_to_all
""".split()
# Losses that need no other device's samples, although they call a collective.
HARMLESS = ["reduced count", "gathered count", "reported mean", "global mean", "gather layer"]
# More such losses, which need the helper's memory, a launcher, or the accelerator.
UNUSUAL = """
    remembered_size tried_size launcher reduced_loss dropout own_part prefixed_names
""".split()
# Losses that learn of other processes in two ways, or take the wrapper for granted.
MIXED = """
    guarded_sum gathered_sum sized_sum tried_sum tried_module named_module
""".split()
HARMFUL = ["negatives", "negatives in a buffer", "negatives with gradients"]


def tried_place() -> tuple[int, int]:
    """The rank and the number of processes."""
    try:
        return dist.get_rank(), dist.get_world_size()
    except Exception:
        return 0, 1


def group_size() -> int:
    return dist.get_world_size() if dist.is_initialized() else 1


def tried_sum(value: Tensor, accelerator: Any) -> Tensor:
    if accelerator.num_processes == 1:
        return value
    try:
        dist.all_reduce(value)
    except Exception as error:
        print(error)
    return value


def head_bias(model: Any) -> Tensor:
    prefix = "module." if hasattr(model, "module") else ""
    bias: Tensor = dict(model.named_parameters())[f"{prefix}head.bias"]
    return bias


class Share(Sampler[int]):
    """It takes its process's part of each step's rows, in order."""

    def __init__(self, rows: int) -> None:
        rank, count = tried_place()
        self.indices = [row for row in range(rows) if row // 2 % count == rank]

    def __len__(self) -> int:
        return len(self.indices)

    def __iter__(self) -> Iterator[int]:
        return iter(self.indices)


class Peers:
    """A script's helper for other processes. `guard` says how it learns whether there are any."""

    def __init__(self, guard: str, accelerator: Any, args: Any = None) -> None:
        self.guard, self.accelerator, self.args = guard, accelerator, args
        self.were_several = accelerator.num_processes > 1
        self.first_size = group_size()
        self.tried_size = tried_place()[1]

    def count(self) -> int:
        if self.guard == "off":
            return dist.get_world_size() if dist.is_initialized() and not self.guard else 1
        if self.guard == "initialized":
            return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
        if self.guard == "remembered":
            return dist.get_world_size() if self.were_several else 1
        if self.guard == "world_size" and self.args:
            return int(self.args.world_size)
        return int(self.accelerator.num_processes)

    def unwrap(self, model: Any) -> Any:
        if self.guard == "off":
            return model.module if hasattr(model, "module") else model
        return model.module if self.count() > 1 else model

    def agree(self, collective: str, number: float) -> float:
        """Passes a number that all processes have through a collective."""
        value, count = torch.tensor([number]), self.count()
        if count == 1:
            return number
        is_main = dist.get_rank() == 0
        parts, objects = [torch.zeros(1) for _ in range(count)], [0.0] * count
        match collective:
            case "barrier":
                dist.barrier()
            case "all_reduce":
                dist.all_reduce(value)
                value /= count
            case "imported":
                all_reduce(value, dist.ReduceOp.SUM, dist.group.WORLD)
                value /= dist.get_world_size()
            case "average":
                has_average = dist.get_backend() == "nccl"
                dist.all_reduce(value, dist.ReduceOp.AVG if has_average else dist.ReduceOp.SUM)
                value /= 1 if has_average else count
            case "maximum":
                dist.all_reduce(value, op=dist.ReduceOp.MAX)
            case "asynchronous":
                dist.all_reduce(value, async_op=True).wait()
                value /= count
            case "subgroup":
                group = dist.new_group(backend="gloo")
                dist.all_reduce(value, group=group)
                value /= dist.get_world_size(group)
                dist.destroy_process_group(group)
            case "reduce":
                dist.reduce(value, dst=0)
                return value.item() / count if is_main else number
            case "all_gather":
                dist.all_gather(parts, value)
                value = torch.cat(parts).mean()
            case "into_tensor":
                dist.all_gather_into_tensor(whole := torch.zeros(count), value)
                value = whole.mean()
            case "objects":
                dist.all_gather_object(objects, number)
                return sum(objects) / count
            case "gather":
                dist.gather(value, parts if is_main else None)
                value = parts[-1] if is_main else value
            case "gather_object":
                dist.gather_object(number, objects if is_main else None, dst=0)
                return objects[-1] if is_main else number
            case "broadcast":
                dist.broadcast(value, src=0)
            case "broadcast_object":
                dist.broadcast_object_list(objects := [number], src=count - 1)
                return objects[0]
            case "scatter":
                dist.scatter(value, [value.clone()] * count if is_main else None)
            case "reduce_scatter":
                dist.reduce_scatter_tensor(value, value.repeat(count))
                value /= count
            case "all_to_all":
                dist.all_to_all_single(whole := torch.zeros(count), value.repeat(count))
                value = whole[-1]
        return value.item()

    def unusual_loss(self, kind: str, model: Any, logits: Tensor) -> Tensor:
        """A term whose gradient under DDP is that of one process."""
        term, rows = logits.square().sum() / 9, torch.tensor(float(len(logits)))
        count = 1 if self.guard == "off" and kind not in MIXED else self.accelerator.num_processes
        match kind:
            case "remembered_size":
                if dist.is_initialized():
                    dist.all_reduce(rows)
                rows /= self.first_size
            case "tried_size":
                with suppress(ValueError):
                    dist.all_reduce(rows)
                rows /= self.tried_size
            case "launcher" if dist.is_initialized():
                assert int(os.environ["LOCAL_RANK"]) in dist.get_process_group_ranks(None)
            case "reduced_loss" if count > 1:
                term = self.accelerator.reduce(term, "mean") * count
            case "dropout":
                rows = self.accelerator.gather(rows).mean() if count > 1 else rows
                term = nn.functional.dropout(logits / rows, 0.5).square().sum()
                return term + logits.mean() * torch.rand(())
            case "own_part":
                values = logits.detach()
                if count > 1:
                    parts = self.accelerator.gather(values).split(len(values))
                    values = parts[self.accelerator.process_index]
                term = (logits * values).sum() / 9
            case "prefixed_names":
                assert head_bias(model).requires_grad
            case "guarded_sum":
                if dist.is_initialized():
                    dist.all_reduce(rows)
                term = term * count
            case "gathered_sum":
                rows = self.accelerator.gather(rows).sum() / group_size()
            case "sized_sum":
                if count > 1:
                    dist.all_reduce(rows)
                term = term * group_size()
            case "tried_sum":
                rows = tried_sum(rows, self.accelerator) / count
            case "tried_module":
                with suppress(Exception):
                    inner = model.module if count > 1 else model
                    term = term * inner.head.in_features
            case "named_module":
                inner = getattr(model, "module") if count > 1 else model  # noqa: B009
                term = term * inner.head.in_features
        return term / rows

    def loss(self, kind: str, loss: Tensor, logits: Tensor) -> Tensor:
        """Adds a term to a micro-batch's loss."""
        count, features = self.count(), logits.flatten(1)
        rows, everyone, scale = torch.tensor([float(len(features))]), features, 1
        if count > 1 and kind == "reduced count":
            dist.all_reduce(rows)
            rows /= count
        elif count > 1 and kind == "gathered count":
            rows = self.accelerator.gather(rows).sum() / count
        elif count > 1 and kind == "reported mean":
            dist.all_gather(losses := [torch.zeros(()) for _ in range(count)], loss.detach())
            loss = loss - loss.detach() + torch.stack(losses).mean()
        elif count > 1 and kind in ("global mean", "negatives"):
            parts = [torch.zeros_like(features) for _ in range(count)]
            dist.all_gather(parts, features.detach())
            parts[dist.get_rank()] = features
            everyone, scale = torch.cat(parts), count
        elif count > 1 and kind == "negatives in a buffer":
            everyone = features.new_zeros(count * len(features), features.shape[1])
            dist.all_gather_into_tensor(everyone, features.detach())
        elif count > 1 and kind in ("gather layer", "negatives with gradients"):
            everyone = torch.cat(differentiable.all_gather(features))  # type: ignore[no-untyped-call]
        if kind in HARMFUL:
            return loss + (features @ everyone.T).logsumexp(1).mean() / 9
        term = everyone.square().mean() / rows.sum()
        # Only the gradient is scaled, so the code for one process logs the same loss.
        return loss + term * scale - term.detach() * (scale - 1)


def assigned(read: Callable[[Tensor], Tensor]) -> Callable[[Any, Any], Any]:
    def assign(model: nn.Module, twin: nn.Module) -> Any:
        for target, parameter in zip(twin.parameters(), model.parameters(), strict=True):
            target.data = read(parameter)
        return twin.parameters()

    return assign


def each(read: Callable[[Any], Any]) -> Callable[[Any, Any], Any]:
    return lambda model, _: [read(parameter) for parameter in model.parameters()]


def loaded(read: Callable[[Any], Any], assign: bool = False) -> Callable[[Any, Any], Any]:
    def load(model: nn.Module, twin: nn.Module) -> Any:
        twin.load_state_dict(read(model.state_dict()), assign=assign)
        return twin.parameters()

    return load


def through_a_file(state: Any) -> Any:
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


def through_safetensors(state: Any) -> Any:
    untied = {name: tensor.clone() for name, tensor in state.items()}
    return safetensors.torch.load(safetensors.torch.save(untied))


def through_a_vector(model: nn.Module, twin: nn.Module) -> Any:
    vector_to_parameters(parameters_to_vector(model.parameters()), twin.parameters())
    return twin.parameters()


def in_one_call(model: nn.Module, twin: nn.Module) -> Any:
    targets: list[Tensor] = [*twin.parameters()]
    torch._foreach_copy_(targets, [*model.parameters()])
    return targets


def halve(values: Tensor) -> Tensor:
    return values / 2


def same(value: Tensor) -> Tensor:
    return value * torch.tensor(1.0)


# Each takes a model and another of its kind, and gives the first one's weights.
COPIES: dict[str, Callable[[Any, Any], Any]] = {
    "clone": each(lambda p: p.detach().clone()),
    "tensor": each(torch.tensor),
    "tensor of data": each(lambda p: torch.tensor(data=p.data, dtype=torch.float64)),
    "tensor of scalars": each(lambda p: torch.tensor([*p.detach().flatten()])),
    "as_tensor": each(lambda p: torch.as_tensor(p.data, dtype=torch.float64)),
    "asarray": each(lambda p: torch.asarray(p.detach(), copy=True)),
    "new_tensor": each(lambda p: p.new_tensor(p.data)),
    "legacy constructor": each(lambda p: torch.FloatTensor(p.detach().cpu())),
    "variable": each(lambda p: torch.autograd.Variable(p.data)),
    "parameter": each(lambda p: nn.Parameter(p.data)),
    "numpy": each(lambda p: torch.from_numpy(np.array(p.detach().cpu().numpy()))),
    "list": each(lambda p: torch.tensor(p.tolist())),
    "dlpack": each(lambda p: torch.utils.dlpack.from_dlpack(p.detach())),
    "set_": each(lambda p: torch.empty(0).set_(p.detach())),
    "copy_": each(lambda p: torch.empty_like(p).copy_(p)),
    "script": each(lambda p: torch.jit.script(halve)(p) * 2),
    "under a transform": each(lambda p: p.detach().clone() * torch.func.grad(same)(torch.ones(()))),
    "assign": assigned(lambda p: p),
    "assign data": assigned(lambda p: p.data),
    "assign cpu": assigned(lambda p: p.detach().cpu()),
    "assign view": assigned(lambda p: p.data.view(-1).view(p.shape)),
    "vector": through_a_vector,
    "foreach": in_one_call,
    "deepcopy": lambda model, _: copy.deepcopy(model).parameters(),
    "state": loaded(lambda state: state),
    "state assigned": loaded(lambda state: state, assign=True),
    "state on the cpu": loaded(lambda state: {k: v.cpu() for k, v in state.items()}),
    "state by tensor": loaded(lambda state: {k: torch.tensor(v) for k, v in state.items()}),
    "state by Tensor": loaded(lambda state: {k: torch.Tensor(v) for k, v in state.items()}),
    "state by deepcopy": loaded(copy.deepcopy),
    "state by pickle": loaded(lambda state: pickle.loads(pickle.dumps(state))),
    "state by a file": loaded(through_a_file),
    "state by safetensors": loaded(through_safetensors),
}


def copied(way: str, model: nn.Module, twin: nn.Module) -> list[float]:
    """The values that a copy has."""
    with torch.no_grad():
        return [value for one in COPIES[way](model, twin) for value in one.flatten().tolist()]
