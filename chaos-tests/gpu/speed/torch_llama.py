"""Traces a plain, eager PyTorch Llama 3 8B with FSDP2, in the events of the test doubles.

The tensors are fake and the process group is too. FSDP2 believes that it runs on CPUs, whose
streams are replaced by ones that write events.
"""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.nn.functional as F
from roofline import Json
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor._sharding_prop import ShardingPropagator
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode

DIM, HEAD_DIM, KV_DIM, HIDDEN, VOCABULARY, SEQ_LEN = 4096, 128, 1024, 14336, 128_256, 8192

events: list[Json] = []


def emit(kind: str, stream: "Stream", **fields: Any) -> None:
    events.append({"kind": kind, "stream": id(stream), "thread": 0, "launches": 0, **fields})


class Event:
    def record(self, stream: "Stream | None" = None) -> None:
        stream = stream or active[-1]
        self.position = [id(stream), len(events)]
        emit("record", stream, tick=len(events))


class Stream:
    def __init__(self, priority: int = 0) -> None:
        pass

    def record_event(self) -> Event:
        event = Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        emit("wait", self, **{"for": event.position})

    def wait_stream(self, other: "Stream") -> None:
        self.wait_event(other.record_event())


active = [Stream()]


@contextmanager
def use_stream(stream: Stream) -> Iterator[None]:
    active.append(stream)
    yield
    active.pop()


def describe(value: Any) -> Any:
    if isinstance(value, Tensor):
        return {"item": value.itemsize, "shape": list(value.shape), "strides": value.stride()}
    if isinstance(value, list | tuple):
        return [describe(item) for item in value]
    return value if isinstance(value, int) else None


def launch(name: str, arguments: Json, results: Any) -> None:
    arguments = {key: describe(value) for key, value in arguments.items()}
    fields = {"name": name, "arguments": arguments, "results": describe([results])}
    emit("operator", active[-1], deterministic=False, **fields)


class Tracer(TorchDispatchMode):  # type: ignore[no-untyped-call]
    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if DTensor in types:
            return NotImplemented
        results, schema = op(*args, **(kwargs or {})), op._schema
        names = [argument.name for argument in schema.arguments]
        given, name = dict(zip(names, args, strict=False)) | (kwargs or {}), schema.name
        if name in ("c10d::_allgather_base_", "c10d::_reduce_scatter_base_"):
            moved = abs(args[0].nbytes - args[1].nbytes)
            emit("nccl", active[-1], traffic=[[moved, moved]], peers=[-1])
        elif name == "_c10d_functional::all_reduce":
            emit("nccl", active[-1], traffic=[[2 * args[0].nbytes] * 2], peers=[-1])
        elif name == "fsdp::all_gather_copy_in":
            launch("aten::_foreach_copy_", {"src": args[0]}, results[0])
        elif name == "aten::_to_copy":
            launch("aten::copy_", {"self": results, "src": args[0]}, results)
        elif name.startswith(("aten::", "fsdp::")) and not (
            op.is_view or any(word in name for word in ("empty", "_unsafe_view", "resize_"))
        ):
            written = [given.get(of.name) for of in schema.arguments if of.is_write]
            if "adam" in name:
                written = [given["self"], given["exp_avgs"], given["exp_avg_sqs"]]
            given.pop("out", None)
            launch(name, given, written or results)
        return results


infer_shapes = ShardingPropagator._propagate_tensor_meta_non_cached


def infer_shapes_silently(propagator: ShardingPropagator, schema: Any) -> Any:
    """DTensor runs each operator on whole tensors too, which launches nothing."""
    length, shapes = len(events), infer_shapes(propagator, schema)
    del events[length:]
    return shapes


class FusedNorm(torch.autograd.Function):
    """CUDA's RMSNorm is one kernel each way. On CPUs it would be traced as its parts."""

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor) -> Tensor:
        context.save_for_backward(x, weight)
        launch("aten::_fused_rms_norm", {"input": x}, x)
        return torch.empty_like(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        x, weight = context.saved_tensors
        launch("aten::_fused_rms_norm_backward", {"grad_out": gradient, "input": x}, x)
        return torch.empty_like(x), torch.empty_like(weight)


class Norm(nn.RMSNorm):
    def forward(self, x: Tensor) -> Any:
        return FusedNorm.apply(x, self.weight)  # type: ignore[no-untyped-call]


def rotate(x: Tensor, turns: Tensor) -> Tensor:
    pairs = torch.view_as_complex(x.float().unflatten(-1, (-1, 2)))  # type: ignore[no-untyped-call]
    return torch.view_as_real(pairs * turns).flatten(3).type_as(x)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_norm, self.ffn_norm = Norm(DIM), Norm(DIM)
        self.wq, self.wk, self.wv, self.wo, self.w1, self.w3 = (
            nn.Linear(DIM, width, bias=False)
            for width in (DIM, KV_DIM, KV_DIM, DIM, HIDDEN, HIDDEN)
        )
        self.w2 = nn.Linear(HIDDEN, DIM, bias=False)

    def forward(self, x: Tensor, turns: Tensor) -> Any:
        h = self.attention_norm(x)
        q, k, v = (w(h).view(1, SEQ_LEN, -1, HEAD_DIM) for w in (self.wq, self.wk, self.wv))
        q, k, v = (y.transpose(1, 2) for y in (rotate(q, turns), rotate(k, turns), v))
        mixed = F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
        x = x + self.wo(mixed.transpose(1, 2).flatten(2))
        h = self.ffn_norm(x)
        return x + self.w2(F.silu(self.w1(h)) * self.w3(h))


class Llama(nn.Module):
    def __init__(self, layers: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, DIM)
        self.blocks = nn.ModuleList(Block() for _ in range(layers))
        self.head = nn.Sequential(Norm(DIM), nn.Linear(DIM, VOCABULARY, bias=False))

    def forward(self, ids: Tensor) -> Any:
        x = self.embedding(ids)
        turns = torch.empty(SEQ_LEN, 1, HEAD_DIM // 2, dtype=torch.complex64)
        for block in self.blocks:
            x = block(x, turns)
        return self.head(x)


def trace(layers: int, gpus: int) -> list[Json]:
    """Two steps of rank 0, with bfloat16 compute, float32 reduction and fused AdamW."""
    # PyTorch finds the double of the driver, and has no use for it.
    warnings.filterwarnings("ignore", "CUDA initialization")
    if not dist.is_initialized():
        dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=gpus)
    mesh = init_device_mesh("cpu", (gpus,))
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    streams: Json = {"Stream": Stream, "Event": Event, "stream": use_stream}
    with (
        patch.multiple(torch.cpu, current_stream=lambda *_: active[-1], **streams),
        patch.object(ShardingPropagator, infer_shapes.__name__, infer_shapes_silently),
        FakeTensorMode(allow_non_fake_inputs=True),
    ):
        model = Llama(layers)
        for unit in (model.embedding, *model.blocks, model.head, model):
            fully_shard(unit, mesh=mesh, mp_policy=policy, reshard_after_forward=unit != model.head)
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        ids = torch.zeros(1, SEQ_LEN, dtype=torch.long)
        with Tracer():  # type: ignore[no-untyped-call]
            events.clear()
            for _ in range(2):
                optimizer.zero_grad()
                loss = F.cross_entropy(model(ids).flatten(0, 1).float(), ids.flatten())
                torch.autograd.backward(loss)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
                optimizer.step()
    return list(events)
