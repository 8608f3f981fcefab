"""One fine-tune, and its ways: stock TRL, `elastic.hf`, the engine and the generated script."""

import json
import random
import sys
from dataclasses import dataclass
from importlib.resources import files
from math import exp
from pathlib import Path
from statistics import NormalDist
from typing import Any

from roofline import Json

WAYS = "stock", "hf", "engine", "script"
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
# The batches and the recomputation of the generated script.
LIKE_SCRIPT = "single-recomputed"
SETTINGS[LIKE_SCRIPT] = SETTINGS["single"] | {"activation_checkpointing": True}

LLAMA_8B = {
    "model_type": "llama",
    "vocab_size": 128256,
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": False,
}
GEMMA_4B = {
    "model_type": "gemma3_text",
    "vocab_size": 262208,
    "hidden_size": 2560,
    "intermediate_size": 10240,
    "num_hidden_layers": 34,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "query_pre_attn_scalar": 256,
    "sliding_window": 1024,
    "sliding_window_pattern": 6,
    "max_position_embeddings": 131072,
}
QWEN_9B = {
    "model_type": "qwen3_5_text",
    "vocab_size": 248320,
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_hidden_layers": 32,
    "num_attention_heads": 16,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "full_attention_interval": 4,
    "tie_word_embeddings": False,
}
MODELS: dict[str, Json] = {"llama": LLAMA_8B, "gemma": GEMMA_4B, "qwen": QWEN_9B}


def write_model(folder: Path, config: Json) -> None:
    """A model without weights. Its padding is token 0, which no chat has."""
    vocabulary = {f"word{token}" if token else "</s>": token for token in range(TOKENS.stop)}
    words = {"type": "WordLevel", "unk_token": "word1", "vocab": vocabulary}
    contents = {
        "config.json": config | {"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": 0},
        "tokenizer.json": {"version": "1.0", "added_tokens": [], "model": words},
        "tokenizer_config.json": {"eos_token": "</s>", "tokenizer_class": "TokenizersBackend"},
    }
    folder.mkdir()
    for name, content in contents.items():
        (folder / name).write_text(json.dumps(content))


def write_zero_weights(folder: Path) -> None:
    """A sparse file of bfloat16 weights, which the generated script cannot do without."""
    import torch
    import transformers

    library: Any = transformers
    with torch.device("meta"):
        model = library.AutoModelForCausalLM.from_config(library.AutoConfig.from_pretrained(folder))
    header: Json = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, weight in model.named_parameters():
        start, end = end, end + 2 * weight.numel()
        header[name] = {"dtype": "BF16", "shape": [*weight.shape], "data_offsets": [start, end]}
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    with open(folder / "model.safetensors", "wb") as file:
        file.write(len(encoded).to_bytes(8, "little") + encoded)
        file.truncate(file.tell() + end)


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
    lora: Json | None
    is_quantized: bool
    is_on_gpu: bool
    lengths: list[int]
    examples_per_step: int
    steps: int
    devices: int

    @property
    def max_length(self) -> int:
        return max(MAX_LENGTH, *self.lengths)

    def command(self, way: str, setting: str, elastic: Path, port: int, folder: Path) -> list[str]:
        """Also writes the job's files into `folder`."""
        data = folder / "chats.jsonl"
        data.write_text("".join(json.dumps(chat) + "\n" for chat in self.chats()))
        node = [f"--listen=127.0.0.1:{port}"]
        node += [f"--elastic.device={'cuda' if self.is_on_gpu else 'cpu'}"]
        if self.is_on_gpu:
            # Saves would need host memory for the whole state.
            node += ["--checkpoint.no_enable"]
        if way == "engine":
            return [str(elastic), *self.engine_arguments(data, folder), *node]
        if way == "script":
            node += [f"--dump-folder={folder}/job"]
            return [str(elastic), "run", *node, *self.script_arguments(folder)]
        job = {key: getattr(self, key) for key in ("model", "lora", "is_quantized", "is_on_gpu")}
        job["data"] = str(data)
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
            rows = max(round(rows * sum(self.lengths) / len(self.lengths) / self.max_length), 1)
        micro_batch = min(SETTINGS[setting].get("per_device_train_batch_size", rows), rows)
        return {
            "activation_checkpointing": False,
            "max_length": self.max_length,
            "max_steps": self.steps,
            "train_sampling_strategy": "sequential",
            **SETTINGS[setting],
            "per_device_train_batch_size": micro_batch,
            "gradient_accumulation_steps": rows // micro_batch * self.devices // devices,
        }

    def script_arguments(self, folder: Path) -> list[str]:
        """The package's own file, with its default micro-batch and recomputation."""
        arguments = [str(files("_elastic") / "scripts/finetune.py"), "--", f"--model={self.model}"]
        arguments += [f"--data={folder}/chats.jsonl", f"--out_dir={folder}/out"]
        arguments += [f"--devices={self.devices}", f"--batch_size={self.examples_per_step}"]
        arguments += [f"--max_steps={self.steps}", f"--max_seq_length={self.max_length}"]
        arguments += [
            "--precision=bfloat16",
            f"--quantize={'nf4' if self.is_quantized else 'none'}",
        ]
        if self.lora:
            arguments += [f"--lora_r={self.lora['r']}"]
        return arguments

    def engine_arguments(self, data: Path, folder: Path) -> list[str]:
        arguments = ["finetune" if self.lora else "finetune-full", self.model, f"--data={data}"]
        arguments += [f"--out_dir={folder}/job", f"--train.max_steps={self.steps}"]
        arguments += [f"--sft.examples_per_step={self.examples_per_step}"]
        arguments += ["--min-nodes=1", f"--max-nodes={self.devices}"]
        arguments += ["--sft.val_split_fraction=0", "--validation.enable=false"]
        if self.max_length > MAX_LENGTH:
            arguments += [f"--train.max_seq_length={self.max_length}"]
        if self.lora:
            targets = self.lora["target_modules"]
            targets = targets if isinstance(targets, str) else ",".join(targets)
            arguments += [f"--lora_r={self.lora['r']}", f"--lora.target_modules={targets}"]
            arguments += ["--lora_dropout=0"]
        if self.is_quantized:
            arguments += ["--quantize=bnb.nf4"]
        if self.is_on_gpu:
            arguments += ["--checkpoint.no_initial_load_in_hf", "--checkpoint.no_last_save_in_hf"]
            arguments += ["--precision=bf16-mixed"]
        return arguments
