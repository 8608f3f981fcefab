"""Checks that a tuned base model stops at the end of its turn, in the current folder.

end_of_turn.py ELASTIC
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch
import transformers
from finetune import chat, load, write_model

FLAGS = (
    "finetune model --data data.jsonl --sft.chat_template chat.jinja --lora.merge --lora_head true "
    "--lora_mlp true --lora_dropout 0 --train.max_steps 40 --train.learning_rate 0.02 "
    "--train.lr_warmup_steps 0 --train.global_batch_size 1 --data.val_split_fraction 0 "
    "--training.dataset_cache_folder cache --elastic.device cpu --precision 32-true"
)


def elastic(line: str) -> str:
    return subprocess.check_output([sys.argv[1], *line.split()], text=True)


def tune(folder: str, end: str) -> None:
    Path("chat.jinja").write_text(
        f"{{% for m in messages %}}{{{{ m.role }}}} {{{{ m.content }}}}{end}{{% endfor %}}"
        "{% if add_generation_prompt %}assistant{% endif %}"
    )
    elastic(f"{FLAGS} --out_dir {folder}")
    text = elastic(f"generate --ckpt {folder}/checkpoint/step-40 --prompt Add --temperature 0")
    assert text == " sum\n", text


torch.set_num_threads(1)
write_model()
tokenizer: Any = transformers.AutoTokenizer.from_pretrained("model")
tokenizer.add_special_tokens({"additional_special_tokens": ["<end>"]})
tokenizer.save_pretrained("model")
Path("data.jsonl").write_text(json.dumps({"instruction": "Add", "output": "sum"}))
tune("text", "###")
tune("token", "<end>")

tokenizer = transformers.AutoTokenizer.from_pretrained("token/checkpoint/export-40")
prompt = tokenizer.apply_chat_template(chat("Add"), add_generation_prompt=True, return_tensors="pt")
ids = load("token/checkpoint/export-40").generate(**prompt, max_new_tokens=20)
assert tokenizer.decode(ids[0]) == "user Add<end>assistant sum<end>", tokenizer.decode(ids[0])
assert tokenizer.eos_token == "<end>"

elastic("ckpt to-peft token/checkpoint adapter")
listed = json.loads(Path("adapter/generation_config.json").read_text())["eos_token_id"]
assert tokenizer.eos_token_id in listed, listed
