"""An ordinary QLoRA script, but for the line with `elastic.hf`."""

from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig, prepare_model_for_kbit_training
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig
from trl.trainer.sft_config import SFTConfig
from trl.trainer.sft_trainer import SFTTrainer

import elastic

args = SFTConfig(
    "out",
    max_steps=6,
    per_device_train_batch_size=2,
    bf16=True,
    gradient_checkpointing=True,
    dataloader_num_workers=1,
    save_steps=2,
)
quantization = BitsAndBytesConfig(  # type: ignore[no-untyped-call]
    load_in_4bit=True,
    bnb_4bit_quant_type="nf4",
    bnb_4bit_use_double_quant=True,
    bnb_4bit_compute_dtype=torch.bfloat16,
)
tokenizer = AutoTokenizer.from_pretrained("base")
model: Any = AutoModelForCausalLM.from_pretrained(
    "base", quantization_config=quantization, device_map="auto"
)
trainer = elastic.hf(SFTTrainer, devices=2)(
    model=prepare_model_for_kbit_training(model),  # type: ignore[no-untyped-call]
    args=args,
    train_dataset=Dataset.from_list([{"text": f"{n} + 1 = {n + 1}"} for n in range(32)]),
    processing_class=tokenizer,
    peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
)
trainer.train()
trainer.save_model("result")
print(model(**tokenizer("1 + 1 =", return_tensors="pt").to("cuda")).logits[0, -1].argmax())
