"""Commands that read weights take every path, and drop no tensor in silence."""

import json
import random
import re
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from commands import AUTO, elastic, write_model, write_records
from harness import ELASTIC, Process
from safetensors.torch import load_file, save_file

SHORT = "--train.max_steps 1 --train.global_batch_size 2 --train.learning_rate 0.05"
PROMPT = "abc"
# Commands that take weights at `{0}`, and may write to `{1}`.
COMMANDS = [
    "generate --ckpt {0} --prompt q --tokens 1",
    "ckpt to-hf {0} {1}",
    "ckpt to-litgpt {0} {1}",
    "ckpt from-hf {0} {1}",
    "ckpt to-safetensors {0} {1}",
    "ckpt average {0} {0} --out {1}",
    "ckpt reshard {0} {1} --ranks 2",
    "ckpt diff {0} {0}",
    "ckpt ls {0}",
    "ckpt show {0}",
    "ckpt verify {0}",
    "finetune {0} --data data.jsonl --out_dir {1} --print-config",
]


def logits(path: str) -> torch.Tensor:
    elastic(f"generate --ckpt {path} --raw --prompt {PROMPT} --tokens 0 --logits logits")
    return torch.frombuffer(bytearray(Path("logits").read_bytes()), dtype=torch.float32)


def printed_paths() -> list[str]:
    """Trains a job with each kind of export. Returns what they print, and the paths around that."""
    write_model()
    write_records()
    paths = []
    jobs = {
        "lora": "finetune model",
        "full": "finetune-full model",
        "lit": "finetune-full model --checkpoint.last_save_in_hf=false "
        "--checkpoint.last_save_in_litgpt",
    }
    for name, line in jobs.items():
        said = elastic(f"{line} --data data.jsonl {SHORT} --out_dir {name}")
        checkpoint, export = re.findall(r"^(?:checkpoint|weights) (\S+)$", said, re.MULTILINE)
        weights = max(
            Path(export).iterdir(), key=lambda file: file.suffix in (".pth", ".safetensors")
        )
        paths += [name, f"{name}/checkpoint", checkpoint, export, str(weights)]
    return paths


def check_paths(seed: int, count: int) -> None:
    pairs = [(command, path) for path in printed_paths() for command in COMMANDS]
    wrong = []
    for number, (command, path) in enumerate(random.Random(seed).sample(pairs, count)):
        said = elastic(command.format(path, f"out-{number}"), None)
        if advice := re.search(r"`elastic (ckpt .*) DIR`, and give DIR", said):
            elastic(f"{advice[1]} dir-{number}")
            said = elastic(command.format(f"dir-{number}", f"out-{number}"), None)
        if said.endswith("refused") and "needs no conversion" not in said:
            wrong.append(f"{command.format(path, 'OUT')}: {said}")
    assert not wrong, "\n".join(wrong)


def test_every_command_reads_every_printed_path_or_names_the_way() -> None:
    check_paths(0, 12)
    # All names of one model give that model.
    assert torch.equal(logits("full"), logits("full/checkpoint/export-1/model.safetensors"))
    Path("model/other.bin").write_text("not the model's weights")
    elastic("ckpt to-hf model/other.bin wrong", 1)
    elastic("ckpt to-hf lora/checkpoint/adapter-1 merged")
    assert torch.allclose(logits("merged"), logits("lora"), atol=1e-5)
    assert not torch.allclose(logits("merged"), logits("model"), atol=1e-5)


def test_campaign_all_commands_on_all_paths() -> None:
    check_paths(0, 15 * len(COMMANDS))


