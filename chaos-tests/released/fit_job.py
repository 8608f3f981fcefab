"""The script of the stopped `elastic.fit` job."""

import time

import torch
from torch import Tensor, nn

import elastic


def pattern(*shape: int) -> Tensor:
    """Exact values. The initial weights and the data identify the job, on any CPU."""
    return (torch.arange(torch.Size(shape).numel()) * 37 % 61 - 30).view(shape) / 64


def loss(model: nn.Module, rows: Tensor) -> Tensor:
    return nn.functional.mse_loss(model(rows[:, :8]), rows[:, 8:])


model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2))
model.load_state_dict({name: pattern(*value.shape) for name, value in model.state_dict().items()})
# Fused, because `Tensor.sqrt` differs between CPU vendors even with MKL_CBWR=COMPATIBLE.
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
elastic.fit(
    model,
    optimizer,
    pattern(50, 10),
    loss,
    steps=40,
    global_batch_size=4,
    local_batch_size=2,
    scheduler=torch.optim.lr_scheduler.StepLR(optimizer, step_size=15),
    max_norm=1.0,
    # Leaves time to stop the job.
    on_step=lambda _: time.sleep(0.02),
)
