"""A `Trainer` script for Llama 3 8B, with eight micro-batches for each of four GPUs.

Its weights are a sparse file of zeros. After step 3, each rank writes the peak of its tensors in
the last two steps to `peak-PID`, and waits. From step 2 on, samples have LATER_TOKENS tokens.
"""

import json
import os
import struct
import time
from pathlib import Path

import torch
import transformers

import elastic

config = transformers.LlamaConfig(
    vocab_size=128256,
    hidden_size=4096,
    intermediate_size=14336,
    num_hidden_layers=32,
    num_attention_heads=32,
    num_key_value_heads=8,
    max_position_embeddings=8192,
    use_cache=False,
)
if not Path("base").exists():
    config.save_pretrained("base")
    with torch.device("meta"):
        tensors = transformers.LlamaForCausalLM(config).state_dict()
    header, end = {"__metadata__": {"format": "pt"}}, 0
    for name, tensor in tensors.items():
        start, end = end, end + 2 * tensor.numel()
        header[name] = {"dtype": "BF16", "shape": [*tensor.shape], "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with open("base/model.safetensors", "wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(file.tell() + end)


class Peak(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 1:
            torch.cuda.reset_peak_memory_stats()
        if state.global_step == 3:
            Path(f"part-{os.getpid()}").write_text(str(torch.cuda.max_memory_allocated()))
            Path(f"part-{os.getpid()}").rename(f"peak-{os.getpid()}")
            time.sleep(600)


lengths = [2048] * 32 + [int(os.environ.get("LATER_TOKENS", 2048))] * 96
samples = (torch.ones(length, dtype=torch.long) for length in lengths)
arguments = transformers.TrainingArguments(
    "out",
    per_device_train_batch_size=1,
    gradient_accumulation_steps=8,
    train_sampling_strategy="sequential",
    num_train_epochs=1,
    gradient_checkpointing=True,
    bf16=True,
    save_strategy="no",
    disable_tqdm=True,
)
elastic.hf(transformers.Trainer, devices=4, fsdp_max_micro_batches=8)(
    model=transformers.AutoModelForCausalLM.from_pretrained("base"),
    args=arguments,
    train_dataset=[{"input_ids": ids, "labels": ids} for ids in samples],
    callbacks=[Peak()],
).train()
