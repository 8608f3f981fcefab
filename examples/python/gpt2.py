"""A transformers model with dropout: elastic run --standalone 4 gpt2.py -- --text book.txt"""

import argparse
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel

import elastic

parser = argparse.ArgumentParser()
parser.add_argument("--text", type=Path, default=__file__)
parser.add_argument("--steps", type=int, default=300)
args = parser.parse_args()

data = torch.tensor(list(args.text.read_bytes())).unfold(0, 32, 32)
config = GPT2Config(vocab_size=256, n_embd=32, n_layer=2, n_head=2)
config.bos_token_id = config.eos_token_id = None
model = GPT2LMHeadModel(config).to(elastic.device())
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)


def loss(model: GPT2LMHeadModel, ids: torch.Tensor) -> tuple[torch.Tensor, int]:
    with torch.autocast("cuda", torch.bfloat16, enabled=ids.is_cuda):
        return model(ids, labels=ids).loss, ids[:, 1:].numel()


elastic.fit(
    model,
    optimizer,
    data[4:],
    loss,
    steps=args.steps,
    global_batch_size=8,
    local_batch_size=2,
    scheduler=torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps),
    max_norm=1.0,
    validation=data[:4],
    on_end=lambda: model.save_pretrained("outputs/gpt2"),
)
