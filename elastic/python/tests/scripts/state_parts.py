"""The model, data and faults of the programs that state_programs.py generates.

What the test needs to know goes into files, so this module has no state of its own.
"""

import enum
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import torch
from torch import nn

IS_STOCK = sys.argv[1:] == ["stock"]
EPOCHS = 7
STEPS_PER_EPOCH = 3
STEPS = EPOCHS * STEPS_PER_EPOCH
GLOBAL_BATCH = 4
# The second kill leaves only the process that joined after the first.
KILLS = (7, 11)
STOP = 13
UNBOUND = (NameError, AttributeError, KeyError)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 1)])

    def forward(self, x):
        return self.layers[1](self.layers[0](x).tanh()).square().mean()


class Rows(torch.utils.data.Dataset):
    def __init__(self, steps):
        self.length = steps * GLOBAL_BATCH
        self.cell_scale_in_workers = 1.0

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        x = (torch.arange(4.0) + index).sin() * self.cell_scale_in_workers
        return {"x": x, "step": index // GLOBAL_BATCH}


class Plain:
    pass


class Phase(enum.Enum):
    WARMUP = 1
    DECAY = 2


class Meter:
    def __init__(self):
        self.total = 0.0
        self.count = 0

    def update(self, value):
        self.total += value
        self.count += 1


def frozen_layer():
    layer = nn.Linear(1, 1, bias=False).requires_grad_(False)
    layer.weight.zero_()
    return layer


def count_up():
    yield from range(10_000)


def nest(depth):
    return [nest(depth - 1)] if depth else [0]


def innermost(nested):
    return innermost(nested[0]) if isinstance(nested[0], list) else nested


def append(path, line):
    with open(path, "a") as file:
        print(line, file=file)


def disturb(step, is_main):
    """Logs who ran the step. In a job, the main process dies twice, and then stops the job."""
    if "PROGRAM" not in os.environ:
        return
    append("steps.jsonl", json.dumps([os.getpid(), step, bool(is_main)]))
    if is_main and step in (*KILLS, STOP) and not os.path.exists(f"fault-{step}"):
        os.mkdir(f"fault-{step}")
        if step in KILLS:
            os.kill(os.getpid(), 9)
        subprocess.run([os.environ["PROGRAM"], "stop"], check=True)
    if step >= STOP and "IS_RESTART" not in os.environ:
        # The stop must arrive before the last step.
        time.sleep(0.5 * (step - STOP + 1))


def save_outcome(model, values):
    if not IS_STOCK or os.getenv("RANK", "0") == "0":
        weights = torch.cat([weight.flatten() for weight in model.parameters()]).tolist()
        Path("outcome.json").write_text(json.dumps({"weights": weights, "values": values}))
