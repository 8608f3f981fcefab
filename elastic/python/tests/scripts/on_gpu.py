"""on_gpu.py [shard [side-stream]]: a small transformer layer on the worker's GPU."""

import sys

import torch
from torch import Tensor, nn

import elastic


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    stream = torch.cuda.Stream() if "side-stream" in sys.argv else None  # type: ignore[no-untyped-call]
    with torch.autocast("cuda", torch.bfloat16), torch.cuda.stream(stream):
        output: Tensor = model(batch)
    return output.square().mean()


model = nn.TransformerEncoderLayer(64, 2, 128, batch_first=True).to(elastic.device())
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
data, shard = torch.randn(8, 16, 64), "shard" in sys.argv
elastic.fit(
    model,
    optimizer,
    data,
    loss,
    steps=6,
    global_batch_size=4,
    local_batch_size=1,
    max_norm=1.0,
    validation=data,
    shard=shard,
    units=[model.linear1, model.linear2] if shard else None,
)
