"""too_large.py replicated|sharded: after step 3, TOO_LARGE=training|evaluation asks for 1 PB."""

import os
import sys

import torch
import transformers

import elastic

transformers.set_seed(0)
config = transformers.LlamaConfig(
    vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2
)
rows = [{"input_ids": [n % 32] * 4, "labels": [n % 32] * 4} for n in range(32)]
place = os.environ.get("TOO_LARGE")


class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, *args, **kwargs):
        if self.state.global_step == 3 and place == (
            "training" if model.training else "evaluation"
        ):
            torch.empty(1 << 48)
        return super().compute_loss(model, inputs, *args, **kwargs)


args = transformers.TrainingArguments(
    "out",
    max_steps=5,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    eval_strategy="steps",
    eval_steps=3,
    save_strategy="no",
    report_to=[],
)
elastic.hf(Trainer, shard=sys.argv[1] == "sharded")(
    model=transformers.LlamaForCausalLM(config), args=args, train_dataset=rows, eval_dataset=rows
).train()
