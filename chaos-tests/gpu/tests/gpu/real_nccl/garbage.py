"""A sharded script that checks its loss. The worker of GPU 1 dies under a forward pass in PLACE.

The null runtime has only zeros, so a loss counts as garbage if an abort ended the wait for it.
"""

import os
import signal
import threading
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import elastic

FAULTS, NOTES = Path(os.environ["NULL_CUDA_DIR"]), Path(os.environ["NOTES"])
PLACE = os.environ["PLACE"]
MUTE = FAULTS / "mute.1"
SETTINGS = {"steps": 4, "global_batch_size": 2, "local_batch_size": 1, "shard": True}


def aborts() -> int:
    lines = (FAULTS / "log").read_text().splitlines()
    return sum(f"pid={os.getpid()} " in line and "abort begins" in line for line in lines)


def note(text: str) -> None:
    with NOTES.open("a") as file:
        print(text, file=file)


def die() -> None:
    MUTE.unlink()
    os.kill(os.getpid(), signal.SIGKILL)


def checked_loss(model: nn.Module, batch: Tensor) -> Tensor:
    is_victim = os.environ["CUDA_VISIBLE_DEVICES"] == "1"
    if is_victim and has_stepped and not NOTES.exists():
        NOTES.touch()
        MUTE.touch()
        threading.Timer(3, die).start()
    before = aborts()
    value: Tensor = model(batch.to(elastic.device())).square().mean()
    queued = aborts()
    value.item()
    if aborts() > queued:
        note("garbage")
        raise FloatingPointError("the loss is not finite")
    if queued > before:
        note("waited")
    return value


def plain_loss(model: nn.Module, batch: Tensor) -> Tensor:
    output: Tensor = model(batch)
    return output.square().mean()


has_stepped = False
model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(3)))
optimizer = torch.optim.AdamW(model.parameters())
data = torch.zeros(8, 64)
if PLACE == "accelerator":
    accelerator = elastic.Accelerator(devices=2, shard=True, units=["Linear"])
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(data))
    for _ in accelerator.epochs(1):
        for batch in loader:
            accelerator.backward(checked_loss(model, batch))
            optimizer.step()
            has_stepped |= accelerator.sync_gradients
else:
    loss = checked_loss if PLACE == "loss" else plain_loss
    for step in elastic.steps(model, optimizer, data, loss, units=list(model), **SETTINGS):
        has_stepped = step.step > 0
        if PLACE == "body":
            with torch.no_grad():
                checked_loss(model, data)
