"""Prints what transformers would read for a model with this attention kernel and head size."""

import os
import sys
from types import SimpleNamespace

import torch
from torch import Tensor, nn

import elastic


class AttentionDouble(nn.Linear):
    config = SimpleNamespace(_attn_implementation=sys.argv[1])
    head_dim = int(sys.argv[2])


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    print(f"deterministic={os.environ.get('FLASH_ATTENTION_DETERMINISTIC', 'unset')}")
    output: Tensor = model(batch)
    return output.sum()


model = AttentionDouble(2, 2)
optimizer = torch.optim.SGD(model.parameters())
elastic.fit(
    model, optimizer, torch.randn(2, 2), loss, steps=1, global_batch_size=1, local_batch_size=1
)
