"""One step of more micro-batches than ballots list. The argument says whether to shard."""

import sys

import torch

import elastic

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
elastic.fit(
    model,
    torch.optim.AdamW(model.parameters()),
    torch.randn(5000, 4),
    lambda model, batch: model(batch).square().mean(),
    steps=1,
    global_batch_size=4099,
    local_batch_size=1,
    max_norm=0.1,
    shard=sys.argv[1] == "sharded",
)
