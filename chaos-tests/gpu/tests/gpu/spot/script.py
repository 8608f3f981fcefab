"""The sharded script of the spot campaign. Its job sets the steps and the batch size."""

import torch
from torch import Tensor, nn

import elastic


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    output: Tensor = model(batch)
    return output.float().square().mean()


model = nn.Sequential(*(nn.Linear(128, 128) for _ in range(3)))
elastic.fit(
    model,
    torch.optim.AdamW(model.parameters()),
    torch.randn(4096, 128),
    loss,
    steps=1,
    global_batch_size=3,
    local_batch_size=1,
    shard=True,
    units=list(model),
    dtype=torch.bfloat16,
)
