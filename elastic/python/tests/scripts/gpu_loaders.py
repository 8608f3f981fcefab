"""Trains on the GPU with loader workers, which are forked after CUDA has started."""

import os

import torch
from torch import Tensor, nn

import elastic

trainer = os.getpid()


def collate(rows: list[Tensor]) -> Tensor:
    loader = "the trainer" if os.getpid() == trainer else "a worker"
    # One string, because two workers print at once.
    print(f"loaded by {loader}", flush=True)
    return torch.stack(rows)


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    output: Tensor = model(batch)
    return output.sum()


model = nn.Linear(8, 8).to(elastic.device())
elastic.fit(
    model,
    torch.optim.SGD(model.parameters()),
    torch.randn(64, 8),
    loss,
    steps=4,
    global_batch_size=2,
    local_batch_size=1,
    collate_fn=collate,
    num_workers=2,
)
