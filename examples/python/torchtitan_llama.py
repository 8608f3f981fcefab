"""torchtitan 0.2.2's Llama 3, sharded: elastic run --standalone 2 torchtitan_llama.py

The model is built on the meta device and not parallelized, so no rank ever holds all of it.
"""

from pathlib import Path

import torch
from torch import Tensor, nn
from torchtitan.models.llama3 import Transformer, llama3_args

import elastic

with torch.device("meta"):
    model = Transformer(llama3_args["debugmodel"])
data = torch.tensor(list(Path(__file__).read_bytes())).unfold(0, 33, 8)


def loss(model: nn.Module, ids: Tensor) -> tuple[Tensor, int]:
    logits, labels = model(ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten()
    return nn.functional.cross_entropy(logits.float(), labels), labels.numel()


elastic.fit(
    model,
    torch.optim.AdamW(model.parameters(), lr=1e-3),
    data,
    loss,
    steps=20,
    global_batch_size=4,
    local_batch_size=2,
    max_norm=1.0,
    shard=True,
    dtype=torch.bfloat16 if elastic.device().type == "cuda" else None,
    init=lambda model: model.init_weights(),
)
