"""elastic with its default settings, beside other trainers with the best that we have found."""

import json
import os
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from importlib.resources import files
from importlib.util import find_spec

from . import inputs
from .bench import Bench, Group, Json, NotRun, Process, Row, free_address, with_keys
from .bits import FLOAT8
from .stopwatch import SAVED, Trainer, measure

# More than any row takes, so that none reaches its final save.
STEPS = 1000
# A checkpoint of all weights has 24 GB, and elastic refuses a default number that exceeds the disk.
FEW_CHECKPOINTS = "--checkpoint.keep_latest_k=2"


@dataclass(frozen=True)
class Pretraining:
    """A Llama of this shape, with so many sequences in a step and in a micro-batch."""

    dim: int = 4096
    hidden_dim: int = 14336
    n_layers: int = 8
    n_heads: int = 32
    n_kv_heads: int = 8
    vocab_size: int = 32064
    seq_len: int = 8192
    global_batch_size: int = 8
    local_batch_size: int = 1
    is_float8: bool = False
    is_restarted: bool = False

    def sized_for(self, bench: Bench) -> "Pretraining":
        if not bench.machine.is_small:
            return self
        shape: Json = {"dim": 64, "hidden_dim": 256, "n_layers": 1, "n_heads": 2, "n_kv_heads": 1}
        return replace(self, **shape, seq_len=64)

    def keys(self) -> list[str]:
        shape = "dim", "hidden_dim", "n_layers", "n_heads", "n_kv_heads", "vocab_size"
        keys = [f"--model.{key}={getattr(self, key)}" for key in shape]
        return [*keys, *self.shared_keys(), "--model.flavor=8B"]

    def shared_keys(self) -> list[str]:
        """The keys that torchtitan has too."""
        batch = "seq_len", "global_batch_size", "local_batch_size"
        keys = [f"--training.{key}={getattr(self, key)}" for key in batch]
        keys += ["--training.mixed_precision_param=bfloat16", f"--training.steps={STEPS}"]
        keys += ["--optimizer.lr=1e-4", "--lr_scheduler.warmup_steps=10"]
        keys += [f"--checkpoint.interval={SAVED}"] * self.is_restarted
        return keys + FLOAT8.split() * self.is_float8


