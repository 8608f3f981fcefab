"""frozen_base.py [MODE...]: adapters on frozen layers, which `base.safetensors` holds.

`sharded` shards the model, and `mapped` also maps the file. `teacher` changes one frozen weight
after step 2. With KILL_AT, the first worker that ends that step dies.
"""

import os
import signal
import sys
from contextlib import suppress

import safetensors.torch
import torch
from torch import nn

import elastic

modes = sys.argv[1:]
stored = safetensors.torch.load_file("base.safetensors")
WIDTH = len(stored["layers.0.base.weight"])


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.down = nn.Linear(WIDTH, 1, bias=False)
        self.up = nn.Linear(1, WIDTH, bias=False)

    def forward(self, hidden):
        return hidden + torch.tanh(self.base(hidden) + self.up(self.down(hidden)))


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(Layer() for _ in range(3)))

    def forward(self, hidden):
        return self.layers(hidden)


def after_update(step: int) -> None:
    if "teacher" in modes and step == 2:
        model.layers[1].base.weight.data[-1, -1] += 1
    if str(step) == os.environ.get("KILL_AT"):
        with suppress(FileExistsError):
            os.mkdir("killed")
            os.kill(os.getpid(), signal.SIGKILL)


model = Model()
model.load_state_dict(stored, strict=False)
options = {"shard": True} if {"sharded", "mapped"} & set(modes) else {}
options |= {"weights": "."} if "mapped" in modes else {}
options |= {"save_frozen_weights": False} if "omit" in modes else {}
elastic.fit(
    model,
    torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 1e-2),
    torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(0)),
    lambda model, hidden: model(hidden).square().mean(),
    steps=6,
    global_batch_size=4,
    local_batch_size=1,
    after_update=after_update,
    **options,
)
