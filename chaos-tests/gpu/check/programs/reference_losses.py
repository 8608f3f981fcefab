"""Trains with transformers in float32, on all chats in every step, and writes `losses.json`."""

import json
import sys
from pathlib import Path
from typing import Any

import torch
import transformers

job = json.loads(Path(sys.argv[1]).read_text())
library: Any = transformers
device = "cuda" if torch.cuda.is_available() else "cpu"
options = {"dtype": torch.float32, "attn_implementation": "eager"}
model = library.AutoModelForCausalLM.from_pretrained(job["model"], **options).to(device)
collate = library.DataCollatorForSeq2Seq(library.AutoTokenizer.from_pretrained(job["model"]))
batch = collate([json.loads(line) for line in Path(job["data"]).read_text().splitlines()]).to(
    device
)
optimizer = torch.optim.AdamW(model.parameters(), job["rate"], (0.9, 0.95), weight_decay=0)
losses = []
for _ in range(job["steps"]):
    optimizer.zero_grad()
    loss = model(**batch).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    losses.append(loss.item())
Path("losses.json").write_text(json.dumps(losses))
