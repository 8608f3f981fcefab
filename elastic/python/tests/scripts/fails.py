"""fails.py start|one|memory: some workers of a node raise, before `fit` or in step 2."""

import sys

import torch
from torch import Tensor, nn

import elastic
from _elastic import launch

how = sys.argv[1]
slot = launch.current.worker.slot if launch.current and launch.current.worker else None
if how == "start" and slot is not None:
    raise OSError("no such dataset")


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    if batch.item() >= 3:
        if how == "one" and slot == 0:
            raise OSError("bad disk")
        # As on GPUs with different amounts of free memory.
        if how == "memory" and slot == 0:
            raise torch.OutOfMemoryError("Tried to allocate 2 GiB.")
        if how == "memory" and slot == 2:
            raise torch.OutOfMemoryError("Tried to allocate 3 GiB.")
    return torch.mean(model(batch[:, None].float()))


model = nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
sizes = {"global_batch_size": 3, "local_batch_size": 1}
elastic.fit(model, optimizer, range(6), loss, steps=2, shuffle=False, shard=True, **sizes)  # type: ignore[arg-type]
