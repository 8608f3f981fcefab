"""A worker dies in step 3, which ends the other's pass inside a checkpointed layer."""

import gc
import os
import signal
import weakref
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import elastic

model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(6)))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer)
abandoned: weakref.WeakSet[Tensor] = weakref.WeakSet()


def die_once(*_: object) -> None:
    if scheduler.last_epoch != 2 or "ELASTIC_AGENT_FD" not in os.environ:
        return
    try:
        os.mkdir("died")
    except FileExistsError:
        return
    os.kill(os.getpid(), signal.SIGKILL)


def loss(layers: nn.Sequential, hidden: Tensor) -> Tensor:
    if torch._C._autograd._top_saved_tensors_default_hooks(False):
        Path("stale-hooks").touch()
    if abandoned:
        Path("stale-activations").touch()
    for layer in layers:
        try:
            hidden = checkpoint(layer, hidden, use_reentrant=False)
        except BaseException as error:
            Path("unwound").touch()
            abandoned.add(hidden)
            # Python 3.12 leaves an exception in a cycle once it has passed a `contextmanager`.
            vars(error)["cycle"] = error
            raise
    return hidden.square().mean()


gc.disable()
model[1][1].register_forward_hook(die_once)
elastic.fit(
    model,
    optimizer,
    torch.randn(32, 8),
    loss,
    steps=5,
    global_batch_size=4,
    local_batch_size=2,
    scheduler=scheduler,
    shard=True,
    units=list(model),
)
