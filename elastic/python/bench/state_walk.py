"""The CPU time that finding a script's state adds to a step of an 80-layer Llama.

Usage: python state_walk.py [lora]. The layers are narrow, since only their number matters.
"""

import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import peft
import torch
import transformers

import elastic
from elastic._state.layers import Layers
from elastic._state.walk import Walk

MICRO_BATCHES = 4


def main() -> None:
    config = transformers.LlamaConfig(
        vocab_size=8,
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=80,
        num_attention_heads=1,
    )
    model: Any = transformers.AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]
    if "lora" in sys.argv:
        model = peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear"))
    rows: Any = torch.zeros(7 * MICRO_BATCHES, 2, dtype=torch.long)
    accelerator = elastic.Accelerator(gradient_accumulation_steps=MICRO_BATCHES)
    model, optimizer, loader = accelerator.prepare(
        model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(rows)
    )
    seconds = [0.0] * 8

    def timed(function: Callable[..., object]) -> Any:
        def call(*arguments: Any) -> object:
            started = time.thread_time()
            result = function(*arguments)
            seconds[accelerator.completed_steps] += time.thread_time() - started
            return result

        return call

    for kind, method in ((Walk, "restore"), (Layers, "update")):
        for name in ("__init__", method):
            setattr(kind, name, timed(getattr(kind, name)))
    train(accelerator, model, optimizer, loader)
    modules = len(list(model.modules()))
    print(f"{modules} modules: {statistics.median(seconds[2:-1]) * 1e3:.1f} ms a step")


def train(accelerator: Any, model: Any, optimizer: Any, loader: Any) -> None:
    losses = []
    for _ in accelerator.epochs(1):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(batch, labels=batch).loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                losses.append(accelerator.step_loss)


if __name__ == "__main__":
    main()
