"""noisy.py NOISE STEPS: a regression whose loss settles near the square of the noise."""

import sys

import torch

import elastic

noise, steps = float(sys.argv[1]), int(sys.argv[2])
model = torch.nn.Linear(1, 1)
torch.nn.init.zeros_(model.bias)
elastic.fit(
    model,
    torch.optim.SGD(model.parameters(), lr=0.01),
    torch.tensor([[noise], [-noise]]),
    lambda model, batch: (model(batch * 0) - batch).square().mean(),
    steps=steps,
    global_batch_size=2,
    local_batch_size=2,
)
