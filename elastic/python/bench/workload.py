"""The benchmark's job: workload.py fit|ddp RANKS WIDTH STEPS. Rank 0 prints a line per step."""

import os
import resource
import sys
import time

import torch
from torch import nn

ranks, width, steps = map(int, sys.argv[2:])
BATCH = 32
torch.manual_seed(0)
data = torch.randn(1024, width)
model = nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.GELU()) for _ in range(8)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    return nn.functional.mse_loss(model(batch), batch)


def report(_: object) -> None:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    sys.stdout.write(f"@ {time.monotonic()} {peak}\n")


if sys.argv[1] == "fit":
    import elastic

    elastic.fit(
        model,
        optimizer,
        data,
        loss,
        steps=steps,
        global_batch_size=ranks * BATCH,
        local_batch_size=BATCH,
        max_norm=1.0,
        on_step=report,
    )
else:
    # The priority of our workers, which matters on a busy machine.
    os.nice(5)
    torch.distributed.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    for step in range(steps):
        torch.autograd.backward(loss(wrapped, data[torch.randint(len(data), (BATCH,))]))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if torch.distributed.get_rank() == 0:
            report(step)
