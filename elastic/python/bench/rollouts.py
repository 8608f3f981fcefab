"""The step time of the GRPO example in one process, with `elastic.hf` and with the stock trainer.

Usage: python rollouts.py. All completions get the same length, so that both do the same work.
"""

import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

EXAMPLE = Path(__file__).parents[3] / "examples/python/grpo.py"
RUNS = 3
CLOCK = """
import time, transformers
class Clock(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        print("clock", time.perf_counter(), flush=True)
trainer.add_callback(Clock())
trainer.train()
"""
COMMON = {
    "max_steps=10": 'max_steps=4, generation_kwargs={"min_new_tokens": 12}',
    "trainer.train()": CLOCK,
}
VARIANTS = {
    "stock": {
        "import elastic": "",
        "elastic.device().type": '"cpu"',
        "elastic.hf(GRPOTrainer, rollout_batches=3)": "GRPOTrainer",
    },
    "elastic.hf": {"rollout_batches=3": "rollout_batches=1"},
}


def step_seconds(changes: dict[str, str]) -> float:
    source = EXAMPLE.read_text()
    for old, new in changes.items():
        assert old in source, f"the example has no {old!r}"
        source = source.replace(old, new)
    env = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(source)
        output = subprocess.check_output(
            [sys.executable, "train.py"], cwd=folder, env=env, text=True
        )
    times = [float(line.split()[1]) for line in output.splitlines() if line.startswith("clock")]
    return (times[-1] - times[0]) / (len(times) - 1)


def main() -> None:
    seconds: dict[str, list[float]] = {name: [] for name in VARIANTS}
    for _ in range(RUNS):
        for name, changes in VARIANTS.items():
            seconds[name].append(step_seconds(COMMON | changes))
    for name, runs in seconds.items():
        print(f"{name}: {statistics.median(runs):.2f} s ({min(runs):.2f} to {max(runs):.2f})")


if __name__ == "__main__":
    main()
