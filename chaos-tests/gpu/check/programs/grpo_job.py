"""TRL's `GRPOTrainer` under `elastic.hf`. It rewards words with even numbers."""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from trl.trainer.grpo_config import GRPOConfig
from trl.trainer.grpo_trainer import GRPOTrainer

import elastic


def even_share(completion_ids: list[list[int]], **_: Any) -> list[float | None]:
    return [sum(token % 2 == 0 for token in ids) / len(ids) for ids in completion_ids]


job = json.loads(Path(sys.argv[1]).read_text())
is_on_gpu = elastic.device().type == "cuda"
settings = GRPOConfig(
    output_dir="saved",
    max_steps=job["steps"],
    learning_rate=1e-3,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    num_generations=4,
    max_completion_length=6,
    save_strategy="no",
    disable_tqdm=True,
    use_cpu=not is_on_gpu,
    bf16=is_on_gpu,
)
torch.manual_seed(0)
prompts = [{"prompt": " ".join([f"w{100 + n}"] * (1 + n % 5))} for n in range(100)]
trainer = elastic.hf(GRPOTrainer, rollout_batches=2)(
    model=job["model"],
    reward_funcs=even_share,
    args=settings,
    train_dataset=Dataset.from_list(prompts),
    peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
)
trainer.train()
