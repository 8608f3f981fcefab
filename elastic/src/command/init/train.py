"""Predicts the next byte of text.txt. Both commands end with the same weights:

elastic run --standalone 4 train.py
python train.py
"""

from pathlib import Path

import torch
from torch import nn

import elastic

text = torch.tensor(list(Path(__file__).with_name("text.txt").read_bytes()))
data = text.unfold(0, 17, 1)  # Anything with len() and [i]. Here: 16 bytes and the next one.

model = nn.Sequential(
    nn.Embedding(256, 16),
    nn.Flatten(),
    nn.Linear(256, 512),
    nn.GELU(),
    nn.Dropout(0.1),
    nn.Linear(512, 256),
).to(elastic.device())
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)


def loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    with torch.autocast("cuda", torch.bfloat16, enabled=batch.is_cuda):
        return nn.functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])


elastic.fit(
    model,
    optimizer,
    data,
    loss,
    steps=500,
    global_batch_size=128,
    local_batch_size=32,
    on_end=lambda: torch.save(model.state_dict(), "model.pt"),
)
