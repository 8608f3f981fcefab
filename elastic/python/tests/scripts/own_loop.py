"""own_loop.py sharded|replicated FOLDER FAULT...: a loop whose body steers training.

A fault is ACTION-PLACE-STEP. The first rank that gets there is killed, or raises an exception.
"""

import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
from torch import Tensor, nn

import elastic

folder, faults = Path(sys.argv[2]), sys.argv[3:]
folder.mkdir(exist_ok=True)
dropout = nn.Dropout(0.1)
model = nn.Sequential(nn.Linear(4, 8), dropout, nn.Linear(8, 8), nn.Linear(8, 4))
model.gain = nn.Parameter(torch.ones(()))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
average = nn.Linear(1, 1).requires_grad_(False)
data, held_out = torch.randn(32, 4), torch.randn(5, 2, 4)


def reach(place: str) -> None:
    for fault in faults:
        if fault.endswith(f"-{place}-{step.step}"):
            try:
                (folder / fault).mkdir()
            except FileExistsError:
                continue
            if fault.startswith("raise"):
                raise OSError("no answer")
            if fault.startswith("kill"):
                os.kill(os.getpid(), signal.SIGKILL)
            # Longer than ten step timeouts.
            until = time.monotonic() + 36
            while fault.startswith("work") and time.monotonic() < until:
                (folder / "work").write_text("a large file")
                time.sleep(0.5)
            time.sleep(9999 if fault.startswith("hang") else 0)


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    return torch.mean((model(batch) * model.gain - batch) ** 2)


def evaluate(batch: Tensor) -> Tensor:
    reach("map")
    return loss(model, batch + torch.randn(4))


def save() -> None:
    with step.whole_model():
        reach("once")
        torch.save([model.state_dict(), optimizer.state_dict()], folder / f"{step.step}.pt")


sizes = {"global_batch_size": 6, "local_batch_size": 2, "shard": sys.argv[1] == "sharded"}
for step in elastic.steps(model, optimizer, data, loss, steps=9, state={"a": average}, **sizes):  # type: ignore[arg-type]
    optimizer.param_groups[0]["lr"] *= 0.9
    dropout.p += 0.01
    reach("start")
    mean = float(sum(step.map(evaluate, held_out)) / 5)
    step.log_validation(mean)
    step.state.setdefault("losses", []).append(mean)
    optimizer.param_groups[0]["lr"] += mean / 1000
    step.once(save)
    average.bias.add_(mean)
    if step.step == 3:
        with suppress(FileNotFoundError):
            step.once(Path("absent").read_text)
        step.save()
    if not step.is_main:
        reach("other")
    else:
        # Another rank dies while this one reads parameters, or while it runs the model.
        norms = [p.norm().item() for p in model.parameters() if step.step % 2 == 0]
        sample = norms, model(held_out[0]).sum().item()
        reach("main")
        (folder / f"{step.step}.txt").write_text(str(sample))
        if step.step == 7:
            break
print("after the loop", step.state, dropout.p, average.bias.item())
