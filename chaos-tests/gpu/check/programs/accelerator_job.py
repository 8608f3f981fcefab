"""A loop with `elastic.Accelerator`, over a transformers model with dropout."""

import json
import sys
from pathlib import Path
from typing import Any

import torch
import transformers

import elastic

job = json.loads(Path(sys.argv[1]).read_text())
library: Any = transformers
precision = "bf16" if elastic.device().type == "cuda" else "no"
accelerator = elastic.Accelerator(devices=2, mixed_precision=precision)
options = {"dtype": torch.float32, "attention_dropout": 0.1}
model = library.AutoModelForCausalLM.from_pretrained(job["model"], **options).train()
collate = library.DataCollatorForSeq2Seq(library.AutoTokenizer.from_pretrained(job["model"]))
chats: Any = [json.loads(line) for line in Path(job["data"]).read_text().splitlines()]
# Two epochs of two batches in a step.
chats = chats[: job["steps"] * 2]
loader: Any = torch.utils.data.DataLoader(chats, batch_size=2, shuffle=True, collate_fn=collate)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for _ in accelerator.epochs(2):
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch).loss)
            optimizer.step()
            optimizer.zero_grad()
