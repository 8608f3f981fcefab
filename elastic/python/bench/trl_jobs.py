"""The step time and peak memory of DPO and of images, in a job's script and with stock TRL.

Usage: python trl_jobs.py. It needs torchvision. The model is a random LLaVA, trained with LoRA.
"""

import json
import random
import tempfile
from importlib.resources import files
from pathlib import Path
from typing import Any

import tokenizers
import transformers
from PIL import Image
from turns import compare, edited

WORDS = ["<s>", "</s>", "<image>", "user", "assistant", *(f"w{n}" for n in range(4000))]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}<s>{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for it in m.content %}{{ '<image>' if it.type == 'image' else it.text }}{% endfor %}"
    "{% endif %}</s>{% endfor %}{{ 'assistant<s>' if add_generation_prompt }}"
)
SIZES = {"hidden_size": 256, "intermediate_size": 768, "num_hidden_layers": 4}
SIZES |= {"num_attention_heads": 4}
STOCK = """
import datasets, peft, transformers, trl
data = datasets.Dataset.from_json("{home}/data.jsonl", cache_dir="cache")
if "images" in data.features:
    data = data.cast_column("images", datasets.List(datasets.Image()))
kind = transformers.AutoProcessor if "images" in data.features else transformers.AutoTokenizer
trainer = trl.{name}Trainer(
    model=transformers.AutoModelForImageTextToText.from_pretrained("{home}/model"),
    args=trl.{name}Config(
        per_device_train_batch_size=1, gradient_accumulation_steps=2, max_length=None, bf16=False,
        use_cpu=True, save_strategy="no", disable_tqdm=True,
    ),
    train_dataset=data,
    processing_class=kind.from_pretrained("{home}/model"),
    peft_config=peft.LoraConfig(r=8, target_modules=".*language_model.*_proj"),
)
trainer.train()
"""


def write_model(folder: Path) -> None:
    library: Any = transformers
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: n for n, w in enumerate(WORDS)}))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    words.add_special_tokens(WORDS[:3])
    tokenizer = library.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>")
    images = {"patch_size": 32, "num_additional_image_tokens": 1, "chat_template": TEMPLATE}
    library.LlavaProcessor(
        library.CLIPImageProcessor(), tokenizer, vision_feature_select_strategy="default", **images
    ).save_pretrained(folder)
    text = SIZES | {"model_type": "llama", "vocab_size": len(WORDS), "eos_token_id": 1}
    vision = SIZES | {"model_type": "clip_vision_model"}
    config = library.LlavaConfig(text_config=text, vision_config=vision, image_token_index=2)
    library.LlavaForConditionalGeneration(config).save_pretrained(folder)


def write_data(home: Path, name: str, tokens: int) -> None:
    """Half of an example's tokens are its answer."""

    def message(role: str) -> list[dict[str, str]]:
        return [{"role": role, "content": " ".join(random.choices(WORDS[5:], k=tokens // 2))}]

    Image.effect_noise((640, 480), 60).convert("RGB").save(home / "image.jpg")
    sides = ["chosen", "rejected"] if name == "DPO" else ["completion"]
    images = {} if name == "DPO" else {"images": [str(home / "image.jpg")]}
    with open(home / "data.jsonl", "w") as file:
        for _ in range(64):
            answers = {side: message("assistant") for side in sides}
            print(json.dumps({"prompt": message("user")} | answers | images), file=file)


def job_script(home: Path, name: str) -> str:
    flags = f"--model {home}/model --data {home}/data.jsonl --cache_folder cache --lora_r 8"
    flags += f" --columns template_check= --batch_size 2 {'--dpo' if name == 'DPO' else '--images'}"
    script = (files("_elastic") / "scripts/finetune.py").read_text()
    return edited(script, {"parser.parse_args()": f"parser.parse_args({flags.split()})"})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        home = Path(scratch)
        write_model(home / "model")
        for name, tokens in (("DPO", 100), ("DPO", 1000), ("SFT", 100), ("SFT", 1000)):
            write_data(home, name, tokens)
            print("Pairs" if name == "DPO" else "Chats with an image", f"of {tokens} tokens")
            sources = {"TRL": STOCK.format(home=home, name=name), "elastic": job_script(home, name)}
            compare(sources, steps=500 // tokens + 5, clock="process_time")
