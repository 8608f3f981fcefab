"""adapters.py [MODE]: small adapters on a deep stack of frozen layers.

After each step, every worker appends what that step cost it to `counts-PID`.
"""

import json
import os
import sys
import weakref
from collections import Counter

import torch
from torch import nn

import elastic
from elastic._model import blocks
from elastic._model.units import Weight
from elastic._sharding.sharded import Sharded
from elastic._sharding.switching import Tables
from elastic._sharding.unit_gradients import Tree

mode = sys.argv[1] if len(sys.argv) > 1 else ""
# Of eight layers, the one that "distant" changes is still three away from the one that runs.
LAYERS, WIDTH = 8 if mode == "distant" else 24, 64
counts = Counter()
steps_done = [0]
# The storage of each layer's frozen weights, once a pass has shown it.
storages = {}


class CountingCollectives:
    def __init__(self, collectives) -> None:
        self.collectives = collectives

    def __getattr__(self, name):
        return getattr(self.collectives, name)

    def fetch(self, unit, backward, trained, frozen):
        counts.update(trained=trained.nbytes if trained else 0)
        counts.update(frozen=frozen.nbytes if frozen else 0)
        return self.collectives.fetch(unit, backward, trained, frozen)


def count(owner, name, key, amount) -> None:
    stock = getattr(owner, name)

    def counting(*args):
        counts[key] += amount(*args)
        return stock(*args)

    setattr(owner, name, counting)


count(blocks, "copy", "copied", lambda to, _: to[2])
count(blocks, "word_sums", "checksummed", lambda parts: sum(part[2] for part in parts))
count(Tables, "changed", "tables", lambda tables: len(tables.tables))
count(Weight, "show", "swapped", lambda *_: 1)
count(Tree, "put", "summed", lambda *_: 1)
empty = blocks.empty
# The memory that Rust has allocated in this step, and not yet freed.
live = weakref.WeakValueDictionary()


def tracking_empty(*args):
    memory = empty(*args)
    live[id(memory.owner)] = memory.owner
    counts["peak"] = max(counts["peak"], sum(block.nbytes for block in list(live.values())))
    return memory


blocks.empty = tracking_empty
bind = Sharded.bind
Sharded.bind = lambda self, collectives, at: bind(self, CountingCollectives(collectives), at)


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(WIDTH, WIDTH, bias=False).requires_grad_(False)
        self.down = nn.Linear(WIDTH, 1, bias=False)
        self.up = nn.Linear(1, WIDTH, bias=False)
        self.gain = 1.0

    def forward(self, hidden):
        assert self.base.weight.data_ptr() % 64 == 0
        storages[self] = self.base.weight.untyped_storage()
        held = sum(storage.nbytes() > 0 for storage in storages.values())
        if mode == "memory" and steps_done[0] and held == LAYERS:
            raise torch.OutOfMemoryError("a double of a GPU without room for all layers")
        if mode == "in-place":
            self.base.weight.mul_(0.5)
        adapted = self.up(self.down(nn.functional.dropout(hidden, 0.1)))
        return hidden + torch.tanh(self.base(hidden) + adapted) * self.gain


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        max_norm = 1.0 if mode == "max-norm" else None
        self.embedding = nn.Embedding(40, WIDTH, max_norm=max_norm).requires_grad_(False)
        self.layers = nn.ModuleList(Layer() for _ in range(LAYERS))

    def forward(self, ids):
        hidden = self.embedding(ids)
        for at, layer in enumerate(self.layers):
            if at == 2 and (mode == "distant" or (mode == "distant-later" and steps_done[0])):
                self.layers[-3].gain = 1 / (1 + int(ids[0, 0]))
            # That sample is the second micro-batch of step 1.
            if at == 0 and mode == "astray" and torch.equal(ids[0], data[33]):
                hidden = hidden * self.layers[2].down.weight
            hidden = layer(hidden)
        return hidden


def after_update(step: int) -> None:
    steps_done[0] = step
    with open(f"counts-{os.getpid()}", "a") as file:
        print(json.dumps({"step": step, **counts}), file=file)
    counts.clear()
    live.clear()


model = Model()
frozen = {name: p.clone() for name, p in model.named_parameters() if not p.requires_grad}
data = torch.randint(40, (64, 3), generator=torch.Generator().manual_seed(0))
elastic.fit(
    model,
    torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 1e-2),
    data,
    lambda model, ids: model(ids).float().square().mean(),
    steps=4,
    global_batch_size=8,
    local_batch_size=1,
    validation=data[: 1 if mode == "one-validates" else 2],
    validation_freq=3,
    shard=True,
    dtype=getattr(torch, os.environ.get("DTYPE", "float32")),
    after_update=after_update,
)
if mode == "max-norm":
    assert all(torch.equal(model.get_parameter(name), p) for name, p in frozen.items())
