"""gpu_faults.py memory|strict|warn_only: what goes wrong only on GPUs."""

import os
import sys

import torch
from torch import Tensor, nn

import elastic

how = sys.argv[1]
if how == "warn_only":
    torch.use_deterministic_algorithms(True, warn_only=True)
# The GPUs then run out of memory at different lines.
taken = torch.empty(50_000_000 if elastic.device().index == 0 else 0, device="cuda")


class Block(nn.Linear):
    def forward(self, hidden: Tensor) -> Tensor:
        hidden = super().forward(hidden)
        return nn.functional.gelu(hidden)


def loss(model: nn.Module, samples: list[int]) -> tuple[Tensor, int]:
    hidden = torch.zeros(50_000 if how == "memory" and samples == [6] else 16, 1024, device="cuda")
    if how != "memory":
        torch.histc(hidden)
    # All values are zero, so the weight stands in for a result that varies.
    return model(hidden).square().mean(), os.getpid() if how == "warn_only" else 1


model = nn.Sequential(*(Block(1024, 1024) for _ in range(8))).to(elastic.device())
elastic.fit(
    model,
    torch.optim.AdamW(model.parameters()),
    range(16),
    loss,
    collate_fn=list,
    shuffle=False,
    steps=4,
    global_batch_size=2,
    local_batch_size=1,
    shard=how != "warn_only",
)
