"""A sharded job. Once the file `long` exists, one example fits only beside a half of the state."""

import re
from pathlib import Path

import torch
from torch import nn

import elastic


def loss(model, batch):
    if Path("long").exists() and batch[0, 0] == 1:
        events = Path("run/nodes/h1/events.jsonl").read_text()
        if re.findall(r"dp_shard (\d) \(auto", events)[-1] == "1":
            raise torch.OutOfMemoryError("Tried to allocate 2 GiB.")
    return model(batch).square().mean()


model = nn.Sequential(nn.Linear(512, 512), nn.Linear(512, 512))
data = torch.arange(8.0)[:, None].expand(8, 512)
sizes = {"global_batch_size": 8, "local_batch_size": 1}
optimizer = torch.optim.SGD(model.parameters(), 1e-4)
elastic.fit(model, optimizer, data, loss, steps=1_000_000, shard=True, **sizes)
