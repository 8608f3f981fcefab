"""optimizer.py OPTIM [stock | KILL_STEP]: a `Trainer` with that `optim`, for 8 steps.

The matrices have 4,096 values, below which the 8-bit optimizers keep float32.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import transformers

import elastic

optim, options = sys.argv[1], sys.argv[2:]
if optim == "stable_adamw":
    import optimi.utils

    # It would launch Triton's kernels on CPU tensors. A CPU build of torch has no Triton.
    optimi.utils.HAS_TRITON = False


class Kills(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **rest):
        is_due = str(state.global_step) in options and state.is_world_process_zero
        if is_due and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)


torch.manual_seed(0)
sizes = {"vocab_size": 64, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1}
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_attention_heads=2))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (16, 8))]
low_rank = {"optim_target_modules": ["mlp"], "optim_args": "rank=4,update_proj_gap=4"}
arguments = transformers.TrainingArguments(
    "out",
    optim=optim,
    max_steps=8,
    learning_rate=0.01,
    weight_decay=0.1,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=1 if "layerwise" in optim else 2,
    save_strategy="no",
    disable_tqdm=True,
    use_cpu=True,
    **(low_rank if optim.startswith(("galore", "apollo")) else {}),
)
kind = transformers.Trainer if "stock" in options else elastic.hf(transformers.Trainer)
kind(model, arguments, train_dataset=rows, callbacks=[Kills()]).train()
