"""Checks exports against transformers and peft, and as inputs of elastic, in the current folder.

exports.py ELASTIC CASE...
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy
import peft
import torch
import transformers
from finetune import chat, load, write_model
from safetensors.torch import load_file, save_file

NODE = (
    "--training.dataset_cache_folder cache --elastic.device cpu --precision 32-true "
    "--train.lr_warmup_steps 0 --summary summary.json"
)
TUNE = (
    f"{NODE} --data data.jsonl --data.val_split_fraction 0 --train.max_steps 2 "
    "--train.global_batch_size 2 --train.learning_rate 0.02 --sft.no_packing"
)
ENDING = (
    "{% for m in messages %}{{ m.role }} {{ m.content }}<end>{% endfor %}"
    "{% if add_generation_prompt %}assistant{% endif %}"
)


def elastic(line: str, fails: bool = False) -> str:
    done = subprocess.run([sys.argv[1], *line.split()], capture_output=True, text=True)
    assert (done.returncode != 0) == fails, (line, done.stdout, done.stderr)
    return done.stdout + done.stderr


def read(path: str) -> Any:
    return json.loads(Path(path).read_text())


def edit(path: str, **keys: Any) -> None:
    Path(path).write_text(json.dumps(read(path) | keys))


def tokenizer(folder: str) -> Any:
    return transformers.AutoTokenizer.from_pretrained(folder)


def assert_same(folder: str, model: Any, template: str = "") -> None:
    """`generate` gives the logits that `model` gives for the prompt of the exported template."""
    elastic(f"generate --ckpt {folder} --prompt Add --tokens 0 --logits logits")
    prompt = tokenizer(template or folder).apply_chat_template(
        chat("Add"), add_generation_prompt=True, return_tensors="pt"
    )
    ours = torch.from_numpy(numpy.fromfile("logits", "<f4"))
    torch.testing.assert_close(ours, model(**prompt).logits.flatten(), atol=2e-4, rtol=0)


def add_end_token(rows: int) -> int:
    """Gives the model so many rows beyond its tokens, and then the token `<end>`."""
    words, model = tokenizer("model"), load("model")
    model.resize_token_embeddings(len(words) + rows)
    model.save_pretrained("model")
    words.add_special_tokens({"additional_special_tokens": ["<end>"]})
    words.save_pretrained("model")
    Path("chat.jinja").write_text(ENDING)
    return len(words) - 1


def context() -> None:
    edit("model/tokenizer_config.json", model_max_length=64)
    Path("book.txt").write_text("Add the numbers. " * 400)
    Path("tiny.yaml").write_text(
        "model_config: {norm_class_name: RMSNorm, mlp_class_name: LLaMAMLP, bias: false, "
        "rotary_percentage: 1.0, parallel_residual: false, n_embd: 16, n_layer: 1, n_head: 2, "
        "intermediate_size: 16, padded_vocab_size: 320, block_size: 512}"
    )
    elastic(
        f"pretrain --config tiny.yaml --data book.txt --tokenizer_dir model {NODE} --out_dir job "
        "--train.max_steps 1 --train.max_seq_length 8 --train.global_batch_size 4"
    )
    export = "job/checkpoint/export-1"
    assert "block_size: 512\n" in Path(export, "model_config.yaml").read_text()
    assert read(f"{export}/config.json")["max_position_embeddings"] == 512
    words = read(f"{export}/tokenizer_config.json")
    assert (words["model_max_length"], words["add_bos_token"]) == (512, True)
    texts = {
        elastic(f"generate --ckpt {folder} --prompt Add --tokens 3")
        for folder in [export, "job/checkpoint/step-1"]
    }
    assert len(texts) == 1, texts


def adapters() -> None:
    flags = "--lora_head true --lora_key true --data.prompt_style alpaca"
    elastic(f"finetune model {TUNE} {flags} --out_dir first")
    shutil.copytree("first/checkpoint/adapter-2", "adapter")
    tuned: Any = peft.PeftModel.from_pretrained(load("model"), "adapter")
    assert_same("first/checkpoint/step-2", tuned, "adapter")
    assert_same("adapter", tuned)
    elastic("ckpt to-litgpt first/checkpoint lit")
    assert Path("lit/prompt_style.yaml").read_text() == "class_path: litgpt.prompts.Alpaca\n"
    assert_same("lit", tuned, "adapter")

    # The second job leaves the keys and the head as the first one made them.
    said = elastic(f"finetune adapter {TUNE} --out_dir second")
    assert "Alpaca's prompt" in said, said
    merged = "second/checkpoint/export-2"
    assert_same(merged, load(merged))
    weights = load_file(f"{merged}/model.safetensors")
    for name in ["lm_head", "model.layers.1.self_attn.k_proj"]:
        layer = tuned.base_model.model.get_submodule(name)
        expected = layer.weight + layer.get_delta_weight("default")
        torch.testing.assert_close(weights[f"{name}.weight"], expected)
    start = "--checkpoint.initial_load_path adapter --model.enable_weight_tying=false"
    elastic(f"finetune model {TUNE} {start} --data.prompt_style alpaca --out_dir third")
    assert load_file("third/checkpoint/export-2/model.safetensors")["lm_head.weight"].equal(
        weights["lm_head.weight"]
    )

    assert "/adapter-2" in elastic(f"finetune first/checkpoint/step-2 {TUNE} --print-config")
    assert "ckpt to-hf" in elastic(f"finetune first/checkpoint/base {TUNE}", fails=True)
    settings = read("adapter/adapter_config.json")
    for keys, cause in [
        ({"use_dora": True}, "must have a lora_magnitude_vector"),
        ({"init_lora_weights": "pissa"}, '"pissa": not supported'),
        ({"base_model_name_or_path": "./gone"}, '"./gone": there is no such folder'),
        ({"base_model_name_or_path": "adapter"}, "an adapter too"),
    ]:
        edit(
            "adapter/adapter_config.json",
            **settings | {"use_dora": False, "init_lora_weights": True} | keys,
        )
        assert cause in elastic("generate --ckpt adapter", fails=True)
    edit("adapter/adapter_config.json", **settings | {"task_type": "SEQ_CLS"})
    tensors = load_file("adapter/adapter_model.safetensors")
    score = {"base_model.model.score.weight": torch.zeros(2, 2)}
    save_file(tensors | score, "adapter/adapter_model.safetensors")
    assert 'task_type is "SEQ_CLS"' in elastic("ckpt to-hf adapter classifier", fails=True)
    # An adapter of the model without its head, as AutoModel loads it, has shorter names.
    bare = {name.replace(".model.model.", ".model."): value for name, value in tensors.items()}
    save_file(bare, "adapter/adapter_model.safetensors")
    # The same scale, from another rank than that of the tensors.
    doubled = {key: 2 * settings[key] for key in ("r", "lora_alpha")}
    edit("adapter/adapter_config.json", **settings | doubled | {"use_rslora": 0})
    assert "but adapter_config.json says" in elastic("ckpt to-hf adapter doubled", fails=True)
    edit("adapter/adapter_config.json", **settings | {"use_rslora": 0})
    elastic("ckpt to-hf adapter doubled")
    found = load_file("doubled/model.safetensors")
    for name in ["lm_head.weight", "model.layers.1.self_attn.k_proj.weight"]:
        assert found[name].equal(weights[name])


def vocabulary() -> None:
    end = add_end_token(0)
    elastic(f"finetune model {TUNE} --out_dir unused")
    line = f"finetune model {TUNE} --sft.chat_template chat.jinja"
    assert f"a vocabulary of {end + 1} tokens" in elastic(line, fails=True)

    line += f" --model.vocab_size {end + 2}"
    said = elastic(f"{line} --lora.merge --lora.trainable_token_indices 5 --out_dir grown")
    assert 'generate them: "<end>". Start' in said and f"indices 5,{end}\n" in said, said
    old = load("model").get_input_embeddings().weight
    new = load("grown/checkpoint/export-2").get_input_embeddings().weight
    grown = torch.cat([old, old.mean(0).expand(2, -1)])
    assert ((new - grown).abs().amax(1) > 1e-6).nonzero().tolist() == [[5]]

    for tied in [True, False]:
        if not tied:
            model = load("model")
            model.config.tie_word_embeddings = False
            model.lm_head.weight = torch.nn.Parameter(old.flip(1))
            model.save_pretrained("model")
        assert "untrained" not in elastic(f"{line} --out_dir {tied}")
        base = load("model")
        base.resize_token_embeddings(end + 2)
        adapter = f"{tied}/checkpoint/adapter-2"
        tuned = peft.PeftModel.from_pretrained(base, adapter)
        assert_same(adapter, tuned)
        assert_same(f"{tied}/checkpoint/step-2", tuned, adapter)
        for matrix in [tuned.get_input_embeddings().weight, tuned.get_output_embeddings().weight]:
            assert not matrix[end].allclose(matrix[end + 1], atol=1e-3)


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    records = [{"instruction": "Add " * n, "output": "The sum"} for n in range(1, 5)]
    for case in sys.argv[2:]:
        os.mkdir(case)
        os.chdir(case)
        write_model()
        Path("data.jsonl").write_text("\n".join(map(json.dumps, records)))
        {"context": context, "adapters": adapters, "vocabulary": vocabulary}[case]()
        os.chdir("..")
