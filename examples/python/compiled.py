"""A model under torch.compile: elastic run --standalone 4 compiled.py"""

import torch
from torch import nn

import elastic

inputs = torch.randn(4096, 16)
data = torch.utils.data.TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
model = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Dropout(0.1), nn.Linear(64, 1))
model.to(elastic.device()).compile()


def loss(model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
    with torch.autocast("cuda", torch.bfloat16, enabled=batch[0].is_cuda):
        return nn.functional.mse_loss(model(batch[0]), batch[1])


elastic.fit(
    model,
    torch.optim.AdamW(model.parameters(), lr=3e-3),
    data,
    loss,
    steps=1000,
    global_batch_size=64,
    local_batch_size=16,
)
