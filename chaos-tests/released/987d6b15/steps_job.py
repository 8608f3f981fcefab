"""The script of the stopped `elastic.steps` job. It writes what its bodies set to loop.json."""

import json
from pathlib import Path

import torch
from torch import Tensor, nn

import elastic


def pattern(*shape: int) -> Tensor:
    """Exact values. The initial weights and the data identify the job, on any CPU."""
    return (torch.arange(torch.Size(shape).numel()) * 37 % 61 - 30).view(shape) / 64


def loss(model: nn.Module, rows: Tensor) -> Tensor:
    return nn.functional.mse_loss(model(rows[:, :8]), rows[:, 8:])


first, activation = nn.Linear(8, 16), nn.LeakyReLU()
model = nn.Sequential(first, activation, nn.Linear(16, 2))
model.load_state_dict({name: pattern(*value.shape) for name, value in model.state_dict().items()})
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for step in elastic.steps(
    model,
    optimizer,
    pattern(50, 10),
    loss,
    steps=12,
    global_batch_size=4,
    local_batch_size=2,
    scheduler=torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    shard=True,
    step_zero=True,
):
    state = step.state
    state.setdefault("bodies", []).append(step.step)
    if step.step == 2:
        activation.negative_slope = 0.25
        first.bias.requires_grad_(False)
    if step.step == 3:
        step.save()

settings = {"slope": activation.negative_slope, "trains_bias": first.bias.requires_grad}
Path("loop.json").write_text(json.dumps(state | settings))
