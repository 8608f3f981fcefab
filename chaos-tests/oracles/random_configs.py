"""Property test: elastic computes what transformers computes for a config.json, or refuses a key.

Usage: random_configs.py ELASTIC SCRATCH_FOLDER SEED CONFIGS_PER_FAMILY

Each drawn model takes one SGD step in both programs. Losses and updated weights must agree.
"""

import json
import random
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch
import transformers

Config = dict[str, Any]

TEXT = b"Thirty-three bytes are one sample"
SEQ_LEN = len(TEXT) - 1
LR = 0.1
ABSENT = object()
LLAMA3 = {"rope_type": "llama3", "factor": 4.0, "low_freq_factor": 0.5, "high_freq_factor": 3.0}

COMMON: dict[str, list[Any]] = {
    "vocab_size": [256, 300],
    "tie_word_embeddings": [ABSENT, True, False],
    "pad_token_id": [ABSENT, None, ord("e"), ord("t")],
    "bos_token_id": [None, 1],
    "eos_token_id": [2, [2, 3]],
    "initializer_range": [ABSENT, 0.1],
    "use_cache": [ABSENT, False],
}
DECODER: dict[str, list[Any]] = COMMON | {
    "hidden_size": [32, 48],
    "intermediate_size": [24, 40],
    "num_hidden_layers": [1, 2],
    "num_attention_heads": [2, 4],
    "num_key_value_heads": [1, 2],
    "head_dim": [ABSENT, 6, 16],
    "hidden_act": [ABSENT, "silu", "swish"],
    "max_position_embeddings": [ABSENT, 64],
    "rms_norm_eps": [ABSENT, 1e-5, 1e-2],
    "attention_dropout": [ABSENT, 0, 0.0],
    "rope_theta": [ABSENT, ABSENT, 100, 5e5],
    "rope_scaling": [
        ABSENT,
        None,
        {"type": "linear", "factor": 3.0},
        LLAMA3 | {"original_max_position_embeddings": 24},
    ],
    "rope_parameters": [ABSENT, {"rope_type": "default", "rope_theta": 50.0}, LLAMA3],
}
QWEN: dict[str, list[Any]] = DECODER | {
    "num_key_value_heads": [None, 1, 2],
    "use_sliding_window": [ABSENT, False, True],
    "sliding_window": [ABSENT, 8],
    "max_window_layers": [ABSENT, 1, 2],
    "layer_types": [ABSENT, None],
}
NO_BIAS: dict[str, list[Any]] = {"attention_bias": [ABSENT, False]}
# These families have a padding token by default, which must be in the vocabulary.
PADDED: dict[str, list[Any]] = {"pad_token_id": [None, ord("e")]}
WINDOWS: dict[str, list[Any]] = {"sliding_window": [5, SEQ_LEN], "layer_types": [ABSENT, None]}
BY_LAYER_TYPE: dict[str, list[Any]] = {
    "rope_scaling": [ABSENT, {"rope_type": "linear", "factor": 3.0}],
    "rope_parameters": [
        ABSENT,
        {
            "full_attention": {"rope_type": "default", "rope_theta": 50.0},
            "sliding_attention": {"rope_type": "default", "rope_theta": 20.0},
        },
    ],
}
GEMMA: dict[str, list[Any]] = (DECODER | NO_BIAS | WINDOWS) | {
    "hidden_activation": [ABSENT, "gelu_pytorch_tanh"],
    "query_pre_attn_scalar": [ABSENT, 6],
    "final_logit_softcapping": [ABSENT, None, 2.0],
    "attn_logit_softcapping": [ABSENT, None],
    "use_bidirectional_attention": [ABSENT, False],
}
SUPPORTED: dict[str, dict[str, list[Any]]] = {
    "llama": DECODER
    | {
        "num_key_value_heads": [ABSENT, None, 1, 2],
        "pretraining_tp": [ABSENT, 1, 2],
        "attention_bias": [ABSENT, False],
        "mlp_bias": [ABSENT, False],
    },
    "mistral": DECODER | {"sliding_window": [ABSENT, None, 5, SEQ_LEN]},
    "qwen2": QWEN,
    "qwen3": QWEN | {"attention_bias": [ABSENT, False]},
    "gemma2": GEMMA | {"attn_logit_softcapping": [ABSENT, None, 1.0]},
    "gemma3_text": (GEMMA | BY_LAYER_TYPE)
    | {
        "sliding_window_pattern": [ABSENT, 2],
        "_sliding_window_pattern": [ABSENT],
        "rope_local_base_freq": [ABSENT, 30.0],
    },
    "olmo3": DECODER | NO_BIAS | WINDOWS | BY_LAYER_TYPE,
    "phi3": (DECODER | PADDED)
    | {
        "head_dim": [ABSENT],
        "sliding_window": [ABSENT, None, 5],
        "rope_scaling": [ABSENT, None],
        "rope_parameters": [ABSENT, {"rope_type": "default", "partial_rotary_factor": 0.5}],
        "original_max_position_embeddings": [ABSENT, 24],
        "resid_pdrop": [ABSENT, 0.0],
        "embd_pdrop": [ABSENT, 0],
    },
    "smollm3": (DECODER | NO_BIAS | PADDED | WINDOWS)
    | {
        "mlp_bias": [ABSENT, False],
        "use_sliding_window": [ABSENT, False, True],
        "no_rope_layers": [ABSENT, [0, 1]],
        "no_rope_layer_interval": [ABSENT, 2],
    },
    "granite": (DECODER | NO_BIAS)
    | {
        "mlp_bias": [ABSENT, False],
        "attention_multiplier": [0.1, 0.5],
        "embedding_multiplier": [ABSENT, 3],
        "residual_multiplier": [ABSENT, 0.4],
        "logits_scaling": [ABSENT, 2.0],
    },
    "gpt2": COMMON
    | {
        "n_embd": [32, 48],
        "n_layer": [1, 2],
        "n_head": [2, 4],
        "n_inner": [ABSENT, None, 40],
        "n_positions": [ABSENT, SEQ_LEN],
        "activation_function": [ABSENT, "gelu_new", "gelu_pytorch_tanh", "gelu_fast"],
        "layer_norm_epsilon": [ABSENT, 1e-2],
        "scale_attn_weights": [ABSENT, True],
        "scale_attn_by_inverse_layer_idx": [ABSENT, False],
        "reorder_and_upcast_attn": [ABSENT, True],
        "add_cross_attention": [ABSENT, False],
        "attn_pdrop": [0.0],
        "embd_pdrop": [0.0],
        "resid_pdrop": [0],
    },
}

