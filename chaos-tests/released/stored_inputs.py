"""Writes the files that the jobs of stored_jobs.py read. The jobs' archives hold copies."""

import json
import shutil
import struct
from pathlib import Path
from typing import Any

from driver import HERE, Elastic

# A hub cache, because `elastic init` writes the absolute path of a model's folder into its file.
SNAPSHOT = f"hub/models--some--model/snapshots/{'c' * 40}"
VOCABULARY = 264
STOP_TOKEN = 257
TINY = """\
[model]
dim = 4
hidden_dim = 16
n_layers = 1
n_heads = 1
n_kv_heads = 1
enable_weight_tying = true
"""
PRETRAINING = f"""{TINY}
[training]
dataset_path = "text.txt"

[validation]
enable = true
"""
READERS = f"""{TINY}
[sft]
enable = true
chat_template = "template"
val_split_fraction = 0.25

[training]
dataset_path = "chats"
seq_len = 128
local_batch_size = 2
steps = 12
"""
# The readers differ on its earlier answers, on the stop token after its `generation` block, and on
# its generation prompt.
TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}>{% if m.role == 'user' %}{{ m.content }}{% else %}"
    "{% generation %}{{ m.content if loop.last else m.content[-2:] }}{% endgeneration %}"
    "{% endif %}.{% endfor %}{{ '<assistant><mull></mull>' if add_generation_prompt else '#' }}"
)


def write_lines(file: Path, records: list[Any]) -> None:
    file.write_text("".join(json.dumps(record) + "\n" for record in records))


def turn(role: str, content: str, **marks: object) -> dict[str, object]:
    return {"role": role, "content": content, **marks}


def text(elastic: Elastic) -> None:
    """Its held-out part has a micro-batch of the default size."""
    lines = (f"{n % 97} and {n % 7} {'make ' * 20}{n % 97 + n % 7}.\n" for n in range(3100))
    (elastic.folder / "text.txt").write_text("".join(lines))
    (elastic.folder / "job.toml").write_text(PRETRAINING)


def tokens(elastic: Elastic) -> None:
    elastic.unpack(HERE / "stopped-job.tar.gz", "data")


def other_model(elastic: Elastic) -> None:
    """A GPT-NeoX, which the engine lacks, and examples for it."""
    elastic.unpack(HERE / "script-finetune.tar.gz", "hub", "data.jsonl")


def llama(elastic: Elastic) -> None:
    """A model whose stop token has an untrained output row, with the other model's tokenizer."""
    elastic.unpack(HERE / "script-finetune.tar.gz", "hub")
    dim = 8
    config = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "hidden_size": dim}
    config |= {"intermediate_size": dim, "num_hidden_layers": 1, "num_attention_heads": 1}
    config |= {"vocab_size": VOCABULARY, "eos_token_id": STOP_TOKEN}
    config |= {"max_position_embeddings": 8192}
    (elastic.folder / SNAPSHOT / "config.json").write_text(json.dumps(config))

    shapes = {"model.embed_tokens": [VOCABULARY, dim], "lm_head": [VOCABULARY, dim]}
    shapes["model.norm"] = [dim]
    for name in "input_layernorm", "post_attention_layernorm":
        shapes[f"model.layers.0.{name}"] = [dim]
    for name in *(f"self_attn.{it}" for it in "qkvo"), "mlp.gate", "mlp.up", "mlp.down":
        shapes[f"model.layers.0.{name}_proj"] = [dim, dim]
    header, data = {}, b""
    for name, shape in shapes.items():
        count = dim * (shape[0] if len(shape) == 2 else 1)
        values = [((len(data) + n) ** 3 % 1009 % 61 - 30) / 64 for n in range(count)]
        if name == "lm_head":
            values[STOP_TOKEN * dim : (STOP_TOKEN + 1) * dim] = [0] * dim
        offsets = [len(data), len(data) + 4 * count]
        header[f"{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": offsets}
        data += struct.pack(f"<{count}f", *values)
    encoded = json.dumps(header).encode()
    weights = struct.pack("<Q", len(encoded)) + encoded + data
    (elastic.folder / SNAPSHOT / "model.safetensors").write_bytes(weights)


def long_chats(elastic: Elastic) -> None:
    """Every 20th has more than 2048 tokens, in turn in its question and in its answer."""
    chats = []
    for n in range(400):
        question = f"What is {n} plus {n}?" + " Think." * (320 if n % 40 == 25 else n % 9)
        answer = f"It is {2 * n}." + " Yes." * (450 if n % 40 == 5 else n % 4)
        chats.append({"messages": [turn("user", question), turn("assistant", answer)]})
    write_lines(elastic.folder / "data.jsonl", chats)


def finetune(elastic: Elastic) -> None:
    llama(elastic)
    long_chats(elastic)


def starter(elastic: Elastic) -> None:
    llama(elastic)
    elastic("init", "--finetune=some/model")
    long_chats(elastic)


def readers(elastic: Elastic) -> None:
    """Each version of the reader makes other examples of these files."""
    chats = elastic.folder / "chats"
    chats.mkdir()
    records: list[Any] = []
    for n in range(6):
        for marks in {}, {"weight": 0}, {"train": False}:
            first = [turn("user", f"q{n}"), turn("assistant", f"So a{n}", **marks)]
            records.append({"messages": [*first, turn("user", "Q"), turn("assistant", f"A{n}")]})
    write_lines(chats / "chats.jsonl", records)
    rows = "".join(f"Q{n}, A{n}\n" for n in range(6))
    (chats / "table.csv").write_text(f"instruction, output\n{rows}")
    (elastic.folder / "template").write_text(TEMPLATE)
    (elastic.folder / "job.toml").write_text(READERS)


def grpo(elastic: Elastic) -> None:
    elastic.unpack(HERE / "rollout.tar.gz", "grpo.py")


def copy(elastic: Elastic, name: str) -> None:
    shutil.copy(HERE / name, elastic.folder)
