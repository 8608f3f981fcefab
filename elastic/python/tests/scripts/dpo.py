"""An ordinary DPO script, but for the line with `elastic.hf`. TRL loads the reference model."""

from typing import Any

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl.trainer.dpo_config import DPOConfig
from trl.trainer.dpo_trainer import DPOTrainer

import elastic

tokenizer = AutoTokenizer.from_pretrained("base")
model: Any = AutoModelForCausalLM.from_pretrained("base", dtype=torch.bfloat16, device_map="auto")
pairs = [{"prompt": f"{n} + 1 =", "chosen": f" {n + 1}", "rejected": f" {n}"} for n in range(32)]
trainer = elastic.hf(DPOTrainer, devices=2)(
    model=model,
    args=DPOConfig("out", max_steps=6, per_device_train_batch_size=2, bf16=True, save_steps=2),
    train_dataset=Dataset.from_list(pairs),
    processing_class=tokenizer,
)
trainer.train()
trainer.save_model("result")
print(model(**tokenizer("1 + 1 =", return_tensors="pt").to("cuda")).logits[0, -1].argmax())
