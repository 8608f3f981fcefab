"""Compares LoRA with PEFT, on small random models of every family.

Usage: peft_adapters.py ELASTIC SCRATCH_FOLDER FIRST_SEED END_SEED [tied|resized]

For each seed, PEFT writes an adapter with random settings, elastic merges it, and the result must
give the logits of the adapter as it was trained. If PEFT gives others after loading it again, a
warning must say so. Then a line `targets JSON` says which weights PEFT adapts for random
`target_modules`, for the caller to compare.

With `tied`, the head is the embedding, and the adapters change at least one of the two. With
`resized`, the vocabulary changes its size, and `modules_to_save` has the embedding or the head.
"""

import json
import random
import re
import subprocess
import sys
import warnings
from pathlib import Path
from typing import Any

import families
import peft
import torch
import transformers
from families import AUTO, DENSE, Config
from safetensors.torch import load_file, save_file

TOLERANCE = 2e-4
IDS = torch.arange(24)[None]
VISION = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 28,
    "patch_size": 14,
}
GEMMA3_TEXT = {key: value for key, value in families.GEMMA3.items() if key != "model_type"}
GPT2: Config = {"model_type": "gpt2", "vocab_size": 256, "n_embd": 32, "n_layer": 2, "n_head": 4}
# Neighbors differ much, so that a few seeds cover the kinds of layers.
MODELS: list[Config] = [
    {"model_type": "gemma3", "text_config": GEMMA3_TEXT, "vision_config": VISION},
    families.MIXTRAL,
    GPT2 | {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0},
    families.DEEPSEEK,
    families.PHI,
    # Like the published model, it has square matrices in its experts.
    families.GPT_OSS | {"intermediate_size": 32},
    DENSE | {"model_type": "qwen2"},
    families.LLAMA4,
    families.QWEN,
    DENSE | {"model_type": "llama"},
    families.GEMMA2,
    families.DEEPSEEK | families.MOONLIGHT,
    DENSE | {"model_type": "qwen3", "head_dim": 8},
    DENSE | {"model_type": "mistral"},
    families.GEMMA3,
    families.SMOLLM,
    families.OLMO,
    families.GRANITE,
]
# Their embeddings differ in name, place and scale.
TIED_MODELS = [MODELS[2], MODELS[0], MODELS[2], DENSE | {"model_type": "llama"}]
IS_TIED = sys.argv[5:] == ["tied"]
IS_RESIZED = sys.argv[5:] == ["resized"]
USUAL = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]


def write_model(folder: Path, config: Config, draw: random.Random) -> None:
    tied = {"tie_word_embeddings": draw.random() < 0.4 or IS_TIED}
    config = config | tied
    if "text_config" in config:
        config |= {"text_config": config["text_config"] | tied, "mm_tokens_per_image": 4}
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(config))
    model = AUTO.from_config(transformers.AutoConfig.from_pretrained(folder))
    for name, tensor in model.state_dict().items():
        tensor.normal_(mean=float("norm" in name or "ln_" in name), std=0.2)
    model.save_pretrained(folder)


def load(folder: Path) -> Any:
    return AUTO.from_pretrained(folder, attn_implementation="eager")


def draw_targets(model: Any, draw: random.Random) -> str | list[str]:
    """Names as users write them: the ends of the names of layers, or a usual list."""
    layers = [
        name
        for name, module in model.named_modules()
        if getattr(module, "weight", torch.zeros(1)).dim() == 2 and "vision" not in name
    ]
    names = sorted({re.sub(r".*\.\d+\.", "", name) for name in layers})
    chosen = draw.sample(names, draw.randint(1, 4))
    ends = {".".join(name.split(".")[-draw.choice([1, 1, 2]) :]) for name in chosen}
    kinds: list[str | list[str]] = ["all-linear", USUAL, ["q_proj", "v_proj"]]
    if model.config.model_type == "mixtral":
        kinds.append(["q_proj", "w1", "w2", "w3"])
    return draw.choice(kinds) if draw.random() < 0.5 else sorted(ends)


