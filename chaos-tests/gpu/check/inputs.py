"""Models with random weights, generated data, and the starter's job file."""

import json
import random
import re
import threading
from collections import defaultdict
from itertools import accumulate
from math import exp
from pathlib import Path
from statistics import NormalDist

from .bench import Bench, Json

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
SMALL = LLAMA_8B | {
    "vocab_size": 1024,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 64,
    # With transformers' 0.02, the first loss would hardly depend on the layers.
    "initializer_range": 0.05,
}
MODELS: dict[str, Json] = {
    "8b": LLAMA_8B,
    # A few layers of Qwen3-30B-A3B, of Gemma 3 4B and of Qwen3.5 4B.
    "experts": LLAMA_8B
    | {"model_type": "qwen3_moe", "hidden_size": 2048, "num_hidden_layers": 3, "vocab_size": 32064}
    | {"num_key_value_heads": 4, "head_dim": 128, "moe_intermediate_size": 768}
    | {"num_experts": 128, "num_experts_per_tok": 8, "norm_topk_prob": True},
    "windows": LLAMA_8B
    | {"model_type": "gemma3_text", "hidden_size": 2560, "intermediate_size": 10240}
    | {"num_hidden_layers": 12, "vocab_size": 32064, "sliding_window": 1024}
    | {"num_attention_heads": 8, "num_key_value_heads": 4}
    | {"head_dim": 256, "query_pre_attn_scalar": 256, "tie_word_embeddings": True},
    "linear": LLAMA_8B
    | {"model_type": "qwen3_5_text", "hidden_size": 2560, "intermediate_size": 9216}
    | {"num_hidden_layers": 8, "vocab_size": 32064, "full_attention_interval": 4}
    | {"num_attention_heads": 16, "num_key_value_heads": 4, "head_dim": 256},
    # The proportions of the whole, all of whose weights one GPU cannot train.
    "quarter": LLAMA_8B | {"num_hidden_layers": 8, "vocab_size": 32064},
    "llama": SMALL,
    "gemma3": SMALL
    | {"model_type": "gemma3_text", "head_dim": 256, "query_pre_attn_scalar": 256}
    | {"sliding_window": 48, "layer_types": ["sliding_attention", "full_attention"]},
    "qwen3_moe": SMALL
    | {"model_type": "qwen3_moe", "moe_intermediate_size": 64}
    | {"num_experts": 4, "num_experts_per_tok": 2},
    "qwen3.5": SMALL
    | {"model_type": "qwen3_5_text", "full_attention_interval": 2}
    | {"linear_num_key_heads": 2, "linear_num_value_heads": 4},
}
# The tiny model that stands in for each large one in a rehearsal.
STAND_INS = {"8b": "llama", "quarter": "llama"}
STAND_INS |= {"experts": "qwen3_moe", "windows": "gemma3", "linear": "qwen3.5"}

# Chats have log-normal lengths: a sixth have over 2.7 times the median.
SIGMA = 1.0
PROMPT_SHARE = 0.3
# No short chat is longer.
MAX_LENGTH = 2048
USUAL_CHATS = 700
CHAT_TOKENS = range(100, 1000)
# The sizes of the text for pretraining.
WORDS, DOCUMENTS, DOCUMENT_LENGTH = 32000, 1000, 1000

LORA = {"r": 16, "lora_alpha": 32, "target_modules": "all-linear"}

locks: dict[str, threading.Lock] = defaultdict(threading.Lock)


def write_tokenizer(folder: Path, size: int) -> None:
    """The word `wN` is token N. Token 0 ends a sequence, and pads."""
    vocabulary = {f"w{token}" if token else "</s>": token for token in range(size)}
    words = {"type": "WordLevel", "unk_token": "w1", "vocab": vocabulary}
    tokenizer = {"version": "1.0", "added_tokens": [], "model": words}
    tokenizer["pre_tokenizer"] = {"type": "WhitespaceSplit"}
    special = dict.fromkeys(["bos_token", "eos_token", "pad_token"], "</s>")
    config = special | {"tokenizer_class": "PreTrainedTokenizerFast"}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    (folder / "tokenizer_config.json").write_text(json.dumps(config))


