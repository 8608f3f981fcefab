"""The script that `comparison.py` compares: TRL's `SFTTrainer`, with or without `elastic.hf`.

Its one argument is a JSON file that `ways.py` writes.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
import transformers
from datasets import Dataset
from peft import LoraConfig
from peft.helpers import disable_input_dtype_casting
from trl.trainer.sft_config import SFTConfig
from trl.trainer.sft_trainer import SFTTrainer

path = Path(sys.argv[1])
job = json.loads(path.read_text())


class Clock(transformers.TrainerCallback):
    """Writes when each step begins and ends."""

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.note("begin")

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.note("end")

    def note(self, event: str) -> None:
        with open(path.with_name("clock.jsonl"), "a") as file:
            print(json.dumps({"event": event, "seconds": time.monotonic()}), file=file)


def quantize(model: Any) -> None:
    """What `from_pretrained` does for `load_in_4bit`, which needs files of weights."""
    import bitsandbytes

    nn: Any = bitsandbytes.nn
    for parent in list(model.model.layers.modules()):
        for name, child in parent.named_children():
            if type(child) is torch.nn.Linear:
                sizes = child.in_features, child.out_features
                options: Any = {"compress_statistics": False, "quant_type": "nf4"}
                linear = nn.Linear4bit(*sizes, False, torch.bfloat16, device="meta", **options)
                weight = nn.Params4bit(child.weight.data, module=linear, **options)
                linear.weight = weight.to("cuda")
                setattr(parent, name, linear)
    model.is_loaded_in_4bit = True


def load_model() -> Any:
    auto: Any = transformers.AutoModelForCausalLM
    if not job["is_on_gpu"]:
        return auto.from_pretrained(job["model"], dtype=torch.float32)
    # Trained weights are float32, as in the engine. On the null runtime they take no host memory.
    dtype = torch.bfloat16 if job["lora"] else torch.float32
    with torch.device("cuda"):
        model = auto.from_config(transformers.AutoConfig.from_pretrained(job["model"]), dtype=dtype)
    if job["is_quantized"]:
        quantize(model)
        # `from_pretrained` would never hold all weights in bfloat16.
        torch.cuda.reset_peak_memory_stats()
    return model


trainer_class: Any = SFTTrainer
if job["devices"]:
    import elastic

    trainer_class = elastic.hf(SFTTrainer, devices=job["devices"])
records = [json.loads(line) for line in Path(job["data"]).read_text().splitlines()]
if job["arguments"].pop("is_sorted", False):
    records.sort(key=lambda record: len(record["input_ids"]))
trainer = trainer_class(
    model=load_model(),
    args=SFTConfig(
        str(path.with_name("out")),
        bf16=job["is_on_gpu"],
        use_cpu=not job["is_on_gpu"],
        save_strategy="no",
        disable_tqdm=True,
        **job["arguments"],
    ),
    train_dataset=Dataset.from_list(records),
    processing_class=transformers.AutoTokenizer.from_pretrained(job["model"]),
    peft_config=job["lora"] and LoraConfig(task_type="CAUSAL_LM", **job["lora"]),
    callbacks=[Clock()],
)
# PEFT would widen each adapter's input to float32, and autocast would narrow it again.
with disable_input_dtype_casting(trainer.model):
    trainer.train()