@dataclass(frozen=True)
class Finetune:
    """Every step has the same chats, so all steps do the same work."""

    base: str = "8b"
    has_lora: bool = True
    is_nf4: bool = False
    lengths: tuple[int, ...] = tuple(inputs.chat_lengths(16, 300))
    # The chats in a micro-batch of the engine, if not the starter's number.
    local_batch_size: int | None = None
    is_restarted: bool = False

    @property
    def max_length(self) -> int:
        return max(inputs.MAX_LENGTH, *self.lengths)

    def sized_for(self, bench: Bench) -> "Finetune":
        short = tuple(4 + length // 32 for length in self.lengths)
        return replace(self, lengths=short) if bench.machine.is_small else self


def has_committed(process: Process) -> bool:
    return f"checkpoint of step {SAVED} committed" in process.output()


def time_elastic(bench: Bench, job: Sequence[object], tokens: int, is_restarted: bool) -> Json:
    """Also gives what `elastic plan` says of the job on this GPU."""
    command = bench.node(free_address(), "out", *job)
    has_saved = has_committed if is_restarted else None
    figures = measure(bench, Trainer(command, tokens, has_saved=has_saved, has_equal_bits=True))
    bench.close()
    if bench.machine.device == "cuda":
        size = "--elastic.device=cuda", "--nodes=1", "--gpus-per-node=1"
        output = bench.run("plan", bench.elastic("plan", "--json", *size, *job))
        figures |= planned(json.JSONDecoder().raw_decode(output, output.index("{\n"))[0])
    return figures


def planned(plan: Json) -> Json:
    step = plan.get("estimated_step") or {}
    # A script's plan has its activations apart.
    parts = ("device_bytes_per_rank_without_activations", "estimated_activation_bytes")
    size = plan.get("device_bytes_per_rank") or sum(plan.get(it) or 0 for it in parts) or None
    return {"planned_seconds": step.get("seconds"), "planned_bytes": size, "plan": plan}


def pretrain_engine(job: Pretraining, bench: Bench) -> Json:
    job = job.sized_for(bench)
    keys = [*job.keys(), f"--training.dataset_path={inputs.corpus(bench)}/tokens", FEW_CHECKPOINTS]
    return time_elastic(bench, keys, job.global_batch_size * job.seq_len, job.is_restarted)


def pretrain_torchtitan(job: Pretraining, bench: Bench) -> Json:
    if not (find_spec("torchtitan") and bench.machine.device == "cuda"):
        raise NotRun("needs torchtitan and a GPU")
    job, corpus = job.sized_for(bench), inputs.corpus(bench)
    keys = [*job.shared_keys(), f"--model.hf_assets_path={corpus}/tokenizer"]
    keys += ["--training.dataset=c4_test", f"--training.dataset_path={corpus}/text"]
    keys += ["--compile.enable", "--activation_checkpoint.mode=none", "--metrics.log_freq=1"]
    keys += ["--job.dump_folder=out", "--checkpoint.async_mode=async"]
    keys += ["--checkpoint.enable"] * job.is_restarted
    host, port = free_address().split(":")
    variables = {"MASTER_ADDR": host, "MASTER_PORT": port, "WORLD_SIZE": "1", "RANK": "0"}
    # As its own launch script sets it.
    variables |= {"LOCAL_RANK": "0", "PYTORCH_ALLOC_CONF": "expandable_segments:True"}
    index = bench.folder / f"out/checkpoint/step-{SAVED}/.metadata"
    has_saved = (lambda _: index.exists()) if job.is_restarted else None
    command = bench.python("torchtitan_job", {"shape": vars(job), "arguments": keys})
    tokens = job.global_batch_size * job.seq_len
    return measure(bench, Trainer(command, tokens, variables, has_saved))


def finetune_starter(job: Finetune, bench: Bench) -> Json:
    job = job.sized_for(bench)
    chats = inputs.write_chats(bench.folder, list(job.lengths))
    file = inputs.starter(bench, inputs.model(bench, job.base), chats, job.has_lora)
    keys = [f"--training.steps={STEPS}", f"--training.global_batch_size={len(job.lengths)}"]
    keys += [f"--training.seq_len={job.max_length}"] * (job.max_length > inputs.MAX_LENGTH)
    # The starter's step has more chats than some of these jobs'.
    [chosen] = re.findall(r"local_batch_size = (\d+)", file.read_text())
    size = job.local_batch_size or min(int(chosen), len(job.lengths))
    keys += [f"--training.local_batch_size={size}"]
    keys += ["--quantize.base=nf4"] * job.is_nf4
    keys += ["--optimizer.lr=2e-5", FEW_CHECKPOINTS] * (not job.has_lora)
    keys += [f"--checkpoint.interval={SAVED}"] * job.is_restarted
    return time_elastic(bench, [file, *with_keys(keys)], sum(job.lengths), job.is_restarted)


def finetune_script(job: Finetune, bench: Bench) -> Json:
    """The script that trains the models that the engine lacks."""
    job = job.sized_for(bench)
    chats = inputs.write_chats(bench.folder, list(job.lengths))
    flags = [f"--model={inputs.model(bench, job.base)}", f"--data={chats}", "--out_dir=result"]
    flags += [f"--batch_size={len(job.lengths)}", f"--max_seq_length={job.max_length}"]
    flags += [f"--max_steps={STEPS}", f"--lora_r={inputs.LORA['r']}"]
    script = files("_elastic") / "scripts/finetune.py"
    return time_elastic(bench, [script, "--", *flags], sum(job.lengths), is_restarted=False)


def trl_job(job: Finetune, settings: Json, micro_batch: int, bench: Bench) -> Json:
    """The argument of `programs/sft_job.py`."""
    arguments = {"max_length": job.max_length, "per_device_train_batch_size": micro_batch}
    arguments["gradient_accumulation_steps"] = len(job.lengths) // micro_batch
    return settings | {
        "model": str(inputs.model(bench, job.base)),
        "data": str(inputs.write_chats(bench.folder, list(job.lengths))),
        "steps": STEPS,
        "lora": inputs.LORA if job.has_lora else None,
        "nf4": job.is_nf4,
        "saved_step": SAVED if job.is_restarted else None,
        "arguments": arguments,
    }


def finetune_trl(job: Finetune, settings: Json, micro_batch: int, bench: Bench) -> Json:
    job, machine, variables = job.sized_for(bench), bench.machine, {}
    if settings.get("liger") and not (find_spec("liger_kernel") and machine.device == "cuda"):
        raise NotRun("needs liger-kernel and a GPU")
    if settings.get("unsloth"):
        if not (machine.unsloth and machine.device == "cuda"):
            raise NotRun("needs Unsloth and a GPU")
        variables["PYTHONPATH"] = f"{machine.unsloth}:{os.environ.get('PYTHONPATH', '')}"
    file, argument = bench.program("sft_job", trl_job(job, settings, micro_batch, bench))
    if settings.get("devices"):
        return time_elastic(bench, [file, "--", argument], sum(job.lengths), is_restarted=False)
    has_saved = (
        (lambda process: "checkpoint saved" in process.output()) if job.is_restarted else None
    )
    return measure(
        bench, Trainer([sys.executable, file, argument], sum(job.lengths), variables, has_saved)
    )


def pretraining_rows() -> list[Row]:
    jobs = {"": Pretraining(is_restarted=True), "-float8": Pretraining(is_float8=True)}
    ways = {"elastic": pretrain_engine, "torchtitan": pretrain_torchtitan}
    return [Row(way + end, partial(ways[way], jobs[end])) for end in jobs for way in ways]


def finetuning_rows(job: Finetune) -> list[Row]:
    """Liger and Unsloth take a step's chats in one micro-batch, and recompute nothing."""
    once, chats = replace(job, is_restarted=False), len(job.lengths)
    return [
        Row("elastic", partial(finetune_starter, job)),
        Row("trl", partial(finetune_trl, job, {}, 8)),
        Row("trl-liger", partial(finetune_trl, once, {"liger": True, "unpadded": True}, chats)),
        Row("unsloth", partial(finetune_trl, once, {"unsloth": True}, chats)),
    ]


def long_rows() -> list[Row]:
    """The peers take one chat at a time, with the attention that libtorch finds fastest."""
    job = Finetune(lengths=(8192, 8192))
    return [
        Row("elastic", partial(finetune_starter, job)),
        Row("trl-liger", partial(finetune_trl, job, {"liger": True, "keeps_activations": True}, 1)),
        Row("unsloth", partial(finetune_trl, job, {"unsloth": True}, 1)),
    ]


def family_rows() -> list[Row]:
    """The starter beside stock TRL. Experts train all weights, because their adapters differ."""
    jobs = [
        (Finetune("experts", has_lora=False), 8),
        (replace(LONG_CHATS, base="windows"), 4),
        (Finetune("linear"), 8),
    ]
    rows = []
    for job, micro_batch in jobs:
        rows.append(Row(job.base, partial(finetune_starter, job)))
        rows.append(Row(f"{job.base}-trl", partial(finetune_trl, job, {}, micro_batch)))
    return rows


def script_rows() -> list[Row]:
    """All take one chat at a time, and recompute every layer, as the generated script does."""
    short, long = Finetune(), Finetune(lengths=(8192,))
    return [
        Row("trl", partial(finetune_trl, short, {}, 1)),
        Row("elastic.hf", partial(finetune_trl, short, {"devices": 1}, 1)),
        Row("script", partial(finetune_script, short)),
        Row("trl-long", partial(finetune_trl, long, {}, 1)),
        Row("script-long", partial(finetune_script, long)),
    ]


# Further jobs, to which `elastic plan` must not be fitted.
LLAMA_1B = Pretraining(
    dim=2048,
    hidden_dim=8192,
    n_layers=16,
    vocab_size=128256,
    seq_len=2048,
    global_batch_size=16,
    local_batch_size=4,
)
LONG_CHATS = Finetune(lengths=(4096, 3000, 2000, 3500))
SHAPES = [
    Row("pretrain-1b", partial(pretrain_engine, LLAMA_1B)),
    Row("lora-long", partial(finetune_starter, LONG_CHATS)),
    Row("lora-2", partial(finetune_starter, Finetune(local_batch_size=2))),
]
FULL = Finetune("quarter", has_lora=False)
GROUPS = [
    Group("pretrain", "Pretraining a quarter of Llama 3 8B", pretraining_rows()),
    Group("lora", "LoRA on Llama 3 8B", finetuning_rows(Finetune(is_restarted=True))),
    Group("qlora", "QLoRA on Llama 3 8B", finetuning_rows(Finetune(is_nf4=True))),
    Group("long", "LoRA on Llama 3 8B, with chats of 8,192 tokens", long_rows()),
    Group("full", "Fine-tuning all weights of a quarter of Llama 3 8B", finetuning_rows(FULL)),
    Group("families", "Experts, sliding windows and linear attention", family_rows()),
    Group("shapes", "Other shapes, for `elastic plan`", SHAPES),
    Group("trainer", "LoRA on Llama 3 8B with transformers' Trainer", script_rows()),
]
