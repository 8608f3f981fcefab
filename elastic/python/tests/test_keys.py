"""A printed configuration trains the same job, and no key is ignored in silence."""

import random
import re
import subprocess
from pathlib import Path

import pytest
from commands import elastic, printed, result, write_model, write_records
from harness import ELASTIC, ROOT

TUNE = "finetune model --data data.jsonl --train.epochs 1"
PRETRAIN = (
    "pretrain tiny-llama-1.1b --data text.txt --tokenizer_dir model --model.dim 32 "
    "--model.n_layers 1 --model.n_heads 2 --model.n_kv_heads 2 --model.hidden_dim 32 "
    "--model.vocab_size 264 --train.max_seq_length 16 --train.max_tokens 256 "
    "--train.global_batch_size 4 --train.micro_batch_size 2 --eval.max_iters 1"
)
# Of each list, a command gets one entry.
COMMON = [
    ["", "--devices 2"],
    ["", "--precision bf16-mixed"],
    ["", "--train.lr_warmup_steps 1", "--optimizer SGD"],
    ["", "--seed 3", "--parallelism.sharding auto"],
]
TUNING = [
    ["", "--lora_r 0", "--quantize bnb.nf4", "--lora_head true", "--model.vocab_size 272"],
    ["--train.global_batch_size 4", "--sft.examples_per_step 8", "--sft.no_packing"],
    ["", "--train.max_seq_length 40", "--train.max_steps 2"],
    ["", "--data.prompt_style alpaca --train.max_seq_length 256", "--data.val_split_fraction 0"],
]


@pytest.fixture(autouse=True)
def files(sandbox: None) -> None:
    write_model()
    write_records()
    Path("text.txt").write_text(" ".join(map(str, range(3000))))


def check_printed(seed: int) -> None:
    draw = random.Random(seed)
    command, choices = (PRETRAIN, COMMON) if seed % 4 == 3 else (TUNE, COMMON + TUNING)
    line = " ".join([command, *map(draw.choice, choices)])
    Path("job.toml").write_text(printed(line))
    direct = result(elastic(f"{line} --out_dir direct-{seed}"))
    assert result(elastic(f"run --standalone 1 job.toml --dump-folder {seed}")) == direct, line
    short = subprocess.check_output([ELASTIC, *line.split(), "--print-job"], text=True)
    assert short.count("\n") < 80, short
    Path("job.toml").write_text(short)
    assert result(elastic(f"run --standalone 1 job.toml --dump-folder short-{seed}")) == direct, (
        line
    )


def test_a_printed_configuration_trains_the_same_job() -> None:
    check_printed(2)


def test_campaign_more_printed_configurations() -> None:
    for seed in range(3, 20):
        check_printed(seed)


PLAIN = {
    "model.dim": "32",
    "model.hidden_dim": "32",
    "model.n_layers": "2",
    "training.dataset_path": "text.txt",
    "training.seq_len": "32",
    "training.local_batch_size": "2",
    "training.global_batch_size": "4",
    "training.steps": "5",
    "training.max_norm": "0.01",
    "lr_scheduler.warmup_steps": "1",
    "checkpoint.enable": "false",
}
SFT = {"sft.enable": "true", "training.dataset_path": "data.jsonl", "training.seq_len": "256"}
JOBS = [
    PLAIN,
    PLAIN | {"optimizer.name": "SGD", "lr_scheduler.decay_ratio": "0"},
    PLAIN | {"optimizer.name": "Muon", "model.name": "gemma2"},
    PLAIN | {"model.name": "deepseek_v3"},
    PLAIN | {"model.name": "gpt2"},
    PLAIN | SFT | {"lora.r": "2"},
]
# Another value for the keys whose range does not suggest one.
VALUES = {
    "model.name": "qwen3",
    "model.flavor": "debugmodel",
    "model.vocab_size": "300",
    "model.padding_idx": "32",
    "model.max_seq_len": "64",
    "model.rope_theta": "50",
    "model.sliding_rope_theta": "50",
    "model.converters": "float8",
    "model.moe_layers": "0",
    "model.sliding_layers": "1",
    "model.nope_layers": "1",
    "model.longrope_short_factor": "2,2",
    "model.longrope_long_factor": "2,2",
    "lora.target_modules": "o_proj",
    "lora.trainable_token_indices": "32:40",
    "quantize.linear.float8.filter_fqns": "output",
    "optimizer.param_groups": "'*norm.weight lr_scale=2'",
    "training.batch_size_schedule": "0:2",
    "training.mixture_schedule": "'1: 1'",
    "training.dataset_text_key": "output",
    "training.seq_len": "200",
    "training.global_batch_size": "6",
    "training.local_batch_size": "1",
    "sft.val_split_fraction": "0.2",
    "sft.columns": "input=text",
    "sft.chat_template": "model/chat_template.jinja",
}
# Their effect shows only in failures, or in runs that are longer or have several ranks.
UNOBSERVED = "job.script_fingerprint model.footprint training.spike_sigma elastic.reduction"
# Kernels of these sizes often give the same bits on another number of threads.
UNOBSERVED += " elastic.compute_threads"
# Values that rightly leave the weights of one of the jobs as they are, and why.
SAME_RESULT = {
    (1, "lr_scheduler.decay_ratio", "0.005"): "of five steps, none decays",
    (1, "training.local_batch_size", "1"): "SGD's tiny updates hide the order of a sum",
    (2, "model.sliding_layers", "1"): "the window is longer than a sequence",
    (5, "model.padding_idx", "32"): "LoRA freezes the embedding",
    (5, "sft.prompt_style", "alpaca"): "without a chat template, auto is alpaca",
}


