"""The script of the stopped `elastic.hf` job. It writes the trainer's log to history.json."""

import json
import os
import time
from pathlib import Path

import torch
import transformers
from torch import Tensor, nn

import elastic


def pattern(*shape: int) -> Tensor:
    """Exact values. The initial weights and the data identify the job, on any CPU."""
    return (torch.arange(torch.Size(shape).numel()) * 37 % 61 - 30).view(shape) / 64


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(8, 16), nn.Linear(16, 2)])
        self.load_state_dict({name: pattern(*it.shape) for name, it in self.state_dict().items()})

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        if self.training:
            time.sleep(float(os.environ.get("STEP_SECONDS", 0)))
        outputs = self.layers[1](self.layers[0](inputs).relu())
        return {"loss": nn.functional.mse_loss(outputs, labels)}


def rows(count: int) -> list[dict[str, Tensor]]:
    return [{"inputs": row[:8], "labels": row[8:]} for row in pattern(count, 10)]


arguments = transformers.TrainingArguments(
    output_dir="model",
    max_steps=20,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    warmup_steps=2,
    weight_decay=0.1,
    logging_steps=2,
    eval_strategy="steps",
    eval_steps=5,
    save_steps=5,
    save_total_limit=1,
    metric_for_best_model="loss",
    disable_tqdm=True,
    use_cpu=True,
)
stopper = transformers.EarlyStoppingCallback(3)
kind = elastic.hf(transformers.Trainer)
trainer = kind(Model(), arguments, None, rows(30), rows(6), callbacks=[stopper])
trainer.train()
Path("history.json").write_text(json.dumps(trainer.state.log_history))
