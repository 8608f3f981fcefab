"""One fine-tune, and its ways: stock TRL, `elastic.hf` and the engine."""

import json
import random
import sys
from dataclasses import dataclass
from math import exp
from pathlib import Path
from statistics import NormalDist

from roofline import Json

WAYS = "stock", "hf", "engine"
# The engine's default. Longer chats are truncated.
MAX_LENGTH = 2048
# The lengths are log-normal: a sixth of the chats have over 2.7 times the median.
SIGMA = 1.0
PROMPT_SHARE = 0.3
TOKENS = range(100, 1000)

# Arguments of `SFTConfig`. A device's share of a step is one micro-batch, unless they set its size.
# `is_sorted` sorts the chats by length instead, as `group_by_length` does.
SETTINGS: dict[str, Json] = {
    "packed": {"packing": True},
    "packed-1": {"packing": True, "per_device_train_batch_size": 1},
    "padding-free": {"padding_free": True},
    "sorted": {"is_sorted": True, "activation_checkpointing": True},
    "sorted-4": {"is_sorted": True, "per_device_train_batch_size": 4},
    "single": {"per_device_train_batch_size": 1, "pad_to_multiple_of": None},
}


def chat_lengths(count: int, median: int) -> list[int]:
    """Evenly spaced quantiles, so that even a few chats have the tail, in a seeded order."""
    normal = NormalDist(sigma=SIGMA)
    lengths = [median * exp(normal.inv_cdf((at + 0.5) / count)) for at in range(count)]
    random.Random(0).shuffle(lengths)
    return [min(max(round(length), 4), MAX_LENGTH) for length in lengths]


@dataclass(frozen=True)
class Finetune:
    """A job that is sized for `devices`, and of which one rank computes every micro-batch."""

    model: str
    lora: Json
    lengths: list[int]
    examples_per_step: int
    steps: int
    devices: int

    def command(self, way: str, setting: str, elastic: Path, port: int, folder: Path) -> list[str]:
        """Also writes the job's files into `folder`."""
        data = folder / "chats.jsonl"
        data.write_text("".join(json.dumps(chat) + "\n" for chat in self.chats()))
        node = [f"--listen=127.0.0.1:{port}", "--elastic.device=cpu"]
        if way == "engine":
            return [str(elastic), *self.engine_arguments(data, folder), *node]
        job: Json = {"model": self.model, "lora": self.lora, "data": str(data)}
        job["devices"] = self.devices if way == "hf" else None
        job["arguments"] = self.trl_arguments(setting, job["devices"] or 1)
        (folder / "job.json").write_text(json.dumps(job))
        script = str(Path(__file__).with_name("trl_script.py"))
        if way == "stock":
            return [sys.executable, script, f"{folder}/job.json"]
        node += [f"--dump-folder={folder}/job"]
        return [str(elastic), "run", *node, script, "--", f"{folder}/job.json"]

    def chats(self) -> list[Json]:
        generator = random.Random(0)
        chats = []
        for length in self.lengths:
            tokens = generator.choices(TOKENS, k=length)
            prompt = round(PROMPT_SHARE * length)
            chats.append({"input_ids": tokens, "labels": [-100] * prompt + tokens[prompt:]})
        return chats

    def trl_arguments(self, setting: str, devices: int) -> Json:
        """A packed sequence counts for as many chats as fill it."""
        rows = self.examples_per_step // self.devices
        if SETTINGS[setting].get("packing"):
            rows = max(round(rows * sum(self.lengths) / len(self.lengths) / MAX_LENGTH), 1)
        micro_batch = min(SETTINGS[setting].get("per_device_train_batch_size", rows), rows)
        return {
            "activation_checkpointing": False,
            "max_length": MAX_LENGTH,
            "max_steps": self.steps,
            "train_sampling_strategy": "sequential",
            **SETTINGS[setting],
            "per_device_train_batch_size": micro_batch,
            "gradient_accumulation_steps": rows // micro_batch * self.devices // devices,
        }

    def engine_arguments(self, data: Path, folder: Path) -> list[str]:
        arguments = ["finetune", self.model, f"--data={data}"]
        arguments += [f"--out_dir={folder}/job", f"--train.max_steps={self.steps}"]
        arguments += [f"--sft.examples_per_step={self.examples_per_step}"]
        arguments += ["--min-nodes=1", f"--max-nodes={self.devices}"]
        arguments += ["--sft.val_split_fraction=0", "--validation.enable=false"]
        targets = ",".join(self.lora["target_modules"])
        arguments += [f"--lora_r={self.lora['r']}", f"--lora.target_modules={targets}"]
        return [*arguments, "--lora_dropout=0"]
