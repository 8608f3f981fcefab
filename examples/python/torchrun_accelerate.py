"""A plain Accelerate script: elastic accelerate launch torchrun_accelerate.py"""

import os

import torch
from accelerate import Accelerator

has_gpu = torch.cuda.is_available()
has_default = os.environ.get("ACCELERATE_MIXED_PRECISION", "no") == "no"
precision = "bf16" if has_gpu and has_default else None
accelerator = Accelerator(cpu=not has_gpu, mixed_precision=precision)
model, done = torch.nn.Linear(16, 16), 0
if os.path.exists("checkpoint.pt"):
    done, weights = torch.load("checkpoint.pt", map_location="cpu")
    model.load_state_dict(weights)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))

for step in range(done + 1, 301):
    inputs = torch.randn(32, 16, device=accelerator.device)
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.flip(1))
    accelerator.backward(loss)
    optimizer.step()
    optimizer.zero_grad()
    if step % 10 == 0 and accelerator.is_main_process:
        torch.save((step, accelerator.get_state_dict(model)), "checkpoint.tmp")
        os.replace("checkpoint.tmp", "checkpoint.pt")
        print(f"step {step} on {accelerator.num_processes} ranks: loss {loss.item():.5f}")
accelerator.wait_for_everyone()
accelerator.end_training()
