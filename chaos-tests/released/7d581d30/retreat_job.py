"""The script of the stopped job that has run out of memory, and saves no frozen weights."""

import json
from pathlib import Path

import torch
from torch import Tensor, nn

import elastic


def pattern(*shape: int) -> Tensor:
    """Exact values. The initial weights and the data identify the job, on any CPU."""
    return (torch.arange(torch.Size(shape).numel()) * 37 % 61 - 30).view(shape) / 64


def has_retreated() -> bool:
    logs = Path("outputs/nodes").glob("*/events.jsonl")
    return any("shards its state" in log.read_text() for log in logs)


def loss(model: nn.Module, rows: Tensor) -> Tensor:
    if Path("short-of-memory").exists() and not has_retreated():
        raise torch.OutOfMemoryError("the replicas do not fit")
    return nn.functional.mse_loss(model(rows[:, :8]), rows[:, 8:])


model = nn.Sequential(nn.Linear(8, 16).requires_grad_(False), nn.LeakyReLU(), nn.Linear(16, 2))
model.load_state_dict({name: pattern(*value.shape) for name, value in model.state_dict().items()})
seen: list[int] = []
seen_here: list[int] = []
elastic.per_process("seen_here")
for step in elastic.steps(
    model,
    torch.optim.AdamW(model[2].parameters(), lr=0.01),
    pattern(50, 10),
    loss,
    steps=40,
    global_batch_size=4,
    local_batch_size=2,
    shard=True,
    save_frozen_weights=False,
):
    seen.append(step.step)
    seen_here.append(step.step)

Path("loop.json").write_text(json.dumps({"seen": seen, "seen_here": seen_here}))