# Tried on every family. The first key must be refused, unless transformers ignores it there.
UNUSUAL: list[Config] = [
    {"is_causal": False},
    {"hidden_act": "gelu"},
    {"attention_bias": True},
    {"mlp_bias": True},
    {"attention_dropout": 0.1},
    {"rope_scaling": {"rope_type": "yarn", "factor": 4.0}},
    {"rope_parameters": {"rope_type": "dynamic", "factor": 4.0}, "rope_scaling": None},
    {"sliding_window": SEQ_LEN - 1, "use_sliding_window": True, "max_window_layers": 0},
    {"activation_function": "relu"},
    {"scale_attn_weights": False},
    {"scale_attn_by_inverse_layer_idx": True},
    {"add_cross_attention": True},
    {"attn_pdrop": 0.1},
    {"embd_pdrop": 0.1},
    {"resid_pdrop": 0.1},
]


def elastic(folder: Path, line: str) -> subprocess.CompletedProcess[str]:
    command = [sys.argv[1], *line.split()]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)


def check_keys_are_covered(family: str) -> None:
    theirs = transformers.AutoConfig.for_model(family).to_dict().keys()
    own = theirs - transformers.PretrainedConfig().to_dict().keys()
    # summary_* configure GPT-2's classification head.
    missing = [key for key in own - SUPPORTED[family].keys() if not key.startswith("summary_")]
    assert not missing, f"{family} has keys that are never drawn: {missing}"


