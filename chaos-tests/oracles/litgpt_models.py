"""Compares elastic with the litgpt package: its model names, and lit_model.pth in both directions.

Usage, in a job's folder: litgpt_models.py ELASTIC
"""

import subprocess
import sys
from pathlib import Path
from typing import Any

import tomllib
import torch
from litgpt import GPT, Config
from litgpt.scripts.convert_lit_checkpoint import qkv_reassemble
from litgpt.utils import save_config
from transformers import AutoModelForCausalLM

LLAMA: dict[str, Any] = {
    "norm_class_name": "RMSNorm",
    "mlp_class_name": "LLaMAMLP",
    "rotary_percentage": 1.0,
    "parallel_residual": False,
    "bias": False,
    "n_embd": 32,
    "n_layer": 2,
    "n_head": 4,
    "n_query_groups": 2,
    "intermediate_size": 48,
    "padded_vocab_size": 256,
    "block_size": 64,
}
SCALED = {
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_seq_len": 16,
}
EXPERTS = {"mlp_class_name": "LLaMAMoE", "n_expert": 4, "n_expert_per_token": 2}
VARIANTS: dict[str, dict[str, Any]] = {
    "llama": {"rope_adjustments": SCALED, "rope_base": 500},
    "legacy": {"rope_condense_ratio": 2},
    "mistral": {"sliding_window_size": 8},
    "qwen2": {"attn_bias": True, "norm_eps": 1e-6},
    "qwen3": {"norm_qk": True, "head_size": 16},
    "qwen3_moe": {"norm_qk": True, "moe_intermediate_size": 16, **EXPERTS},
}
SIZES = {
    "dim": "n_embd",
    "n_layers": "n_layer",
    "n_heads": "n_head",
    "n_kv_heads": "n_query_groups",
    "head_dim": "head_size",
    "hidden_dim": "intermediate_size",
    "vocab_size": "padded_vocab_size",
    "norm_eps": "norm_eps",
    "rope_theta": "rope_base",
}


def elastic(line: str) -> str:
    return subprocess.check_output([sys.argv[1], *line.split()], text=True)


def check_names() -> None:
    for name in elastic("pretrain list").split():
        theirs = Config.from_name(name)
        ours = tomllib.loads(elastic(f"pretrain {name} --data a.txt --print-config"))
        assert ours["training"]["seq_len"] == theirs.block_size, name
        if ours["model"]["flavor"] == "pretrained":
            assert all(ours["model"][key] == getattr(theirs, it) for key, it in SIZES.items()), name


def load(folder: str) -> Any:
    model = GPT(Config.from_file(f"{folder}/model_config.yaml"))
    model.load_state_dict(torch.load(f"{folder}/lit_model.pth", weights_only=True))
    return model


def check_weights(name: str, data: str) -> None:
    config = Config(name=name, **LLAMA | VARIANTS[name])
    model, tokens = GPT(config), torch.randint(256, (2, 48))
    for parameter in model.parameters():
        parameter.normal_(1.0 if parameter.ndim == 1 else 0.0, 0.2)
    state = dict(model.state_dict())
    if name == "legacy":
        for key in [key for key in state if ".qkv." in key]:
            state[key.replace(".qkv.", ".attn.")] = qkv_reassemble(state.pop(key), config)
    Path(name).mkdir()
    save_config(config, Path(name))
    # As `litgpt pretrain` saves it, or `litgpt download`.
    optimizer = torch.optim.AdamW(model.parameters()).state_dict()
    whole = {"model": model.state_dict(), "optimizer": optimizer, "iter_num": 3}
    torch.save(whole if name == "llama" else state, f"{name}/lit_model.pth")

    elastic(f"ckpt from-litgpt {name} {name}-dcp --ranks 3")
    elastic(f"ckpt to-hf {name}-dcp {name}-hf")
    elastic(f"ckpt to-litgpt {name}-dcp {name}-back")
    expected, back = model(tokens), load(f"{name}-back")
    torch.testing.assert_close(back.state_dict(), model.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(back(tokens), expected, rtol=1e-4, atol=1e-4)
    logits = AutoModelForCausalLM.from_pretrained(f"{name}-hf")(tokens).logits
    torch.testing.assert_close(logits, expected, rtol=1e-4, atol=1e-4)

    elastic(
        f"pretrain {name} --initial_checkpoint_dir {name} --data {data} --out_dir {name}-job "
        "--train.max_steps 1 --train.global_batch_size 4 --train.max_seq_length 48 "
        "--train.lr_warmup_steps 0 --train.min_lr 0 --optimizer.init_args.lr 1e-5 "
        "--eval.max_iters 1"
    )
    trained = load(f"{name}-job/checkpoint/export-1")(tokens)
    assert 0 < (trained - expected).abs().max() < 0.1, name


def main() -> None:
    torch.manual_seed(0)
    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    check_names()
    for name in VARIANTS:
        check_weights(name, tomllib.loads(Path("job.toml").read_text())["training"]["dataset_path"])


main()
