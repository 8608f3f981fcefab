"""Ends in the way that its argument names."""

import os
import signal
import sys
import time
from pathlib import Path

import torch

import elastic

way, done = sys.argv[1], 0
model = torch.nn.Linear(1, 1)


def loss(model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
    if way == "once" and done == 12 and not Path("raised").exists():
        Path("raised").touch()
        raise OSError("the file server did not answer")
    return torch.mean(model(batch[:, None].float()))


def after_update(step: int) -> None:
    global done
    done = step
    if step == 20:
        Path(f"rank-{os.getpid()}").touch()


try:
    elastic.fit(
        model,
        torch.optim.SGD(model.parameters()),
        range(40),
        loss,
        steps=20,
        global_batch_size=8,
        local_batch_size=2,
        after_update=after_update,
        on_step=lambda info: sys.exit(0) if (way, info.step) == ("exit", 7) else None,
    )
finally:
    print("finally")
if way == "typo":
    print(1 / 0)
print("after fit")
if way == "slow":
    ranks = {int(path.name.removeprefix("rank-")) for path in Path().glob("rank-*")}
    os.kill(min(ranks - {os.getpid()}), signal.SIGKILL)
    # Longer than ten step timeouts.
    time.sleep(34)
