"""The script that `finetune_cpu.py` times: TRL's `SFTTrainer`, with or without `elastic.hf`.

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


auto: Any = transformers.AutoModelForCausalLM
trainer_class: Any = SFTTrainer
if job["devices"]:
    import elastic

    trainer_class = elastic.hf(SFTTrainer, devices=job["devices"])
records = [json.loads(line) for line in Path(job["data"]).read_text().splitlines()]
if job["arguments"].pop("is_sorted", False):
    records.sort(key=lambda record: len(record["input_ids"]))
trainer = trainer_class(
    model=auto.from_pretrained(job["model"], dtype=torch.float32),
    args=SFTConfig(
        str(path.with_name("out")),
        bf16=False,
        use_cpu=True,
        save_strategy="no",
        disable_tqdm=True,
        **job["arguments"],
    ),
    train_dataset=Dataset.from_list(records),
    processing_class=transformers.AutoTokenizer.from_pretrained(job["model"]),
    peft_config=LoraConfig(task_type="CAUSAL_LM", **job["lora"]),
    callbacks=[Clock()],
)
# PEFT would widen each adapter's input to float32, and autocast would narrow it again.
with disable_input_dtype_casting(trainer.model):
    trainer.train()
