"""Compares model families with transformers, in logits, gradients and LoRA adapters.

Usage: families.py ELASTIC SCRATCH_FOLDER CASE...

A case is one of `CASES`, that with `-lora` appended, or FAMILY-flavor.

A random model is stored as its family's repositories are. elastic imports it, takes one SGD step
at a learning rate of 1 and exports it, so the change in the weights is the gradient.
"""

import json
import random
import string
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from safetensors.torch import load_file, save_file
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

Config = dict[str, Any]
Weights = dict[str, torch.Tensor]
Publisher = Callable[[Config, Weights], tuple[Config, Weights]]

TOLERANCE = 1e-4
# More than one block of windowed attention.
SEQ_LEN = 288
TEXT = "".join(random.Random(0).choices(string.ascii_letters, k=2 * SEQ_LEN + 1))
IDS = torch.tensor(list(TEXT.encode())).unfold(0, SEQ_LEN + 1, SEQ_LEN)
AUTO: Any = transformers.AutoModelForCausalLM

DENSE: Config = {
    "vocab_size": 256,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
}
QWEN = DENSE | {
    "model_type": "qwen3_moe",
    "num_experts": 12,
    "num_experts_per_tok": 3,
    "moe_intermediate_size": 24,
}
AUXILIARY = {"mlp_only_layers": [0], "output_router_logits": True, "router_aux_loss_coef": 0.5}
DEEPSEEK = DENSE | {
    "model_type": "deepseek_v3",
    "num_key_value_heads": 4,
    # More than one FP8 block, and no whole number of them.
    "intermediate_size": 136,
    "first_k_dense_replace": 1,
    "n_routed_experts": 12,
    "num_experts_per_tok": 3,
    "n_group": 4,
    "topk_group": 2,
    "moe_intermediate_size": 24,
    "q_lora_rank": 24,
    "kv_lora_rank": 16,
    "qk_nope_head_dim": 12,
    "qk_rope_head_dim": 8,
    "v_head_dim": 10,
    "max_position_embeddings": 2560,
    "rope_scaling": {
        "type": "yarn",
        "factor": 40.0,
        "original_max_position_embeddings": 64,
        "mscale": 1.0,
        "mscale_all_dim": 0.7,
    },
}
MOONLIGHT = {"q_lora_rank": None, "n_group": 1, "topk_group": 1, "n_shared_experts": 2}
LLAMA4 = DENSE | {
    "model_type": "llama4_text",
    "num_hidden_layers": 4,
    "head_dim": 8,
    "intermediate_size": 24,
    "intermediate_size_mlp": 40,
    "num_local_experts": 4,
    "interleave_moe_layer_step": 2,
    "no_rope_layers": [],
    "attention_chunk_size": 100,
    "floor_scale": 16,
    "rope_scaling": {
        "rope_type": "llama3",
        "factor": 16.0,
        "low_freq_factor": 1.0,
        "high_freq_factor": 1.0,
        "original_max_position_embeddings": 64,
    },
}
GPT_OSS = DENSE | {
    "model_type": "gpt_oss",
    "head_dim": 16,
    "num_local_experts": 6,
    "sliding_window": 20,
}
WINDOWED = DENSE | {"sliding_window": 20, "pad_token_id": None}
GEMMA = WINDOWED | {"head_dim": 16, "query_pre_attn_scalar": 6}
GEMMA2 = GEMMA | {
    "model_type": "gemma2",
    "attn_logit_softcapping": 2.0,
    "final_logit_softcapping": 3.0,
}
GEMMA3 = GEMMA | {
    "model_type": "gemma3_text",
    "sliding_window_pattern": 2,
    "rope_local_base_freq": 50.0,
    "rope_scaling": {"rope_type": "linear", "factor": 8.0},
}
PHI = WINDOWED | {"model_type": "phi3"}
LONGROPE = {
    "partial_rotary_factor": 0.75,
    "max_position_embeddings": 2048,
    "original_max_position_embeddings": 64,
    "rope_scaling": {"type": "longrope", "short_factor": [1, 2, 3], "long_factor": [2, 5, 9.5]},
}
OLMO = WINDOWED | {
    "model_type": "olmo3",
    "layer_types": ["sliding_attention", "full_attention"],
    "rope_scaling": {
        "rope_type": "yarn",
        "factor": 8.0,
        "original_max_position_embeddings": 64,
        "attention_factor": 1.2079441541679836,
    },
}
GRANITE = DENSE | {
    "model_type": "granite",
    "attention_multiplier": 0.1,
    "embedding_multiplier": 3.0,
    "residual_multiplier": 0.4,
    "logits_scaling": 2.0,
}
SMOLLM = DENSE | {"model_type": "smollm3", "no_rope_layer_interval": 2, "pad_token_id": None}
MIXTRAL = DENSE | {"model_type": "mixtral", "num_local_experts": 4}


def unchanged(config: Config, weights: Weights) -> tuple[Config, Weights]:
    return config, weights


