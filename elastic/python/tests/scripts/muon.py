"""Trains the irregular model with sharding, and its matrices with Muon."""

import sys
from pathlib import Path

import torch

import elastic

sys.path.append(str(Path(__file__).parents[1]))
from irregular import WIDTH, Model, loss

model = Model()
# Large enough for every rank to hold some of its rows.
model.embedding.weight = model.head.weight = torch.nn.Parameter(torch.randn(601, WIDTH))
trained = [p for p in model.parameters() if p.requires_grad]
muon = torch.optim.Muon([p for p in trained if p.ndim == 2], 0.01)
elastic.fit(
    model,
    [muon, torch.optim.AdamW([p for p in trained if p.ndim != 2], 3e-3)],
    torch.randint(40, (64, 6)),
    loss,
    steps=20,
    global_batch_size=10,
    local_batch_size=2,
    # It changes the momentum too.
    scheduler=torch.optim.lr_scheduler.CyclicLR(muon, 0.002, 0.01, 5),
    max_norm=0.5,
    shard=True,
)