def draw_settings(model: Any, draw: random.Random) -> dict[str, Any]:
    names = {module: name.rpartition(".")[2] for name, module in model.named_modules()}
    paths = {module: name for name, module in model.named_modules()}
    embedding = draw.choice([names, paths])[model.get_input_embeddings()]
    targets = draw_targets(model, draw)
    one = draw.choice(targets) if isinstance(targets, list) else "o_proj"
    parameters = ["experts.gate_up_proj", "experts.down_proj"]
    has_experts = "experts" in names.values()
    options: list[tuple[float, dict[str, Any]]] = [
        (0.2, {"use_rslora": True}),
        (0.25, {"use_dora": True}),
        (0.25, {"rank_pattern": {draw.choice([one, rf".*\.1\..*{one}"]): 5}}),
        (0.25, {"alpha_pattern": {draw.choice([one, rf".*\.0\..*{one}", "down_proj"]): 11}}),
        # The first pattern that matches counts.
        (0.2, {"alpha_pattern": {rf"layers\.0\..*{one}": 13, rf".*{one}": 5}}),
        (0.1, {"layers_to_transform": [1]}),
        (0.1, {"bias": draw.choice(["all", "lora_only"])}),
        (0.3 * (model.config.model_type == "gpt2"), {"lora_bias": True}),
        (0.15, {"modules_to_save": draw.sample([embedding, "lm_head", "norm", "mlp"], 2)}),
        (0.1, {"trainable_token_indices": [7, 2]}),
        (0.05, {"trainable_token_indices": {embedding: [1, 5], "lm_head": [3]}}),
        (0.15, {"ensure_weight_tying": True}),
        (0.1, {"init_lora_weights": draw.choice(["gaussian", "orthogonal", False])}),
        (0.4 * has_experts, {"target_parameters": draw.sample(parameters, draw.randint(1, 2))}),
    ]
    return draw_options(options, draw) | {"target_modules": targets}


def draw_tied_settings(model: Any, draw: random.Random) -> dict[str, Any]:
    paths = {module: name for name, module in model.named_modules()}
    path = paths[model.get_input_embeddings()]
    both = [draw.choice([path, path.rpartition(".")[2]]), "lm_head"]
    is_gpt2 = model.config.model_type == "gpt2"
    targets = ["c_proj" if is_gpt2 else "down_proj", *draw.sample(both, draw.choice([0, 1, 1, 2]))]
    tokens = [[7, 2], {both[0]: [1, 5]}, {both[0]: [1, 5], "lm_head": draw.choice([[1, 5], [3]])}]
    options: list[tuple[float, dict[str, Any]]] = [
        (0.4, {"use_dora": True}),
        (0.5, {"ensure_weight_tying": True}),
        (0.2, {"rank_pattern": {draw.choice(both): 5}}),
        (0.2, {"alpha_pattern": {draw.choice(both): 11}}),
        (0.1, {"use_rslora": True}),
        (0.15, {"bias": draw.choice(["all", "lora_only"])}),
        (0.15 * is_gpt2, {"lora_bias": True}),
        (0.3, {"modules_to_save": draw.sample(both, draw.randint(1, 2))}),
        (0.3, {"trainable_token_indices": draw.choice([*tokens, {"lm_head": [3]}])}),
        # Neither changes what these layers compute after training.
        (0.05, {"use_qalora": True}),
        (0.05, {"monteclora_config": peft.MontecloraConfig()}),
    ]
    pattern = f".*({'|'.join(targets)})"
    return draw_options(options, draw) | {"target_modules": draw.choice([targets] * 5 + [pattern])}


def draw_options(
    options: list[tuple[float, dict[str, Any]]], draw: random.Random
) -> dict[str, Any]:
    settings = {"r": draw.choice([2, 4]), "lora_alpha": draw.choice([2, 3, 8])}
    for probability, option in options:
        if draw.random() < probability:
            settings |= option
    return settings


def write_adapter(folder: Path, draw: random.Random) -> tuple[dict[str, Any], Any]:
    """Writes a trained adapter. Raises where PEFT refuses the settings."""
    model = load(folder / "model")
    settings = (draw_tied_settings if IS_TIED else draw_settings)(model, draw)
    if IS_RESIZED:
        embedding = "wte" if model.config.model_type == "gpt2" else "embed_tokens"
        settings["modules_to_save"] = draw.sample([embedding, "lm_head"], draw.choice([1, 2, 2]))
        rows = model.get_input_embeddings().num_embeddings + draw.choice([3, 8, -5])
        model.resize_token_embeddings(rows)
    config = peft.LoraConfig(task_type="CAUSAL_LM", **settings)
    tuned = peft.get_peft_model(model, config)
    for parameter in tuned.parameters():
        if parameter.requires_grad:
            parameter.data += 0.1 * torch.randn_like(parameter)
    is_pickled = draw.random() < 0.15
    for stale in folder.glob("adapter/*"):
        stale.unlink()
    tuned.save_pretrained(str(folder / "adapter"), safe_serialization=not is_pickled)
    return settings | {"pickled": is_pickled}, tuned