def block_fp8(config: Config, weights: Weights) -> tuple[Config, Weights]:
    """Adds a multi-token prediction layer. Like mxfp4, leaves dequantized values in `weights`."""
    stored = dict(weights)
    for name in [name for name in weights if "proj" in name]:
        rows, columns = weights[name].shape
        scales = 0.01 + 0.01 * torch.rand(-(-rows // 128), -(-columns // 128))
        spread = torch.kron(scales, torch.ones(128, 128))[:rows, :columns]
        stored[name] = (weights[name] / spread).to(torch.float8_e4m3fn)
        stored[f"{name}_scale_inv"] = scales
        weights[name] = stored[name].float() * spread
    stored |= {key.replace("layers.1.", "layers.2."): it.clone() for key, it in stored.items()}
    stored["model.layers.2.eh_proj.weight"] = torch.ones(32, 64)
    method = {"quant_method": "fp8", "fmt": "e4m3", "weight_block_size": [128, 128]}
    return config | {"quantization_config": method, "num_nextn_predict_layers": 1}, stored


def mxfp4(config: Config, weights: Weights) -> tuple[Config, Weights]:
    stored = dict(weights)
    for name in [name for name in weights if name.endswith("_proj")]:
        experts, inputs, outputs = stored.pop(name).shape
        blocks = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
        # Large enough for the SwiGLU to clamp.
        exponent = 124 if "gate_up" in name else 117
        scales = torch.randint(exponent, exponent + 3, blocks.shape[:3], dtype=torch.uint8)
        stored |= {f"{name}_blocks": blocks, f"{name}_scales": scales}
        weights[name] = convert_moe_packed_tensors(blocks, scales).float()
    return config | {"quantization_config": {"quant_method": "mxfp4"}}, stored


def multimodal(config: Config, weights: Weights) -> tuple[Config, Weights]:
    stored = {f"language_model.{name}": tensor for name, tensor in weights.items()}
    stored["vision_model.class_embedding"] = torch.ones(8)
    stored["multi_modal_projector.linear_1.weight"] = torch.ones(32, 8)
    text = config | {"attn_temperature_tuning": 4}
    return {"model_type": "llama4", "text_config": text, "vision_config": {}}, stored


def with_vision(config: Config, weights: Weights) -> tuple[Config, Weights]:
    stored = {f"language_model.{name}": tensor for name, tensor in weights.items()}
    stored["vision_tower.vision_model.post_layernorm.weight"] = torch.ones(8)
    return {"model_type": "gemma3", "text_config": config, "vision_config": {}}, stored


def state_dict(config: Config, weights: Weights) -> tuple[Config, Weights]:
    """The tensors as transformers holds them in memory."""
    settings = transformers.AutoConfig.for_model(**config)
    kind: Any = transformers.MODEL_FOR_CAUSAL_LM_MAPPING[type(settings)]
    return config, kind.from_pretrained(None, config=settings, state_dict=weights).state_dict()


# The configuration, how it is published, and the kind of parallelism over two ranks.
CASES: dict[str, tuple[Config, Publisher, str | None]] = {
    "qwen3_moe": (QWEN | {"norm_topk_prob": True}, unchanged, "expert"),
    "qwen3_moe-aux": (QWEN | AUXILIARY, state_dict, None),
    "deepseek_v3-fp8": (DEEPSEEK, block_fp8, "tensor"),
    "deepseek_v3": (DEEPSEEK | MOONLIGHT, unchanged, "context"),
    "llama4": (LLAMA4, multimodal, "expert"),
    "gpt_oss-mxfp4": (GPT_OSS, mxfp4, "expert"),
    "gpt_oss": (GPT_OSS, unchanged, "tensor"),
    "mistral": (DENSE | {"model_type": "mistral", "sliding_window": 50}, unchanged, None),
    "gemma2": (GEMMA2, unchanged, None),
    "gemma2-context": (GEMMA2, unchanged, "context"),
    "gemma3": (GEMMA3, unchanged, "tensor"),
    "gemma3-vision": (GEMMA3, with_vision, None),
    "phi3": (PHI | LONGROPE, unchanged, "tensor"),
    "phi3-context": (PHI | LONGROPE, unchanged, "context"),
    "mixtral": (MIXTRAL, unchanged, "expert"),
    "mixtral-state": (MIXTRAL | {"sliding_window": 50}, state_dict, None),
    "smollm3": (SMOLLM, unchanged, None),
    "olmo3": (OLMO, unchanged, "tensor"),
    "granite": (GRANITE, unchanged, None),
}


def elastic(folder: Path, line: str) -> None:
    command = [sys.argv[1], *line.split()]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr


def load(folder: Path) -> Any:
    model, problems = AUTO.from_pretrained(
        folder, attn_implementation="eager", output_loading_info=True
    )
    assert not any(problems.values()), problems
    return model


def publish(folder: Path, config: Config, publisher: Publisher) -> Any:
    """Writes a random model into `folder`, and returns transformers' copy of it."""
    file, tensors = folder / "config.json", folder / "model.safetensors"
    file.write_text(json.dumps(config))
    model = AUTO.from_config(transformers.AutoConfig.from_pretrained(folder))
    for name, tensor in model.state_dict().items():
        tensor.normal_(mean=float("norm" in name), std=0.2)
    model.save_pretrained(folder / "plain")
    weights = {key: it.clone() for key, it in load_file(folder / "plain" / tensors.name).items()}
    published, stored = publisher(config, weights)
    save_file(weights, folder / "plain" / tensors.name)
    save_file(stored, tensors)
    file.write_text(json.dumps(published))
    return load(folder / "plain")


def train(folder: Path, flags: str, parallelism: str | None) -> Any:
    if parallelism:
        flags += f" --nproc_per_node=2 --parallelism.{parallelism}_parallel_degree=2"
    elastic(
        folder,
        f"run --standalone=1 {flags} --training.dataset_path=../data --training.steps=1 "
        f"--training.local_batch_size={1 if parallelism == 'expert' else 2} "
        f"--training.seq_len={SEQ_LEN} --training.max_norm=inf --checkpoint.last_save_in_hf "
        "--optimizer.name=SGD --optimizer.lr=1 --optimizer.weight_decay=0 "
        "--lr_scheduler.warmup_steps=1 --elastic.device=cpu",
    )
    return load(folder / "outputs/checkpoint/export-1")


def logit_error(folder: Path, step: int, model: Any, job: str = "outputs") -> float:
    length = SEQ_LEN - 1
    flags = f"--raw --tokens=0 --logits=logits --prompt={TEXT[:length]}"
    elastic(folder, f"generate --ckpt={job}/checkpoint/step-{step} {flags}")
    ours = torch.frombuffer(bytearray((folder / "logits").read_bytes()), dtype=torch.float32)
    with torch.no_grad():
        theirs = model(IDS[:1, :length], use_cache=False).logits.flatten()
    return float((ours - theirs).abs().max())


def compare(folder: Path, config: Config, publisher: Publisher, parallelism: str | None) -> str:
    model = publish(folder, config, publisher)
    trained = train(folder, "--model.pretrained=.", parallelism).state_dict()
    logits = logit_error(folder, 0, model)
    assert logits < TOLERANCE, logits
    inputs, labels = IDS[:, :-1], IDS[:, 1:].contiguous()
    model(inputs, labels=labels, shift_labels=labels, use_cache=False).loss.backward()
    worst = 0.0
    for name, before in model.state_dict(keep_vars=True).items():
        gradient = before.grad if before.requires_grad else torch.zeros(1)
        error = float((before.detach() - trained[name] - gradient).abs().max())
        # Relative to the largest gradient, beside the rounding of the updated weight.
        assert error < TOLERANCE * min(1, gradient.abs().max()) + 2e-7, (name, error)
        worst = max(worst, error)
    return f"logits {logits:.1e}, gradients {worst:.1e}"


def compare_adapters(folder: Path, config: Config, publisher: Publisher) -> str:
    """The default adapters of `elastic finetune` change the model, and PEFT computes the same."""
    model = publish(folder, config, publisher)
    (folder / "data.jsonl").write_text(json.dumps({"text": TEXT[:99]}))
    elastic(
        folder,
        "finetune . --data data.jsonl --data.val_split_fraction 0 --train.max_steps 1 "
        f"--train.global_batch_size 1 --train.max_seq_length {SEQ_LEN} --train.lr_warmup_steps 0 "
        "--train.learning_rate 0.02 --out_dir outputs --elastic.device=cpu --precision 32-true",
    )
    assert logit_error(folder, 1, model) > 10 * TOLERANCE
    if publisher is with_vision:
        tuned = load(folder / "outputs/checkpoint/export-1")
    else:
        tuned = peft.PeftModel.from_pretrained(model, folder / "outputs/checkpoint/adapter-1")
    logits = logit_error(folder, 1, tuned)
    assert logits < TOLERANCE, logits
    return f"logits {logits:.1e}"


def compare_flavor(folder: Path, family: str) -> str:
    """A model without a source gets a config.json that means the same."""
    balance = 0.1 if family == "deepseek_v3" else 0
    flags = f"--model.name={family} --model.dim=32 "
    if family in ("qwen3_moe", "deepseek_v3", "llama4", "gpt_oss"):
        flags += f"--model.load_balance_coeff={balance}"
    model = train(folder, flags, None)
    logits = logit_error(folder, 1, model)
    assert logits < TOLERANCE, logits
    return f"logits {logits:.1e}"


def main() -> None:
    scratch = Path(sys.argv[2])
    torch.set_num_threads(1)
    (scratch / "text.txt").write_text(TEXT)
    elastic(scratch, "data prepare text.txt --out data --validation-fraction 0")
    failed = []
    for case in sys.argv[3:]:
        torch.manual_seed(0)
        folder = scratch / case
        folder.mkdir()
        try:
            if case in CASES:
                result = compare(folder, *CASES[case])
            elif case.endswith("-lora"):
                result = compare_adapters(folder, *CASES[case.removesuffix("-lora")][:2])
            else:
                result = compare_flavor(folder, case.removesuffix("-flavor"))
            print(f"{case} matches: {result}", flush=True)
        except AssertionError as error:
            failed.append(f"{case}: {error}")
    sys.exit("\n".join(failed) or 0)


if __name__ == "__main__":
    main()
