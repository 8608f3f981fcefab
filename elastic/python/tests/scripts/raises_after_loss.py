"""In step 3, one worker raises, as garbage may make it, and the other dies."""

import os
import signal
import time

import torch

import elastic

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer)


def is_first(name: str) -> bool:
    try:
        os.mkdir(name)
    except FileExistsError:
        return False
    return True


def loss(model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
    if scheduler.last_epoch == 2 and is_first("killed"):
        while not os.path.exists("raised"):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    if scheduler.last_epoch == 2 and is_first("raised"):
        raise FloatingPointError("the loss is not finite")
    return torch.mean(model(batch[:, None].float()))


elastic.fit(
    model,
    optimizer,
    range(40),
    loss,
    steps=4,
    global_batch_size=2,
    local_batch_size=1,
    scheduler=scheduler,
)
