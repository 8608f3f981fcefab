"""varies.py recompiles|flash-attention: fails only because elastic asks for equal results."""

import os
import sys

import torch
from torch import Tensor, nn

import elastic

# A test double of a kernel that has no deterministic backward pass.
KERNEL_DOUBLE = "raise RuntimeError('Deterministic backward not supported for hdim 256.')"
torch._dynamo.config.cache_size_limit = 1
compiled_sum = torch.compile(lambda values: values.sum(), backend="eager")


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    if sys.argv[1] == "flash-attention" and os.environ.get("FLASH_ATTENTION_DETERMINISTIC"):
        exec(compile(KERNEL_DOUBLE, "flash_attn_interface.py", "exec"))
    total: Tensor = compiled_sum(model(torch.ones(int(batch.item()), 1)))
    return total


model = nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
elastic.fit(model, optimizer, range(2, 6), loss, steps=4, global_batch_size=1, local_batch_size=1)
