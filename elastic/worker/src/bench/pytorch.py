"""PyTorch's side of `elastic bench step`: the same model, with fused AdamW, on as many
threads. It greets with its version and is told who the others are; after that each
line is a number of steps to compute, and the answer is the time of the optimizer in the last
one, in seconds.

    pytorch.py ARGUMENTS
"""

import json
import sys
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import models

given = json.loads(sys.argv[1])
shape, rank, ranks = given["shape"], given["rank"], given["ranks"]
batch, length, kind = given["batch"], given["time"], given["kind"]
dim, heads, kv_heads = shape["dim"], shape["n_heads"], shape["n_kv_heads"]
sizes = dict(given["parameters"])
turns = given["micro_batches"] // ranks
how, _, variant = given["how"].partition(" ")
tuned = bool(variant)


class Whole(nn.Module):
    """Any of our models, in one piece."""

    def __init__(self):
        super().__init__()
        self.weights = nn.ParameterList(torch.randn(size) * 0.02 for size in sizes.values())

    def forward(self, ids):
        return models.forward(shape, dict(zip(sizes, self.weights)), ids)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        linear = lambda rows, columns: nn.Linear(columns, rows, bias=False)
        narrow, hidden = dim * kv_heads // heads, sizes["layers.0.feed_forward.w1.weight"][0]
        self.wq, self.wo = linear(dim, dim), linear(dim, dim)
        self.wk, self.wv = linear(narrow, dim), linear(narrow, dim)
        self.w1, self.w2, self.w3 = linear(hidden, dim), linear(dim, hidden), linear(hidden, dim)
        self.attention_norm = nn.RMSNorm(dim, shape["norm_eps"])
        self.ffn_norm = nn.RMSNorm(dim, shape["norm_eps"])

    def forward(self, x, angles):
        h = self.attention_norm(x)
        q = models.rotate(self.wq(h).view(batch, length, heads, -1), angles, False)
        k = models.rotate(self.wk(h).view(batch, length, kv_heads, -1), angles, False)
        v = self.wv(h).view(batch, length, kv_heads, -1)
        q, k, v = (y.transpose(1, 2) for y in (q, k, v))
        mixed = F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
        x = x + self.wo(mixed.transpose(1, 2).reshape(batch, length, -1))
        h = self.ffn_norm(x)
        return x + self.w2(F.silu(self.w1(h)) * self.w3(h))


class Llama(nn.Module):
    """In pieces that can be spread."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(shape["vocab_size"], dim)
        self.blocks = nn.ModuleList(Block() for _ in range(shape["n_layers"]))
        self.norm = nn.RMSNorm(dim, shape["norm_eps"])
        self.output = nn.Linear(dim, shape["vocab_size"], bias=False)
        self.angles = models.angles(shape, length, torch.float32)

    def forward(self, ids):
        x = self.embedding(ids)
        for block in self.blocks:
            x = block(x, self.angles)
        return self.output(self.norm(x))


def spread(model):
    """The model over all ranks, and how it is told whether gradients are summed now."""
    if how == "DDP":
        # A static graph fails if the first backward pass sums no gradients.
        static = tuned and turns == 1
        model = DistributedDataParallel(model, gradient_as_bucket_view=tuned, static_graph=static)
        return model, lambda now: setattr(model, "require_backward_grad_sync", now)
    if how == "FSDP2":
        for module in [model] if variant == "one unit" else [*model.blocks, model]:
            fully_shard(module, reshard_after_forward=False if tuned else None)

        def summing(now: bool) -> None:
            model.set_requires_gradient_sync(now)
            if tuned:
                model.set_reshard_after_backward(now)

        return model, summing
    if how == "compiled":
        model = torch.compile(model)
    return model, lambda now: None


def step(model, summing, optimizer):
    for turn in range(turns):
        summing(turn + 1 == turns)
        ids = torch.randint(shape["vocab_size"], (batch, length + 1))
        with torch.autocast("cpu", torch.bfloat16, enabled=kind != "float32"):
            logits = model(ids[:, :-1])
        loss = F.cross_entropy(logits.float().flatten(0, 1), ids[:, 1:].flatten())
        (loss / turns).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    before = time.perf_counter()
    optimizer.step()
    spent = time.perf_counter() - before
    optimizer.zero_grad()
    return spent


print(json.dumps(torch.__version__), flush=True)
sys.stdin.readline()
torch.set_num_threads(given["threads"])
torch.manual_seed(rank)
if how in ("DDP", "FSDP2"):
    dist.init_process_group("gloo", f"file://{given['store']}", rank=rank, world_size=ranks)
model, summing = spread(Llama() if dist.is_initialized() else Whole())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, weight_decay=0.1, fused=True)
for line in sys.stdin:
    spent = 0.0
    for _ in range(int(line)):
        spent = step(model, summing, optimizer)
    print(json.dumps({"update": spent, "memory": 0}), flush=True)
