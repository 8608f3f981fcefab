"""An `elastic.hf` script for 2e5bf5e. Its argument names a variation: see promises.py."""

import math
import shutil
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainingArguments

import elastic


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.decoder = nn.Linear(3, 3), nn.Linear(3, 3)

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": nn.functional.mse_loss(self.decoder(self.encoder(labels)), labels)}


class Journal(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        with open("journal.txt", "a") as file:
            print(state.global_step, file=file)


class OtherDisk(TrainerCallback):
    """Leaves `output_dir` as a node would find it that has just become rank 0."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        for folder in Path(args.output_dir).glob("*"):
            shutil.rmtree(folder)


class WithoutSearch(Trainer):
    def _hp_search_setup(self, trial: Any) -> None:
        pass


model, kind = Model(), Trainer
rows = [{"labels": row} for row in torch.randn(4, 3)]
callbacks: list[TrainerCallback] = []
options: dict[str, Any] = {"output_dir": "model", "max_steps": int(Path("steps.txt").read_text())}
# The loss falls, so this makes the first step the best.
best = {"load_best_model_at_end": True, "greater_is_better": True}
each_step = {"eval_strategy": "steps", "eval_steps": 1, "save_steps": 1}
match sys.argv[1]:
    case "best-model":
        options |= best | each_step
    case "local-output":
        options |= best | each_step
        callbacks.append(OtherDisk())
    case "dated-output":
        options["output_dir"] = f"model-{time.time_ns()}"
    case "callback":
        callbacks.append(Journal())
    case "tied":
        model.decoder.weight = model.encoder.weight
    case "override":
        kind = WithoutSearch
    case "transformers-4":
        # This reaches only the check of the version.
        vars(sys.modules["transformers"])["__version__"] = "4.52.3"

arguments = TrainingArguments(
    per_device_train_batch_size=2,
    learning_rate=0.01,
    lr_scheduler_type="constant",
    disable_tqdm=True,
    use_cpu=True,
    **options,
)
trainer = elastic.hf(kind, devices=2)(model, arguments, None, rows, rows, callbacks=callbacks)
steps = trainer.train().global_step
if Path("fail").exists():
    sys.exit("the upload failed")
if arguments.load_best_model_at_end:
    assert trainer.state.best_global_step == 1 and trainer.state.best_metric
    assert math.isclose(trainer.evaluate()["eval_loss"], trainer.state.best_metric, rel_tol=1e-5)
print("trained to step", steps)
