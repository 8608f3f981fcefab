"""unfit.py sharded|replicated|loop FAULT: a job that trains slowly until the file `hurry` exists.

FAULT is `once` (one rank runs out of memory when the file `short` appears), `body` or
`body-averaging` (it does so in a loop body), `peersN` (cuBLAS does in a mesh of N + 1 ranks), or
the MB that the script leaves free on its GPU.
"""

import json
import os
import re
import sys
import time
from pathlib import Path

import torch
from torch import nn

import elastic

layout, fault = sys.argv[1:]
ballast = []


def ranks():
    events = Path("outputs/nodes/n1/events.jsonl")
    until_seal = events.read_text().rpartition('"sealed"')[0] if events.exists() else ""
    return len(json.loads(["[]", *re.findall(r'"mesh":(\[.*?\])', until_seal)][-1]))


def run_out_once():
    try:
        os.remove("short")
    except FileNotFoundError:
        return
    raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")


def loss(model, batch):
    if not os.path.exists("hurry"):
        time.sleep(0.2)
    if fault.startswith("peers") and ranks() == int(fault[5:]) + 1:
        raise RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate`")
    if fault == "once":
        run_out_once()
    if fault.isdigit() and os.path.exists("short") and not ballast:
        free = torch.cuda.mem_get_info()[0] - (int(fault) << 20)
        ballast.append(torch.empty(max(free, 0), dtype=torch.uint8, device="cuda"))
    return model(batch).square().mean()


torch.manual_seed(0)
width = 1536 if fault.isdigit() else 8
model = nn.Sequential(*(nn.Linear(width, width) for _ in range(3)))
optimizer = torch.optim.AdamW(model.parameters())
samples = torch.randn(12, width)
if layout == "loop":
    accelerator = elastic.Accelerator(devices=4, shard=True)
    loader = torch.utils.data.DataLoader(samples)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for _ in accelerator.epochs(50):
        for batch in loader:
            accelerator.backward(loss(model, batch))
            optimizer.step()
            optimizer.zero_grad()
else:
    sizes = {"steps": 150, "global_batch_size": 4, "local_batch_size": 1}
    if fault.startswith("body"):
        average = nn.Linear(1, 1)
        nn.init.zeros_(average.weight)
        state = {"average": average}
        for _ in elastic.steps(model, optimizer, samples, loss, shard=True, state=state, **sizes):
            run_out_once()
            if fault == "body-averaging":
                average.weight.data.add_(1)
        print("average:", average.weight.item())
    else:
        elastic.fit(model, optimizer, samples, loss, shard=layout == "sharded", **sizes)
