"""A job whose digest depends on every rule for equal results."""

import os
import random
import sys
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import elastic


class Noisy:
    def __len__(self) -> int:
        return 101

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return torch.randn(3, 4, 4) + random.random() + np.random.rand(), index


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Dropout())
        self.experts = nn.ModuleList(nn.Linear(16, 16) for _ in range(9))
        self.experts[1].weight = self.experts[0].weight
        self.head = nn.Linear(16, 4, dtype=torch.bfloat16)
        self.longest = 0

    def forward(self, images: Tensor, route: int) -> Any:
        # Like dynamic RoPE.
        self.longest = max(self.longest, route)
        hidden = self.stem(images) * (1 + self.longest / 100)
        return self.head(checkpoint(self.experts[route % 9], hidden, use_reentrant=True).bfloat16())


def loss(model: Model, batch: list[Tensor]) -> tuple[Tensor, int]:
    images, indices = batch
    route = int(indices[0])
    return nn.functional.cross_entropy(model(images, route).float(), indices % 4), route % 5


def end() -> None:
    torch.save(model.state_dict(), "model.pt")
    print("ema", ema.n_averaged, sum(p.sum().item() for p in ema.parameters()))


model = Model()
first = next(model.parameters())
first.data = first.data.contiguous(memory_format=torch.channels_last)
optimizer = torch.optim.NAdam(model.parameters(), lr=float(sys.argv[1]))
ema = torch.optim.swa_utils.AveragedModel(model)
elastic.fit(
    model,
    optimizer,
    Noisy(),
    loss,
    steps=int(os.environ.get("STEPS", "200")),
    global_batch_size=14,
    local_batch_size=2,
    scheduler=torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 17], 0.5),
    max_norm=1.0,
    validation=Noisy(),
    state={"ema": ema},
    after_update=lambda step: ema.update_parameters(model),
    on_step=lambda info: info.step > 200 and print("lr", info.lr),
    on_end=end,
)
