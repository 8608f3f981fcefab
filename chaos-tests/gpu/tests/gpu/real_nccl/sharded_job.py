"""Trains a small sharded model on the worker's GPU, for as many steps as the job has."""

import torch
from torch import Tensor, nn

import elastic


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    output: Tensor = model(batch)
    return output.square().mean()


model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64)).to(elastic.device())
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
data = torch.randn(12, 64)
elastic.fit(
    model,
    optimizer,
    data,
    loss,
    steps=1,
    global_batch_size=3,
    local_batch_size=1,
    shard=True,
    units=list(model),
)
