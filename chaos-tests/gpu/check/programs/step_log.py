"""Gives other trainers the `metrics.jsonl` that elastic writes."""

import json
import time
from pathlib import Path


def log_step(step: int, loss: float, grad_norm: float) -> None:
    line = {"step": step, "loss": loss, "grad_norm": grad_norm, "seen": time.time() * 1e6}
    Path("out").mkdir(exist_ok=True)
    with open("out/metrics.jsonl", "a") as file:
        print(json.dumps(line), file=file)
