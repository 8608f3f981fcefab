"""A stand-in for an autotuned kernel: each process repeats its own bits, but not the others'."""

import os

import torch

import elastic

model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
rounding = 1 + 1e-6 * os.getpid()

elastic.fit(
    model,
    torch.optim.AdamW(model.parameters()),
    torch.randn(32, 8),
    lambda model, batch: rounding * model(batch).square().mean(),
    steps=4,
    global_batch_size=4,
    local_batch_size=2,
    shard=True,
)