def write_earlier_adapter(folder: Path, draw: random.Random) -> tuple[dict[str, Any], Any]:
    """As PEFT wrote it for transformers 4, whose layers had the names of the model's files."""
    weights = load_file(folder / "model/model.safetensors")
    targets = ["q_proj", "o_proj", "gate_proj", "up_proj", "down_proj", "w1", "w2", "w3"]
    rank = draw.choice([2, 4])
    factors = {}
    for name, weight in weights.items():
        module = name.removesuffix(".weight")
        if module.rpartition(".")[2] in targets and weight.dim() == 2:
            outputs, inputs = weight.shape
            factors[f"base_model.model.{module}.lora_A.weight"] = 0.1 * torch.randn(rank, inputs)
            factors[f"base_model.model.{module}.lora_B.weight"] = 0.1 * torch.randn(outputs, rank)
    used = sorted({name.split(".")[-3] for name in factors})
    settings: dict[str, Any] = {"r": rank, "lora_alpha": 6, "target_modules": used}
    config = peft.LoraConfig(base_model_name_or_path=str(folder / "model"), **settings)
    config.save_pretrained(str(folder / "adapter"))
    save_file(factors, folder / "adapter/adapter_model.safetensors")
    return settings | {"earlier": True}, load_adapter(folder)


def load_adapter(folder: Path, rows: int | None = None) -> Any:
    model = load(folder / "model")
    if IS_RESIZED:
        model.resize_token_embeddings(rows)
    return peft.PeftModel.from_pretrained(model, folder / "adapter")


def logits(model: Any) -> torch.Tensor:
    with torch.no_grad():
        last = model.config.get_text_config().vocab_size - 1
        ids = torch.cat([IDS, last - IDS[:, :4]], dim=1) if IS_RESIZED else IDS
        found: torch.Tensor = model.eval()(input_ids=ids, use_cache=False).logits
    return found


def compare_merge(folder: Path, draw: random.Random, kind: str) -> str:
    has_other_names = kind in ("mixtral", "qwen3_moe", "deepseek_v3", "gemma3")
    is_earlier = has_other_names and draw.random() < 0.2
    for _ in range(50):
        try:
            settings, tuned = (write_earlier_adapter if is_earlier else write_adapter)(folder, draw)
            reloaded = logits(load_adapter(folder, tuned.config.get_text_config().vocab_size))
            theirs = logits(tuned)
            break
        except (ValueError, TypeError, RuntimeError, AttributeError, KeyError) as error:
            print(f"  PEFT refuses: {str(error)[:70]!r}")
    else:
        raise AssertionError("PEFT refuses all settings")
    command = [sys.argv[1], "ckpt", "to-hf", "adapter", "merged"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60)
    if "base_model.model.lm_head.lora_B.default.bias" in tuned.state_dict():
        # No head has a bias, so PEFT cannot merge it either.
        assert done.returncode == 1 and "has a lora_bias" in done.stderr, (settings, done.stderr)
        return f"refused {settings}"
    if "PEFT has not saved their rows" in done.stderr:
        assert done.returncode == 1 and not torch.equal(reloaded, theirs), (settings, done.stderr)
        return f"refused {settings}"
    assert done.returncode == 0, (settings, done.stderr)
    limit = TOLERANCE * max(1, float(theirs.abs().max()))
    ours = logits(families.load(folder / "merged"))
    gap = float((ours - theirs).abs().max())
    assert gap < limit, (settings, gap)
    is_lost = float((reloaded - theirs).abs().max()) >= limit
    assert is_lost == ("PEFT leaves it out" in done.stderr), (settings, is_lost, done.stderr)
    return f"{gap:.1e} {settings}"


def adapted_weights(folder: Path, draw: random.Random) -> dict[str, Any]:
    """Random `target_modules`, and the weights that PEFT adapts for them, below their layers."""
    for _ in range(50):
        model = load(folder / "model")
        targets = draw_targets(model, draw)
        try:
            tuned = peft.get_peft_model(model, peft.LoraConfig(target_modules=targets))
        except (ValueError, TypeError):
            continue
        names = tuned.targeted_module_names + tuned.targeted_parameter_names
        names = [name.removesuffix(".weight") for name in names if "vision" not in name]
        outer = r".*\.\d+\.|^(model|transformer)\.(language_model\.)?"
        return {
            "model": str(folder / "model"),
            "targets": targets if isinstance(targets, str) else ",".join(targets),
            "adapted": sorted({re.sub(outer, "", name) for name in names}),
        }
    raise AssertionError("PEFT refuses all targets")


def main() -> None:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging: Any = transformers.logging
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    failures = []
    for seed in range(int(sys.argv[3]), int(sys.argv[4])):
        torch.manual_seed(seed)
        draw = random.Random(seed)
        folder = Path(sys.argv[2], f"seed{seed}")
        models = TIED_MODELS if IS_TIED else MODELS
        config = models[seed % len(models)]
        write_model(folder / "model", config, draw)
        title = f"seed {seed}, {config['model_type']}"
        try:
            print(f"{title} matches: {compare_merge(folder, draw, config['model_type'])}")
        except AssertionError as error:
            failures.append(f"{title}: {error}")
        print("targets", json.dumps(adapted_weights(folder, draw)), flush=True)
    sys.exit("\n".join(failures) or 0)


if __name__ == "__main__":
    main()
