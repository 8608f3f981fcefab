"""The script of the stopped `elastic.Accelerator` job. Its tracker appends to tracked.jsonl."""

import json
from pathlib import Path
from typing import Any

import torch
from accelerate.tracking import GeneralTracker
from torch import Tensor, nn
from torch.utils.data import DataLoader

import elastic

TRACKED = Path("tracked.jsonl")


class Tracker(GeneralTracker):  # type: ignore[misc]
    name = "file"
    requires_logging_directory = False
    tracker = None

    def store_init_configuration(self, values: dict[str, Any]) -> None:
        self.log({"config": values})

    def log(self, values: dict[str, Any], **_: Any) -> None:
        with TRACKED.open("a") as file:
            print(json.dumps(values), file=file)


def pattern(*shape: int) -> Tensor:
    """Exact values. The initial weights and the data identify the job, on any CPU."""
    return (torch.arange(torch.Size(shape).numel()) * 37 % 61 - 30).view(shape) / 64


accelerator = elastic.Accelerator(
    devices=2, max_norm=1.0, gradient_accumulation_steps=2, log_with=Tracker()
)
# After a restart, only the job's stored state can start the tracker.
if not TRACKED.exists():
    accelerator.init_trackers("sums", config={"lr": 0.125})

model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2))
model.load_state_dict({name: pattern(*value.shape) for name, value in model.state_dict().items()})
optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
data: Any = list(pattern(40, 10))
loader = DataLoader(data, batch_size=2, shuffle=True)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)

for _ in accelerator.epochs(4):
    for rows in loader:
        with accelerator.accumulate(model):
            accelerator.backward(nn.functional.mse_loss(model(rows[:, :8]), rows[:, 8:]))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            accelerator.log({"step": accelerator.completed_steps})
