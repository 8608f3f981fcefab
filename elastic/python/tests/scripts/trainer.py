"""trainer.py HEAD ARGUMENTS FAULT...: a `Trainer` program, with its arguments as JSON.

A fault is EVENT-STEP. The first main rank that gets there is killed, or with `stop` asks to stop.
"""

import json
import os
import signal
import sys
from functools import partial
from pathlib import Path
from typing import Any

import transformers

import elastic

sys.path.append(str(Path(__file__).parents[1]))
import differential  # noqa: E402

head, changes, faults = sys.argv[1], json.loads(sys.argv[2]), sys.argv[3:]
flags = (word[2:].split("=") for word in faults if word.startswith("--"))
changes |= {name: json.loads(value) for name, value in flags}
resume, scale = changes.pop("resume", None), changes.pop("scale", 1)
devices, streams = changes.pop("devices", 1), changes.pop("streams", False)


def is_due(event: str) -> bool:
    fault = f"{event}-{trainer.state.global_step}"
    if fault not in faults or not trainer.is_world_process_zero() or Path(fault).exists():
        return False
    if event != "stop":
        Path(fault).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return True


class Steers(transformers.TrainerCallback):
    def on_step_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        for module in given["model"].modules():
            if hasattr(module, "variance_epsilon"):
                module.variance_epsilon *= 2

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if head == "tagger":
            given["model"].dropout.p += 0.05
        control.should_training_stop |= is_due("stop")
        if "LOCAL_RANK" not in os.environ:
            control.should_evaluate |= state.is_world_process_zero and state.global_step == 1

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        is_due("predict")


def quantized(_: str) -> Any:
    import peft

    api: Any = transformers
    config = api.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_use_double_quant=True)
    model = api.AutoModelForCausalLM.from_pretrained("base", quantization_config=config)
    return peft.get_peft_model(model, peft.LoraConfig(r=64, task_type="CAUSAL_LM"))


if head == "qlora":
    differential.model_of = quantized  # type: ignore[assignment]
wrap = (lambda kind: kind) if "LOCAL_RANK" in os.environ else partial(elastic.hf, devices=devices)
settings = {"gradient_accumulation_steps": 2, "max_steps": 8, "disable_tqdm": False} | changes
trainer = differential.build(wrap, head, Steers, transformers.EarlyStoppingCallback(9), **settings)
if streams:
    from datasets import Dataset

    for name in ("train_dataset", "eval_dataset"):
        setattr(trainer, name, Dataset.from_list(getattr(trainer, name)).to_iterable_dataset(2))
if head == "tagger":
    stock_evaluate = trainer.evaluate

    def evaluate(**given: Any) -> Any:
        """Only the main rank has metrics, as in transformers' question answering example."""
        is_main, found = trainer.args.should_save, stock_evaluate(**given)
        return found if is_main else {}

    trainer.evaluate = evaluate
next(trainer.model.parameters()).data[0] *= scale
trainer._save_rng_state = lambda _: is_due("save")
trainer.model.register_forward_pre_hook(lambda *_: is_due("forward") or None)
# One write, so that the progress bar on stderr cannot split it.
print(f"ended at {trainer.train(resume).global_step}")
trainer.save_model()
trainer.save_state()
