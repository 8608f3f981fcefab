"""TRL's GRPOTrainer with one changed line. It teaches a chat model to give a sum and then stop.

elastic run --standalone 3 grpo.py
"""

import re

from datasets import Dataset
from peft import LoraConfig
from trl.trainer.grpo_config import GRPOConfig
from trl.trainer.grpo_trainer import GRPOTrainer

import elastic

Chat = list[dict[str, str]]


def question(a: int, b: int) -> Chat:
    return [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": f"What is {a} + {b}?"},
    ]


def ends_with_sum(completions: list[Chat], total: list[int], **_: object) -> list[float | None]:
    answers = [chat[0]["content"].strip() for chat in completions]
    pairs = zip(answers, total, strict=True)
    return [float(bool(re.search(rf"\b{value}\.?$", answer))) for answer, value in pairs]


rows = [{"prompt": question(a, b), "total": a + b} for a in range(1, 10) for b in range(1, 10)]
args = GRPOConfig(
    output_dir="outputs/grpo",
    max_steps=10,
    learning_rate=1e-3,
    per_device_train_batch_size=6,
    gradient_accumulation_steps=3,
    num_generations=6,
    max_completion_length=12,
    logging_steps=2,
    gradient_checkpointing=False,
    use_cpu=elastic.device().type == "cpu",
    bf16=elastic.device().type == "cuda",
)

# Was: trainer = GRPOTrainer(...)
trainer = elastic.hf(GRPOTrainer, rollout_batches=3, save_frozen_weights=False)(
    model="HuggingFaceTB/SmolLM2-135M-Instruct",
    reward_funcs=ends_with_sum,
    args=args,
    train_dataset=Dataset.from_list(rows),
    peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
)
trainer.train()
trainer.save_model()
rewards = [entry["reward"] for entry in trainer.state.log_history if "reward" in entry]
print("mean rewards:", *(f"{reward:.2f}" for reward in rewards))
