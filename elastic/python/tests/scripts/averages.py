"""averages.py KIND STEPS [allow] [late] [KILL_STEP]: an optimizer whose state is of that kind."""

import argparse
import os
import signal
import sys
import threading
from pathlib import Path

import torch

import elastic

kind, steps, options = sys.argv[1], int(sys.argv[2]), sys.argv[3:]


class Average:
    """An object that holds tensors, as GaLore's projector does."""

    def __init__(self, values):
        self.values, self.updates = [values], 0


class Tagged(torch.Tensor):
    pass


def create(parameter):
    zeros = torch.zeros_like(parameter)
    if kind == "quantized":
        from torchao.optim.subclass_8bit import OptimState8bit

        return OptimState8bit.zeros(parameter.shape, block_size=4)
    if kind == "object":
        return Average(zeros)
    return zeros.as_subclass(Tagged) if kind == "subclass" else zeros


class Optimizer(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        [group] = self.param_groups
        group["step"] += 1
        for p in group["params"]:
            state = self.state[p]
            if kind == "keyed":
                state = group.setdefault("own", {}).setdefault(p, {})
            if kind == "lock" and group["step"] >= (3 if "late" in options else 1):
                state["lock"] = threading.Lock()
            if kind == "foreign":
                state["options"] = argparse.Namespace()
            if "average" not in state:
                state["average"] = create(p)
            average = state["average"]
            if kind == "object":
                average.updates += 1
                p -= 0.1 * average.values[0].lerp_(p.grad, 1 / average.updates)
            elif kind == "quantized":
                average.copy_(average.dequantize().lerp(p.grad, 0.5))
                p -= 0.1 * average.dequantize()
            else:
                p -= 0.1 * average.as_subclass(torch.Tensor).lerp_(p.grad, 0.5)
        if kind == "shared":
            # As in MADGRAD, this belongs to no parameter.
            self.state["k"] = self.state.get("k", torch.zeros(())) + 1
            p -= 0.01 * self.state["k"]


def kill(info):
    if str(info.step) in options and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


if kind == "quantized":
    import torchao.optim  # noqa: F401
if "allow" in options:
    torch.serialization.add_safe_globals([argparse.Namespace, Tagged])
model = torch.nn.Linear(4, 4)
elastic.fit(
    model,
    Optimizer(model.parameters(), {"step": 0}),
    torch.randn(32, 4),
    lambda model, x: model(x).square().mean(),
    steps=steps,
    global_batch_size=4,
    local_batch_size=2,
    on_step=kill,
)
