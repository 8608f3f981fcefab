"""workload.py MODE RANKS WIDTH STEPS [MICRO_BATCHES]. Rank 0 prints each step.

fit, shard    elastic.fit, replicated or sharded
ddp, fsdp2    PyTorch's defaults
ddp:MIB       DDP with a static graph, and gradients that are views of buckets of this size
unsharded     FSDP2 that keeps the whole weights and gradients until the last micro-batch
one-unit      the same, with one FSDP2 unit for the model instead of one for each layer
"""

import os
import resource
import sys
import time
from typing import Any

import torch
from torch import nn

mode, _, bucket_mib = sys.argv[1].partition(":")
ranks, width, steps = map(int, sys.argv[2:5])
micro_batches = int(sys.argv[5]) if sys.argv[5:] else 1
BATCH = 32
torch.manual_seed(0)
data = torch.randn(1024, width)
keeps_weights = mode in ("unsharded", "one-unit")
is_sharded = keeps_weights or mode in ("shard", "fsdp2")
with torch.device("meta" if is_sharded else "cpu"):
    model = nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.GELU()) for _ in range(8)))


def init(model: nn.Module) -> None:
    for parameter in model.parameters():
        nn.init.uniform_(parameter, -(width**-0.5), width**-0.5)


def new_optimizer() -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    return nn.functional.mse_loss(model(batch), batch)


def report(_: object) -> None:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    sys.stdout.write(f"@ {time.monotonic()} {peak}\n")


if mode in ("fit", "shard"):
    import elastic

    elastic.fit(
        model,
        new_optimizer(),
        data,
        loss,
        steps=steps,
        global_batch_size=ranks * micro_batches * BATCH,
        local_batch_size=BATCH,
        max_norm=1.0,
        on_step=report,
        shard=is_sharded,
        init=init if is_sharded else None,
    )
else:
    # The priority of our workers, which matters on a busy machine.
    os.nice(5)
    torch.distributed.init_process_group("gloo")
    wrapped: nn.Module = model
    if is_sharded:
        from torch.distributed.fsdp import fully_shard

        mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (ranks,))
        for module in [model] if mode == "one-unit" else [*model, model]:
            fully_shard(module, mesh=mesh, reshard_after_forward=False if keeps_weights else None)
        with torch.no_grad():
            for parameter in model.to_empty(device="cpu").parameters():
                # A DTensor has no random generator on CPUs.
                shard: Any = parameter
                shard.to_local().uniform_(-(width**-0.5), width**-0.5)
    elif bucket_mib:
        wrapped = nn.parallel.DistributedDataParallel(
            model, bucket_cap_mb=int(bucket_mib), gradient_as_bucket_view=True, static_graph=True
        )
    else:
        wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = new_optimizer()
    for step in range(steps):
        for index in range(micro_batches):
            if keeps_weights:
                root: Any = model
                root.set_requires_gradient_sync(index == micro_batches - 1)
                root.set_reshard_after_backward(index == micro_batches - 1)
            batch = data[torch.randint(len(data), (BATCH,))]
            torch.autograd.backward(loss(wrapped, batch) / micro_batches)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if torch.distributed.get_rank() == 0:
            report(step)
