"""A plain loop with transformers' tensor parallelism within each node, and FSDP between the nodes.

Run it on each node, in a folder that they share:

elastic torchrun --nnodes 1:4 --nproc-per-node gpu --rdzv-endpoint host1 --rdzv-id tp \
    torchrun_tensor_parallel.py Qwen/Qwen3-8B
"""

import argparse
import os
import shutil
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer
from transformers.distributed import DistributedConfig  # type: ignore[attr-defined]

BATCH = 12  # One to four nodes get equal shares.

parser = argparse.ArgumentParser()
parser.add_argument("model")
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--save-every", type=int, default=10)
args = parser.parse_args()

# Each start may have another number of nodes.
per_node = int(os.environ["LOCAL_WORLD_SIZE"])
if per_node < 2:
    parser.error(
        "tensor parallelism needs two or more processes on each node: see --nproc-per-node"
    )
config = AutoConfig.from_pretrained(args.model).get_text_config()
heads = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
if heads % per_node:
    parser.error(f"--nproc-per-node is {per_node}, but must divide the model's {heads} KV heads")
nodes = int(os.environ["WORLD_SIZE"]) // per_node
node = int(os.environ["RANK"]) // per_node
layout = DistributedConfig(tp_size=per_node, fsdp_size=nodes)
tokenizer = AutoTokenizer.from_pretrained(args.model)
model = AutoModelForCausalLM.from_pretrained(
    args.model, dtype=torch.float32, distributed_config=layout
).train()
# The default implementation cannot mix sharded and whole parameters.
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5, foreach=False)

# DCP writes `.metadata` last, and loads a checkpoint into any layout.
complete = [file.parent.name for file in Path("checkpoints").glob("*/.metadata")]
saved = [int(name) for name in complete if name.isdecimal()]
# On a network file system, the ranks may see different listings.
newest = torch.tensor(max(saved, default=0), device=model.device)
dist.broadcast(newest, src=0)
done = int(newest)
if done:
    weights, moments = get_state_dict(model, optimizer)
    state = {"model": weights, "optimizer": moments}
    dcp.load(state, checkpoint_id=f"checkpoints/{done}")  # type: ignore[attr-defined]
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)

for step in range(done + 1, args.steps + 1):
    # The ranks of a node need the same samples.
    numbers = range(step * BATCH, (step + 1) * BATCH)[node::nodes]
    texts = [f"{n} + {n} = {2 * n}. " * 8 for n in numbers]
    batch = tokenizer(texts, max_length=32, truncation=True, return_tensors="pt")
    ids = batch.input_ids.to(model.device)
    with torch.autocast("cuda", torch.bfloat16, enabled=ids.is_cuda):
        loss = model(ids, labels=ids).loss
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % args.save_every == 0:
        weights, moments = get_state_dict(model, optimizer)
        state = {"model": weights, "optimizer": moments}
        dcp.save(state, checkpoint_id=f"checkpoints/{step}")  # type: ignore[attr-defined]
        if dist.get_rank() == 0:
            for folder in Path("checkpoints").iterdir():
                if folder.name.isdecimal() and int(folder.name) < step:
                    shutil.rmtree(folder, ignore_errors=True)
            print(f"saved step {step} on {nodes} nodes: loss {loss.item():.5f}", flush=True)

model.save_pretrained("out")
if dist.get_rank() == 0:
    tokenizer.save_pretrained("out")
dist.destroy_process_group()
