"""trl_programs.py SEED [TRAINER]: a random program for one of TRL's trainers, on a tiny model.

As a script, it lists its costly calls in `calls`, and injects the faults in the variable FAULTS.
"""

import asyncio
import dataclasses
import fcntl
import hashlib
import importlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import datasets
import numpy as np
import peft
import pyarrow.parquet
import tokenizers
import torch
import transformers
import trl
from harness import ELASTIC

WITH_ROLLOUTS = ["GRPO", "RLOO", "GMPO", "Distillation"]
LOSSES = ["grpo", "bnpo", "dr_grpo", "dapo", "cispo", "sapo", "luspo", "vespo"]
WORDS = ["<pad>", "<eos>", "user", "assistant", *"01234567"]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }} {{ m.content }} <eos> {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)
# A program takes one of each row, or none. It drops the fields that its trainer does not have.
ARGUMENTS = [
    [{"scale_rewards": "batch"}, {"scale_rewards": "none"}],
    [{"multi_objective_aggregation": "normalize_then_sum"}],
    [{"normalize_advantages": True}, {"reward_clip_range": (0.1, 0.9)}],
    [{"beta": 0.1}, {"beta": 0.3, "use_bias_correction_kl": False}],
    [{"importance_sampling_level": "sequence"}],
    [{"epsilon": 0.02, "epsilon_high": 0.03}, {"delta": 1.05}],
    [{"top_entropy_quantile": 0.6}, {"entropy_coef": 0.05}],
    [{"mask_truncated_completions": True}, {"off_policy_mask_threshold": 0.01}],
    [{"temperature": 0.8, "top_k": 10}, {"top_p": 0.95, "repetition_penalty": 1.2}],
    [{"pad_to_multiple_of": 4}, {"cast_lm_head_to_fp32": True}],
    [{"shuffle_dataset": False}, {"seed": 7}, {"data_seed": 3}],
    [{"gradient_checkpointing": True}],
    # A smaller epsilon would blow up the rounding errors of gradients that are zero.
    [{"optim": "adamw_torch", "learning_rate": 0.005, "adam_epsilon": 1e-3}],
    [{"max_grad_norm": 0.3}, {"lr_scheduler_type": "cosine", "warmup_steps": 2}],
    [{"logging_steps": 2}, {"logging_steps": 3, "logging_first_step": True}],
    [{"save_strategy": "steps", "save_steps": 3}, {"save_strategy": "epoch"}],
    [
        {"eval_strategy": "steps", "eval_steps": 3},
        {"eval_strategy": "steps", "eval_steps": 4, "eval_on_start": True},
        {"eval_strategy": "epoch", "num_generations_eval": 1},
    ],
    [{"log_completions": True, "num_completions_to_print": 1}],
]


def high_tokens(completion_ids, **_):
    return [sum(token**0.5 for token in ids) / 10 for ids in completion_ids]


def sometimes_none(completion_ids, answer, **_):
    pairs = zip(completion_ids, answer, strict=True)
    return [None if wanted % 3 == 0 else float(wanted in ids) for ids, wanted in pairs]


async def awaited(completions, **_):
    await asyncio.sleep(0)
    return [str(completion).count("3") / 2 for completion in completions]


def scheduled(completion_ids, trainer_state, **_):
    progress = trainer_state.global_step / trainer_state.max_steps
    return [len(ids) * (0.25 + progress) for ids in completion_ids]


def with_logs(completion_ids, answer, log_metric, log_extra, **_):
    log_extra("answer", answer)
    for ids in completion_ids:
        log_metric("first_token", ids[0])
        if len(ids) == 1:
            log_metric("empty", 1)
    return [ids[0] / 8 for ids in completion_ids]


def noisy(prompts, **_):
    return [random.random() + np.random.rand() + torch.rand(()).item() for _ in prompts]


def with_overrides(base):
    class Custom(base):
        def record(self, name, value):
            self._metrics["train" if self.model.training else "eval"][name].append(float(value))

        def _calculate_rewards(self, *args, **kwargs):
            rewards = super()._calculate_rewards(*args, **kwargs)
            self.record("best_reward", rewards[:, 0].max())
            return rewards - rewards[:, 0].mean() / 2

        def _generate_and_score_completions(self, inputs):
            batch = super()._generate_and_score_completions(inputs)
            batch["difficulty"] = torch.tensor([row["answer"] / 8 for row in inputs])
            batch["tags"] = ["x" * row["answer"] for row in inputs]
            self.record("difficulty", batch["difficulty"].std())
            return batch

        def compute_loss(self, model, inputs, *args, **kwargs):
            self.record("first_tag", len(inputs["tags"][0]))
            loss = super().compute_loss(model, inputs, *args, **kwargs)
            return loss * inputs["difficulty"].mean()

    if not hasattr(base, "_calculate_rewards"):
        del Custom._calculate_rewards
    return Custom


