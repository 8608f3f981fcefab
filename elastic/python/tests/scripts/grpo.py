"""A tiny GRPO job. Each generation batch lasts two steps.

It appends the ID of its process to `PHASE-STEP.calls` when it enters a phase after that step. It
stays busy there while `PHASE-STEP.hold` exists, and one process hangs if `PHASE-STEP.hang` does.
"""

import os
import random
import time
from contextlib import suppress
from pathlib import Path

import datasets
import peft
import tokenizers
import torch
import transformers
import trl

import elastic


def reach(phase, step):
    with open(f"{phase}-{step}.calls", "a") as calls:
        print(os.getpid(), file=calls)
    with suppress(FileNotFoundError):
        Path(f"{phase}-{step}.hang").unlink()
        time.sleep(3600)
    with suppress(FileNotFoundError):
        while True:
            Path(f"{phase}-{step}.hold").read_bytes()
            time.sleep(0.05)


def reward(completion_ids, trainer_state, **_):
    reach("rewards", trainer_state.global_step)
    return [sum(ids) / 50 + random.random() for ids in completion_ids]


def build(kind=trl.GRPOTrainer, options=None, given=None, **arguments):
    words = {word: index for index, word in enumerate(["<pad>", "<eos>", *"0123456789"])}
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "<pad>"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, pad_token="<pad>", eos_token="<eos>"
    )
    torch.manual_seed(0)
    sizes = dict(hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
    config = transformers.LlamaConfig(vocab_size=12, eos_token_id=1, bos_token_id=None, **sizes)
    model = transformers.LlamaForCausalLM(config)

    def before_pass(module, args, kwargs):
        # After the first token, so that a part is held in the middle of its random numbers.
        if kwargs["input_ids"].shape[1] == 1 and kwargs["position_ids"][0, 0] == 2:
            reach("generation" if module.training else "evaluation", trainer.state.global_step)
        elif torch.is_grad_enabled():
            reach("training", trainer.state.global_step)

    model.model.register_forward_pre_hook(before_pass, with_kwargs=True)
    defaults = dict(
        per_device_train_batch_size=4,
        gradient_accumulation_steps=4,
        num_generations=4,
        num_iterations=2,
        beta=0.04,
        max_completion_length=5,
        max_steps=8,
        learning_rate=0.01,
        logging_steps=1,
        eval_strategy="steps",
        eval_steps=7,
        save_strategy="no",
        bf16=False,
        use_cpu=elastic.device().type == "cpu",
        disable_tqdm=True,
    )
    data = datasets.Dataset.from_list([{"prompt": f"{n // 4} {n % 4}"} for n in range(12)])
    parts = dict(
        model=model,
        reward_funcs=reward,
        args=trl.GRPOConfig("out", **defaults | arguments),
        train_dataset=data,
        eval_dataset=data.select(range(4)),
        processing_class=tokenizer,
        peft_config=peft.LoraConfig(r=2, task_type="CAUSAL_LM"),
    )
    trainer = elastic.hf(kind, **{"rollout_batches": 2} | (options or {}))(**parts | (given or {}))
    return trainer


class Cooling(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        trainer.generation_config.temperature *= 0.8
        trainer.reward_weights *= -1


if __name__ == "__main__":
    trainer = build()
    trainer.add_callback(Cooling())
    trainer.train()
    history = trainer.state.log_history
    print(
        "logs:", [[entry.get(name) for name in ("reward", "kl", "num_tokens")] for entry in history]
    )