@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.parametrize(
    "settings",
    [
        {"target_modules": ["q_proj", "lm_head"]},
        {"target_modules": ["v_proj"], "modules_to_save": ["lm_head", "norm"]},
        {"target_modules": ["v_proj"], "modules_to_save": ["embed_tokens"]},
    ],
)
def test_what_peft_saves_gives_its_logits(settings: dict[str, Any], is_tied: bool) -> None:
    write_model(tie_word_embeddings=is_tied)
    model: Any = peft.get_peft_model(AUTO.from_pretrained("model"), peft.LoraConfig(**settings))
    for parameter in filter(lambda it: it.requires_grad, model.parameters()):
        torch.nn.init.normal_(parameter, std=0.2)
    model.save_pretrained("adapter")
    vocabulary = json.loads(Path("model/tokenizer.json").read_text())["model"]["vocab"]
    ours = logits("adapter").view(-1, 264)
    ids = torch.tensor([[256, *map(vocabulary.get, PROMPT)][-len(ours) :]])
    assert torch.allclose(ours, model.eval()(ids).logits[0], atol=1e-4)


EXTRA = [
    "lm_head.weight",
    "lm_head.bias",
    "score.weight",
    "model.layers.0.self_attn.q_proj.bias",
    "model.layers.0.self_attn.q_norm.weight",
    "model.layers.1.mlp.up_proj.weight",
    "model.layers.1.eh_proj.weight",
    "vision_tower.patch.weight",
    "model.multi_modal_projector.weight",
]
LOADERS = [
    f"finetune {{0}} --data data.jsonl {SHORT} --out_dir {{0}}-out",
    f"finetune-full {{0}} --data data.jsonl {SHORT} --out_dir {{0}}-out",
    "generate --ckpt {0} --prompt q --tokens 1",
    "ckpt from-hf {0} {0}-out",
    "ckpt to-hf {0} {0}-out",
]


def check_tensors(pairs: list[tuple[str, str]]) -> None:
    write_records()
    silent = []
    for number, (name, loader) in enumerate(pairs):
        write_model(folder := f"model-{number}", tie_word_embeddings=True)
        weights = load_file(f"{folder}/model.safetensors") | {name: torch.randn(264, 32)}
        save_file(weights, f"{folder}/model.safetensors", {"format": "pt"})
        said = elastic(loader.format(folder), None)
        is_named = name in said or any(
            name.startswith(it) for it in re.findall(r"([\w.]+)\*", said)
        )
        # A refusal may use torchtitan's name, and a conversion may keep the tensor.
        listed = elastic(f"ckpt ls {folder}-out", None) if loader.startswith("ckpt") else ""
        is_kept = listed.count("[264, 32]") > 1 + ("from-hf" in loader and "lm_head" not in name)
        if not (is_named or is_kept or said.endswith("refused")):
            silent.append(f"{name}: {loader}: {said}")
    assert not silent, "\n".join(silent)


def test_no_tensor_is_dropped_in_silence() -> None:
    check_tensors([(EXTRA[0], LOADERS[1]), *zip(EXTRA[2::2], LOADERS[1:], strict=True)])


def test_campaign_no_command_drops_a_tensor_in_silence() -> None:
    check_tensors([(name, loader) for name in EXTRA for loader in LOADERS])


def test_adapters_do_not_change_their_meaning_in_silence() -> None:
    write_model()
    write_records()
    tune = f"--data data.jsonl {SHORT} --out_dir"
    elastic(f"finetune model {tune} first")
    elastic(f"finetune first/checkpoint/adapter-1 {tune} second")
    assert "on top of the adapter" in elastic("ckpt to-peft second stacked", 1)
    start = "--checkpoint.initial_load_path second"
    assert "would have the wrong base" in elastic(f"finetune model {tune} wrong {start}", 2)
    said = elastic(f"finetune first/checkpoint/adapter-1 {tune} third {start} --lora_alpha 64")
    assert "--lora_alpha = 64 rescales" in said, said
    assert "merge them with" in elastic(f"finetune-full model {tune} fourth {start}", 2)
    elastic("ckpt average first second --out mean")
    Process(ELASTIC, "generate", "--ckpt=mean", "--tokens=0").finish()
    for command in ("generate --ckpt nothing", "ckpt show nothing", "ckpt to-hf nothing out"):
        assert "cannot read nothing: No such file" in elastic(command, 1)