class Program:
    """What a seed chooses. The stock trainer draws other random numbers, so `noise` is optional."""

    def __init__(self, seed, trainer=None, *, noise=False):
        rng = random.Random(seed)
        (drawn,) = rng.choices(WITH_ROLLOUTS, [7, 1, 1, 1])
        self.trainer = trainer or drawn
        self.has_rollouts = self.trainer in WITH_ROLLOUTS
        self.tuning = rng.choice(["full", "peft_config", "PeftModel"])
        self.has_experts = rng.random() < 0.2
        self.is_chat = rng.random() < 0.5
        self.has_overrides = rng.random() < 0.3 and self.has_rollouts
        self.dropout = 0.1 if rng.random() < 0.4 and noise else 0.0
        extra = [sometimes_none, awaited, scheduled, with_logs, "judge"]
        self.rewards = [high_tokens, *rng.sample(extra, rng.randrange(4))]
        if rng.random() < 0.5 and noise:
            self.rewards.append(noisy)
        self.arguments = {}
        for row in ARGUMENTS:
            self.arguments |= rng.choice([{}, *row])
        if self.trainer == "GRPO":
            self.arguments["loss_type"] = LOSSES[seed % len(LOSSES)]
        if rng.random() < 0.5:
            self.arguments["reward_weights"] = [1.5, 0.5, -0.25, 2.0, 1.0][: len(self.rewards)]
        self.choose_sizes(rng)

    def choose_sizes(self, rng):
        while True:
            size, group = rng.choices([2, 3, 4], k=2)
            accumulation = rng.choice([1, 2, 3, 3, 4, 4])
            micro_batches = rng.choice([1, 2, 3, 4, 6])
            iterations = rng.choice([1, 1, 2, 3])
            if self.trainer not in ("GRPO", "RLOO", "GMPO"):
                micro_batches = accumulation
                group = iterations = 1
            rows = size * micro_batches
            # The steps that train on one generation batch.
            self.period, rest = divmod(micro_batches * iterations, accumulation)
            if rows % group == 0 and rest == 0 and self.period <= 3:
                break
        self.rollout_batches = min(rows, rng.choice([1, 2, 3, 3, 4, 5, 8]))
        batches = rng.choice([2, 3])
        self.prompts = batches * rows // group + rng.randrange(rows // group)
        epochs = round(7 / (batches * self.period))
        self.arguments |= rng.choice([{"max_steps": 7}, {"num_train_epochs": epochs}])
        self.arguments |= {
            "per_device_train_batch_size": size,
            "per_device_eval_batch_size": 2 * group,
            "gradient_accumulation_steps": accumulation,
            "steps_per_generation": micro_batches,
            "num_iterations": iterations,
            "num_generations": group,
        }

    def dataset(self, count):
        rng = random.Random(count)

        def text(role):
            content = " ".join(rng.choices(WORDS[4:], k=rng.randint(1, 5)))
            return [{"role": role, "content": content}] if self.is_chat else f" {content} "

        rows = [{"prompt": text("user"), "answer": rng.randrange(4, 12)} for _ in range(count)]
        if self.trainer == "KTO":
            for index, row in enumerate(rows):
                row.update(completion=text("assistant"), label=index % 2 == 0)
        return datasets.Dataset.from_list(rows)

    def save_models(self):
        """Into the current folder, from which `build` loads them."""
        ids = {word: index for index, word in enumerate(WORDS)}
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel(ids, "<pad>"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
        tokenizer = transformers.PreTrainedTokenizerFast(
            tokenizer_object=words, pad_token="<pad>", eos_token="<eos>", chat_template=TEMPLATE
        )
        sizes = {"vocab_size": len(WORDS), "hidden_size": 16, "intermediate_size": 16}
        sizes |= {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2}
        sizes |= {"pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None, "num_labels": 1}
        sizes |= {"initializer_range": 0.15, "attention_dropout": self.dropout}
        config = transformers.LlamaConfig(**sizes)
        if self.has_experts:
            config = transformers.MixtralConfig(**sizes, num_local_experts=3)
        torch.manual_seed(0)
        for name in ("policy", "teacher", "judge"):
            head = "SequenceClassification" if name == "judge" else "CausalLM"
            model = getattr(transformers, f"AutoModelFor{head}").from_config(config)
            # In float32, a score's last bit depends on its batch, and TRL counts exact ties.
            is_exact = name == "judge" and not self.has_experts
            (model.double() if is_exact else model).save_pretrained(name)
            tokenizer.save_pretrained(name)

    def trl_class(self, suffix):
        name = self.trainer + suffix
        if hasattr(trl, name):
            return getattr(trl, name)
        return getattr(importlib.import_module(f"trl.experimental.{self.trainer.lower()}"), name)

    def inputs(self):
        """The arguments of the trainer's constructor."""
        settings = {"optim": "sgd", "learning_rate": 0.1, "max_completion_length": 5}
        settings |= {"use_cpu": True, "bf16": False, "gradient_checkpointing": False}
        settings |= {"logging_steps": 1, "save_strategy": "no", "disable_tqdm": True}
        settings |= self.arguments
        config = self.trl_class("Config")
        fields = {field.name for field in dataclasses.fields(config)}
        inputs = {
            "model": "policy",
            "args": config("out", **{name: settings[name] for name in fields & settings.keys()}),
            "processing_class": transformers.AutoTokenizer.from_pretrained("policy"),
            "train_dataset": self.dataset(self.prompts),
            "eval_dataset": self.dataset(3),
        }
        if "reward_weights" in fields:
            inputs["reward_funcs"] = list(self.rewards)
        if "teacher_model_name_or_path" in fields:
            inputs["teacher_model"] = "teacher"
        lora = peft.LoraConfig(
            r=2,
            target_modules=["q_proj", "v_proj"],
            lora_dropout=self.dropout,
            task_type="CAUSAL_LM",
        )
        if self.tuning == "peft_config":
            inputs["peft_config"] = lora
        elif self.tuning == "PeftModel":
            lora.init_lora_weights = False
            base = transformers.AutoModelForCausalLM.from_pretrained("policy")
            inputs["model"] = peft.get_peft_model(base, lora)
        return inputs

    def build(self, *, is_stock=False):
        kind = self.trl_class("Trainer")
        if self.has_overrides:
            kind = with_overrides(kind)
        if not is_stock:
            import elastic

            options = {"rollout_batches": self.rollout_batches} if self.has_rollouts else {}
            kind = elastic.hf(kind, **options)
        transformers.set_seed(0)
        return kind(**self.inputs())


def weights_of(trainer):
    return torch.cat([weight.detach().flatten() for weight in trainer.model.parameters()])


def records_of(trainer):
    """Its logs, tables and checkpoint names. Of a time, only the presence counts."""
    logs = [
        {key: value > 0 if key == "step_time" else value for key, value in entry.items()}
        for entry in trainer.state.log_history
    ]
    tables = {
        path.name: pyarrow.parquet.read_table(path).to_pydict()
        for path in Path("out").glob("completions/*")
    }
    saved = sorted(path.name for path in Path("out").glob("checkpoint-*"))
    text = json.dumps({"logs": logs, "tables": tables, "saved": saved})
    # As a string, NaN equals itself.
    return json.loads(text, parse_constant=str)


def reach(phase, step):
    """Numbers this call among those of all ranks, and injects the fault that FAULTS has for it."""
    with open("calls", "a") as calls:
        fcntl.flock(calls, fcntl.LOCK_EX)
        prefix = f"{phase}.{step}."
        call = prefix + str(Path("calls").read_text().count(prefix))
        print(call, file=calls)
    if fault := json.loads(os.getenv("FAULTS", "{}")).get(call):
        Path(f"fault-{call}").touch()
        if fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        subprocess.run([ELASTIC, *fault.split()], check=True)
        # The command must reach the workers before this step ends.
        time.sleep(0.3)


def main(seed, name=None):
    assert trl.__version__ == os.getenv("TRL_VERSION", trl.__version__)
    program = Program(int(seed), name, noise=True)

    def in_phase(phase):
        reach(phase if trainer.model.training else "evaluation", trainer.state.global_step)

    def in_forward(module, args, kwargs):
        if kwargs.get("use_cache") and not torch.is_grad_enabled():
            in_phase("generation")
        else:
            in_phase("micro-batch" if torch.is_grad_enabled() else "scoring")

    def reward(**columns):
        in_phase("rewards")
        return high_tokens(**columns)

    program.rewards[0] = reward
    trainer = program.build()
    for model in filter(None, [trainer.model, getattr(trainer, "ref_model", None)]):
        model.get_decoder().register_forward_pre_hook(in_forward, with_kwargs=True)
    trainer.train()
    digest = hashlib.sha256(weights_of(trainer).numpy()).hexdigest()
    Path("result.json").write_text(json.dumps(records_of(trainer) | {"weights": digest}))


if __name__ == "__main__":
    main(*sys.argv[1:])
