"""After step 3, TOO_LARGE=training|body asks for 1 PB."""

import os

import torch
from torch.utils.data import DataLoader

import elastic

place = os.environ.get("TOO_LARGE")
torch.manual_seed(0)
accelerator = elastic.Accelerator(gradient_accumulation_steps=2)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.AdamW(model.parameters())
loader = DataLoader(torch.arange(20.0).view(10, 2))
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
steps = 0
for _ in accelerator.epochs(1):
    for batch in loader:
        with accelerator.accumulate(model):
            if steps == 3 and place == "training":
                torch.empty(1 << 48)
            accelerator.backward(model(batch).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            steps += 1
            if steps == 3 and place == "body":
                torch.empty(1 << 48)
