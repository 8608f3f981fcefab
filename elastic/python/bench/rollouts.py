"""The step time of the GRPO example in one process, with `elastic.hf` and with the stock trainer.

Usage: python rollouts.py. All completions get the same length, so that both do the same work.
The two trainers take turns after each step, because a machine's speed drifts.
"""

import os
import statistics
import sys
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from subprocess import PIPE, Popen

EXAMPLE = Path(__file__).parents[3] / "examples/python/grpo.py"
STEPS = 12
CLOCK = """
import time, transformers
class Clock(transformers.TrainerCallback):
    began = 0
    def on_step_end(self, *_, **__):
        print("clock", time.perf_counter() - self.began, flush=True)
        input()
        self.began = time.perf_counter()
trainer.add_callback(Clock())
trainer.train()
"""
COMMON = {
    "max_steps=10": 'max_steps=100, generation_kwargs={"min_new_tokens": 12}',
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


def step_seconds(changes: dict[str, str]) -> Iterator[float]:
    """The trainer runs only while its next step time is awaited."""
    source = EXAMPLE.read_text()
    for old, new in changes.items():
        assert old in source, f"the example has no {old!r}"
        source = source.replace(old, new)
    env = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(source)
        command = [sys.executable, "train.py"]
        with Popen(command, cwd=folder, env=env, stdin=PIPE, stdout=PIPE, text=True) as trainer:
            assert trainer.stdout
            try:
                for line in trainer.stdout:
                    if line.startswith("clock"):
                        yield float(line.split()[1])
                        print(file=trainer.stdin, flush=True)
            finally:
                trainer.kill()
    raise RuntimeError("the trainer has ended early")


def main() -> None:
    trainers = [step_seconds(COMMON | changes) for changes in VARIANTS.values()]
    # The first step warms up.
    pairs = islice(zip(*trainers, strict=True), 1, STEPS + 1)
    rows = [(stock, ours, ours / stock) for stock, ours in pairs]
    for name, values in zip([*VARIANTS, "ratio"], zip(*rows, strict=True), strict=True):
        print(f"{name}: {statistics.median(values):.3f} ({min(values):.2f} to {max(values):.2f})")


if __name__ == "__main__":
    main()
