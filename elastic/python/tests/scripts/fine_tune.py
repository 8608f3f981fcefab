"""fine_tune.py MODEL stock|elastic FOLDER: leaves the losses and the trained model in FOLDER.

MODEL is a name on the Hub, of which two layers are kept, or a family of which a tiny model is made.
If FOLDER/hold exists, rank 0 announces steps 1, 3 and 4 by a file with its agent's id, and waits
until the test removes that.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import datasets
import tokenizers
import torch
import transformers
from trl.trainer.sft_config import SFTConfig
from trl.trainer.sft_trainer import SFTTrainer

import elastic

name, way, folder = sys.argv[1], sys.argv[2], Path(sys.argv[3])
if "ELASTIC_AGENT_FD" in os.environ:
    (folder / f"agent.{os.getppid()}").touch()
transformers.set_seed(0)
model: Any
tokenizer: Any
if "/" in name:
    model, tokenizer = name, None
    sums = [(a, a * 7 % 23) for a in range(24)]
    turns = [(f"What is {a} + {b}?", f"It is {a + b}." + " Yes." * (a % 3)) for a, b in sums]
    rows: list[Any] = [{"prompt": prompt, "completion": f" {answer}"} for prompt, answer in turns]
else:
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "vocab_size": 64}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}
    config = transformers.AutoConfig.for_model(name, **sizes, **heads)
    model = transformers.AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]
    words = tokenizers.models.WordLevel({f"w{i}": i for i in range(64)}, unk_token="w0")
    tokenizer = transformers.PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=tokenizers.Tokenizer(words), pad_token="w0", eos_token="w1"
    )
    lengths = [5 + row % 7 for row in range(24)]
    rows = [{"input_ids": torch.randint(2, 64, (length,)).tolist()} for length in lengths]


class Record(transformers.TrainerCallback):
    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if "loss" not in kwargs["logs"] or not state.is_world_process_zero:
            return
        (folder / f"loss-{state.global_step}").write_text(json.dumps(kwargs["logs"]["loss"]))
        if state.global_step in (1, 3, 4) and (folder / "hold").exists():
            reached = folder / f"reached-{state.global_step}"
            (folder / "id").write_text(str(os.getppid()))
            (folder / "id").rename(reached)
            while reached.exists():
                time.sleep(0.05)


args = SFTConfig(
    output_dir=str(folder / "model"),
    model_init_kwargs={"num_hidden_layers": 2} if "/" in name else None,
    max_steps=6,
    per_device_train_batch_size=1,
    gradient_accumulation_steps=4 if way == "stock" else 1,
    learning_rate=1e-5 if "/" in name else 1e-3,
    weight_decay=0.1,
    warmup_steps=1,
    logging_steps=1,
    save_strategy="no",
    bf16=False,
    use_cpu=True,
    disable_tqdm=True,
    pad_to_multiple_of=None,
    train_sampling_strategy="sequential",
)
kind = SFTTrainer if way == "stock" else elastic.hf(SFTTrainer, devices=4)
data = datasets.Dataset.from_list(rows)
trainer = kind(model, args, train_dataset=data, processing_class=tokenizer, callbacks=[Record()])
trainer.train()
trainer.save_model()
