"""A sharded model on packed batches, with a CPU double in the place of FlashAttention."""

import os
import sys
from contextlib import suppress
from pathlib import Path

import torch
import transformers

import elastic
from _elastic import launch
from elastic._kernels import attention

sys.path.append(str(Path(__file__).parents[1]))
from flash_double import FlashDouble

sizes = {"hidden_size": 32, "intermediate_size": 32, "vocab_size": 32, "num_hidden_layers": 2}
config = transformers.LlamaConfig(num_attention_heads=4, num_key_value_heads=2, **sizes)
model = transformers.LlamaForCausalLM(config)
model.gradient_checkpointing_enable()

flash = FlashDouble()
if sys.argv[1:] == ["one worker is wrong"] and launch.current.worker:
    with suppress(FileExistsError):
        os.mkdir("wrong")
        flash.extra_window = 1
attention.DTYPES = (torch.float32,)
attention.use_varlen_attention(model, torch.device("cpu"))


def loss(model, batch):
    tokens, positions = batch
    calls = len(flash.calls)
    output = model(input_ids=tokens, labels=tokens, position_ids=positions, use_cache=False)
    assert len(flash.calls) > calls
    return output.loss


data = [(torch.randint(32, (24,)), torch.arange(24) % length) for length in range(2, 18)]
elastic.fit(
    model,
    torch.optim.AdamW(model.parameters()),
    data,
    loss,
    steps=4,
    global_batch_size=8,
    local_batch_size=1,
    shard=True,
)
