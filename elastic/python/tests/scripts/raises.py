"""Raises on one worker in the update of step 2, and everywhere for sample 37 from step 9 on."""

import os

import torch

import elastic

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer)


def loss(model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
    if scheduler.last_epoch >= 8 and 37 in batch:
        raise ValueError("corrupt image")
    return torch.mean(model(batch[:, None].float()))


def after_update(step: int) -> None:
    if step == 2:
        try:
            os.mkdir("raised")
        except FileExistsError:
            return
        raise OSError("bad machine")


elastic.fit(
    model,
    optimizer,
    range(40),
    loss,
    steps=50,
    global_batch_size=8,
    local_batch_size=2,
    scheduler=scheduler,
    after_update=after_update,
)
print("never reached")
