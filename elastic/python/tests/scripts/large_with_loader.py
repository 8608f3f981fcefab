"""Shards 100 MB of weights, and prints how much memory its loader worker shares with nobody."""

import ctypes
import multiprocessing
import re
from pathlib import Path

import torch
from torch import nn

import elastic


def report(_: object) -> None:
    # What this process has freed is shared until it goes back to the kernel.
    ctypes.CDLL(None).malloc_trim(0)
    [loader] = multiprocessing.active_children()
    sizes = re.findall(r"Private_Dirty: +(\d+)", Path(f"/proc/{loader.pid}/smaps").read_text())
    print(f"the loader worker holds {sum(map(int, sizes)) // 1000} MB")


model = nn.Linear(8, 8)
# glibc maps the large one, and has the small ones in its heap.
for number, size in enumerate([12_500_000] + [25_000] * 500):
    model.register_parameter(f"frozen{number}", nn.Parameter(torch.ones(size), requires_grad=False))
elastic.fit(
    model,
    torch.optim.SGD([model.weight, model.bias]),
    torch.randn(1, 8),
    lambda model, batch: model(batch).sum(),
    steps=1,
    global_batch_size=1,
    local_batch_size=1,
    shard=True,
    num_workers=1,
    on_step=report,
)
