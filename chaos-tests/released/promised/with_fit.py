"""An `elastic.fit` script for 2e5bf5e. Its argument names a variation: see promises.py."""

import sys
from pathlib import Path

import torch
from torch import nn

import elastic


def journal(info: elastic.StepInfo) -> None:
    with open("journal.txt", "a") as file:
        print(info.step, file=file)


model = nn.Linear(3, 1)
rows = torch.randn(8, 4)
if sys.argv[1] == "warm-start" and Path("model.pt").exists():
    model.load_state_dict(torch.load("model.pt"))
updates: list[int] = []
elastic.fit(
    model,
    torch.optim.SGD(model.parameters(), lr=0.1),
    rows,
    lambda model, batch: nn.functional.mse_loss(model(batch[:, :3]), batch[:, 3:]),
    steps=int(Path("steps.txt").read_text()),
    global_batch_size=2,
    local_batch_size=1,
    after_update=updates.append,
    on_step=journal,
)
torch.save(model.state_dict(), "model.pt")
print("trained to step", updates[-1])
