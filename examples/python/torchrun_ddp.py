"""A plain DDP or FSDP script: elastic torchrun --nproc-per-node 2 torchrun_ddp.py [--fsdp]"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=300)
parser.add_argument("--fsdp", action="store_true")
args = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")
model: nn.Module = nn.Linear(16, 16, device=device)
checkpoint, done = Path("checkpoint.pt"), 0
if checkpoint.exists():
    done, weights = torch.load(checkpoint, map_location="cpu")
    model.load_state_dict(weights)
if args.fsdp:
    fully_shard(model)
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

for step in range(done + 1, args.steps + 1):
    inputs = torch.randn(32, 16, device=device)
    with torch.autocast("cuda", torch.bfloat16, enabled=inputs.is_cuda):
        loss = (model(inputs) - inputs.flip(1)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 10 == 0:
        weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
        if dist.get_rank() == 0:
            torch.save((step, weights), "checkpoint.tmp")
            os.replace("checkpoint.tmp", checkpoint)
            print(f"step {step} on {dist.get_world_size()} ranks: loss {loss.item():.5f}")
dist.barrier()
dist.destroy_process_group()
