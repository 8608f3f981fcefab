"""Everyday Python around `fit`. In the folder `killed`, one worker dies in step 7."""

import atexit
import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch
from counter import Counter
from torch import Tensor, nn

import elastic

folder = sys.argv[1]
os.makedirs(folder, exist_ok=True)
os.chdir(folder)
Path("notes.txt").write_text("every process writes this")
Path(f"events.{os.getpid()}.0").write_text("only this process writes this")
words = list({"pack", "my", "box", "with", "five", "dozen", "liquor", "jugs"})
lengths = torch.tensor([float(len(word)) for word in words])

model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.2), nn.Linear(8, 8))
matrices = torch.optim.SGD([p for p in model.parameters() if p.ndim == 2], 1e-3, momentum=0.9)
vectors = torch.optim.AdamW([p for p in model.parameters() if p.ndim == 1])
warm_up = torch.optim.lr_scheduler.LinearLR(vectors)
# No loss counts as better, so each validation halves the rate.
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(matrices, factor=0.5, patience=0, threshold=1)
log: Any = None


def loss(model: nn.Module, numbers: Tensor) -> Tensor:
    if folder == "killed" and warm_up.last_epoch == 6:
        try:
            os.mkdir("died")
            os.kill(os.getpid(), signal.SIGKILL)
        except FileExistsError:
            pass
    rows = torch.sin(numbers[:, None] * lengths)
    return nn.functional.mse_loss(model(rows), rows)


def after_validation(info: elastic.ValidationInfo) -> None:
    plateau.step(info.loss)
    if plateau.last_epoch == 4:
        elastic.stop()


def open_log(steps: int) -> None:
    global log
    log = open("log.txt", "a")


def record(what: str) -> None:
    with open("results.txt", "a") as file:
        print(what, [p.tolist() for p in model.parameters()], file=file)


atexit.register(record, "atexit")
try:
    elastic.fit(
        model,
        [matrices, vectors],
        Counter(50, 3),
        loss,
        steps=1000,
        global_batch_size=8,
        local_batch_size=2,
        scheduler=warm_up,
        num_workers=1,
        shuffle=5,
        seed=1,
        validation=range(4),
        validation_freq=3,
        state={"plateau": plateau},
        after_validation=after_validation,
        on_start=open_log,
        on_step=lambda info: print(info.step, file=log),
    )
finally:
    record("finally")
print("after fit")
unclosed = open("unclosed.txt", "w")
unclosed.write(str(torch.rand(())))
