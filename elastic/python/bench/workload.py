"""workload.py fit|ddp|shard|fsdp2|unsharded RANKS WIDTH STEPS [MICRO_BATCHES].

Rank 0 prints each step. `unsharded` is FSDP2 that keeps the whole weights and gradients until the
last micro-batch.
"""

import os
import resource
import sys
import time
from typing import Any

import torch
from torch import nn

mode, (ranks, width, steps) = sys.argv[1], map(int, sys.argv[2:5])
micro_batches = int(sys.argv[5]) if sys.argv[5:] else 1
BATCH = 32
torch.manual_seed(0)
data = torch.randn(1024, width)
is_sharded = mode in ("shard", "fsdp2", "unsharded")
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
        for module in (*model, model):
            fully_shard(
                module, mesh=mesh, reshard_after_forward=False if mode == "unsharded" else None
            )
        with torch.no_grad():
            for parameter in model.to_empty(device="cpu").parameters():
                # A DTensor has no random generator on CPUs.
                shard: Any = parameter
                shard.to_local().uniform_(-(width**-0.5), width**-0.5)
    else:
        wrapped = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = new_optimizer()
    for step in range(steps):
        for index in range(micro_batches):
            if mode == "unsharded":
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