def model(bench: Bench, name: str) -> Path:
    """A Hugging Face folder, which the first row that needs it writes."""
    name = STAND_INS.get(name, name) if bench.machine.is_small else name
    folder = bench.machine.work / "models" / name
    with locks[name]:
        if not (folder / "tokenizer_config.json").exists():
            job = {"folder": str(folder), "config": MODELS[name]}
            bench.run("model", bench.python("write_model", job))
            write_tokenizer(folder, CHAT_TOKENS.stop)
    return folder


def corpus(bench: Bench, words: int = WORDS) -> Path:
    """A folder with words of Zipf's distribution in `text`, `tokenizer` and, prepared, `tokens`."""
    folder = bench.machine.work / f"corpus-{words}"
    with locks[folder.name]:
        if not (folder / "tokens").exists():
            for part in ("text", "tokenizer"):
                (folder / part).mkdir(parents=True, exist_ok=True)
            write_tokenizer(folder / "tokenizer", words)
            names = [f"w{token}" for token in range(1, words)]
            weights = list(accumulate(1 / rank for rank in range(1, words)))
            draw = random.Random(0).choices
            with open(folder / "text/data.jsonl", "w") as file:
                for _ in range(DOCUMENTS // 20 if bench.machine.is_small else DOCUMENTS):
                    text = " ".join(draw(names, cum_weights=weights, k=DOCUMENT_LENGTH))
                    print(json.dumps({"text": text}), file=file)
            places = folder / "text", f"--tokenizer={folder}/tokenizer", f"--out={folder}/tokens"
            bench.run("corpus", bench.elastic("data", "prepare", *places))
    return folder


def chat_lengths(count: int, median: int, longest: int = MAX_LENGTH) -> list[int]:
    """Evenly spaced quantiles, so that even a few chats have the tail, in a seeded order."""
    normal = NormalDist(sigma=SIGMA)
    lengths = [median * exp(normal.inv_cdf((at + 0.5) / count)) for at in range(count)]
    random.Random(0).shuffle(lengths)
    return [min(max(round(length), 4), longest) for length in lengths]


def write_chats(folder: Path, lengths: list[int]) -> Path:
    generator = random.Random(0)
    with open(folder / "chats.jsonl", "w") as file:
        for length in lengths:
            tokens, prompt = generator.choices(CHAT_TOKENS, k=length), round(PROMPT_SHARE * length)
            chat = {"input_ids": tokens, "labels": [-100] * prompt + tokens[prompt:]}
            print(json.dumps(chat), file=file)
    return folder / "chats.jsonl"


def starter(bench: Bench, base: Path, chats: Path, has_lora: bool) -> Path:
    """The file of `elastic init --finetune`, with the peers' adapters, and without validation."""
    # It sizes the micro-batch for data of a usual size, with the same lengths.
    few = chats.read_text()
    lengths = [len(json.loads(line)["input_ids"]) for line in few.splitlines()]
    write_chats(chats.parent, lengths * (USUAL_CHATS // len(lengths) + 1))
    bench.run("init", bench.elastic("init", ".", f"--finetune={base}", f"--data={chats}"))
    chats.write_text(few)
    path = bench.folder / "finetune.toml"
    lora = '[lora]\nr = {r}\nalpha = {lora_alpha}\ntarget_modules = "{target_modules}"\n'
    text = re.sub(r"\[lora\]\n(.+\n)+", lora.format(**LORA) if has_lora else "", path.read_text())
    unwanted = r"\[validation\]\n(.+\n)+|(val_split_fraction|keep_best|epochs) = .*\n"
    path.write_text(re.sub(unwanted, "", text))
    return path
