"""The script of the stopped `elastic.fit(shard=True)` job."""

import os
import time

import torch
from torch import Tensor, nn

import elastic


def pattern(*shape: int) -> Tensor:
    """Exact values. The initial weights and the data identify the job, on any CPU."""
    return (torch.arange(torch.Size(shape).numel()) * 37 % 61 - 30).view(shape) / 64


def loss(model: nn.Module, rows: Tensor) -> Tensor:
    if model.training:
        time.sleep(float(os.environ.get("STEP_SECONDS", 0)))
    return nn.functional.mse_loss(model(rows[:, :8]), rows[:, 8:])


model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2))
model.load_state_dict({name: pattern(*value.shape) for name, value in model.state_dict().items()})
optimizers = [
    torch.optim.AdamW(model[0].parameters(), lr=0.01),
    torch.optim.SGD(model[2].parameters(), lr=0.01, momentum=0.9),
]
elastic.fit(
    model,
    optimizers,
    pattern(50, 10),
    loss,
    epochs=6,
    global_batch_size=4,
    local_batch_size=2,
    scheduler=torch.optim.lr_scheduler.StepLR(optimizers[0], step_size=25),
    max_norm=1.0,
    seed=7,
    shard=True,
    validation=pattern(6, 10),
    validation_freq=20,
)
