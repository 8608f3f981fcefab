"""A sharded job that runs out of memory in its first layout, until it has saved."""

import gc
from pathlib import Path

import torch
from torch import nn

import elastic


def loss(model, batch):
    assert gc.get_threshold()[0] < during_setup, "a step's garbage must not wait"
    if steps and not any(Path("outputs/checkpoint").glob("step-*")):
        raise torch.OutOfMemoryError("Tried to allocate 2 GiB.")
    return model(batch).square().mean()


during_setup, steps = gc.get_threshold()[0], []
model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 1e-4)
sizes = {"steps": 3, "global_batch_size": 2, "local_batch_size": 1}
for step in elastic.steps(model, optimizer, torch.ones(8, 8), loss, shard=True, **sizes):
    steps.append(step.step)