def other_values() -> list[tuple[str, str]]:
    """The keys that affect results, from `--help`, each with values to try."""
    found = []
    page = (ROOT / "docs/reference/configuration.md").read_text()
    scopes = dict(re.findall(r"(?m)^\| `([\w.]+)` \| .*? \| .*? \| (\w+) \|", page))
    listed = elastic("run --help").replace(" | ", ", ")
    for key, kind, default in re.findall(
        r"(?m)^  --(\w+\.[\w.]+)  \((.*); default (.*)\)$", listed
    ):
        # The page lists the architecture's keys without a table.
        scope = scopes.get(key, "fixed")
        if (
            scope not in ("fixed", "reconfigure")
            and not key.startswith("sft.")
            and key not in VALUES
        ) or key in UNOBSERVED.split():
            continue
        if key in VALUES:
            values = [VALUES[key]]
        elif re.fullmatch(r"[\w-]+( ?, [\w-]+)+", kind):
            values = [it for it in re.split(" ?, ", kind) if it != default.strip('"')]
        else:
            values = ["0.005", "2", "4"]
        found += [(key, value) for value in values]
    assert len(found) > 200, "the help has another form"
    return found


def check_effects(seed: int, count: int) -> None:
    draw, silent = random.Random(seed), []
    digests: dict[int, tuple[int, str]] = {}

    def train(keys: dict[str, str]) -> str:
        flags = " ".join(f"--{key}={value}" for key, value in keys.items())
        return elastic(f"run --standalone 1 --fresh {flags}", None)

    def values(keys: dict[str, str]) -> str:
        flags = " ".join(f"--{key}={value}" for key, value in keys.items())
        return re.sub(r" *#.*", "", printed(f"run --fresh {flags}"))

    def is_ignored(job: int, key: str, value: str) -> bool:
        keys = JOBS[job] | {key: value}
        said = train(keys)
        if said.endswith("refused") or re.search(f"no effect[^\n]*{key}|{key} has no effect", said):
            return False
        if job not in digests:
            digests[job] = result(train(JOBS[job]))
        return result(said) == digests[job] and values(keys) != values(JOBS[job])

    tried = other_values()
    for job, (key, value) in draw.sample(
        [(n, it) for n in range(len(JOBS)) for it in tried], count
    ):
        if (job, key, value) in SAME_RESULT:
            continue
        # One value of a model's key may be the one that its flavor has anyway.
        others = [it for name, it in tried if name == key and it != value and "model." in key]
        if all(is_ignored(job, key, it) for it in [value, *others[-1:]]):
            silent.append(f"{key} = {value} in job {job}")
    assert not silent, "\n".join(silent)


def test_a_key_has_an_effect_or_a_note() -> None:
    check_effects(0, 4)


def test_campaign_more_keys_have_an_effect_or_a_note() -> None:
    check_effects(0, 12)
    check_effects(1, 150)