def with_accepted_keys(folder: Path, config: Config) -> Config:
    """Adds the unusual keys that elastic accepts, after checking that it names the others."""
    for change in UNUSUAL:
        (folder / "config.json").write_text(json.dumps(config | change))
        flags = f"--model.pretrained=. --training.seq_len={SEQ_LEN}"
        done = elastic(folder, f"run --print-config {flags}")
        if done.returncode == 0:
            config = config | change
        else:
            assert done.returncode == 2 and next(iter(change)) in done.stderr, (change, done)
    return config


def save_random_model(folder: Path, config: Config, layout: int) -> Any:
    file = folder / "config.json"
    file.write_text(json.dumps(config))
    auto: Any = transformers.AutoModelForCausalLM
    model = auto.from_config(transformers.AutoConfig.from_pretrained(folder))
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, mean=float(parameter.dim() == 1), std=0.2)
    if layout == 0:
        torch.save(model.state_dict(), folder / "pytorch_model.bin")
    else:
        model.save_pretrained(folder, max_shard_size="20KB" if layout == 1 else "1GB")
    file.write_text(json.dumps(config))
    return model


def compare_step(folder: Path, config: Config, model: Any, tensor_parallel: int) -> None:
    done = elastic(
        folder,
        f"run --standalone=1 --model.pretrained=. --training.dataset_path=../data "
        f"--training.steps=1 --training.seq_len={SEQ_LEN} --training.local_batch_size=1 "
        f"--optimizer.name=SGD --optimizer.lr={LR} --optimizer.weight_decay=0 "
        f"--lr_scheduler.warmup_steps=1 --training.max_norm=inf --checkpoint.last_save_in_hf "
        f"--elastic.device=cpu --nproc_per_node={tensor_parallel} "
        f"--parallelism.tensor_parallel_degree={tensor_parallel}",
    )
    ours = re.search(r"loss +([\d.]+)", done.stdout)
    assert done.returncode == 0 and ours, done
    ids = torch.tensor(list(TEXT))
    loss = torch.nn.functional.cross_entropy(model(ids[None, :-1]).logits[0], ids[1:])
    assert abs(float(ours[1]) - loss.item()) < 3e-5, (ours[1], loss)
    gradients = torch.autograd.grad(loss, list(model.parameters()))

    export = folder / "outputs/checkpoint/export-1"
    assert json.loads((export / "config.json").read_text()) == config | {"torch_dtype": "float32"}
    trained = transformers.AutoModelForCausalLM.from_pretrained(export).state_dict()
    for (name, before), gradient in zip(model.named_parameters(), gradients, strict=True):
        error = (trained[name] - (before - LR * gradient)).abs().max().item()
        tolerance = 1e-5
        if config["model_type"].startswith("gemma"):
            # Its gradients are large, and transformers' own float32 errs by 0.03 % of the largest.
            tolerance = max(tolerance, 1e-3 * LR * gradient.abs().max().item())
        assert error < tolerance, (name, error)


def main() -> None:
    scratch, seed, count = Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4])
    draw = random.Random(seed)
    torch.manual_seed(seed)
    torch.set_num_threads(1)
    (scratch / "text.txt").write_bytes(TEXT)
    elastic(scratch, "data prepare text.txt --out data --validation-fraction 0").check_returncode()
    for index, (family, choices) in enumerate(SUPPORTED.items()):
        check_keys_are_covered(family)
        for number in range(count):
            folder = scratch / f"{family}-{number}"
            folder.mkdir()
            drawn = {key: draw.choice(values) for key, values in choices.items()}
            config = {key: value for key, value in drawn.items() if value is not ABSENT}
            config["model_type"] = family
            if number == 0:
                config = with_accepted_keys(folder, config)
            print(f"seed={seed} {json.dumps(config)}", flush=True)
            model = save_random_model(folder, config, layout=(index + number) % 3)
            is_split = (index + number) % 3 == 2 and config.get("num_key_value_heads") != 1
            compare_step(folder, config, model, tensor_parallel=2 if is_split else 1)


if __name__ == "__main__":
    main()
