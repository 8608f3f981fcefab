"""Times the steps of `Trainer` scripts. They take turns, because a machine's speed drifts."""

import os
import statistics
import sys
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from subprocess import PIPE, Popen

CLOCK = """
import resource, time, transformers
class Clock(transformers.TrainerCallback):
    began = 0
    def on_step_end(self, *_, **__):
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        print("clock", time.{clock}() - self.began, peak, flush=True)
        input()
        self.began = time.{clock}()
trainer.add_callback(Clock())
trainer.train()
"""


def step_seconds(source: str) -> Iterator[tuple[float, int]]:
    """Also gives the peak memory in KiB. The trainer runs only while its next step is awaited."""
    env = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(source)
        command = [sys.executable, "train.py"]
        with Popen(command, cwd=folder, env=env, stdin=PIPE, stdout=PIPE, text=True) as trainer:
            assert trainer.stdout
            try:
                for line in trainer.stdout:
                    if line.startswith("clock"):
                        yield float(line.split()[1]), int(line.split()[2])
                        print(file=trainer.stdin, flush=True)
            finally:
                trainer.kill()
    raise RuntimeError("the trainer has ended early")


def edited(source: str, changes: dict[str, str]) -> str:
    for old, new in changes.items():
        assert old in source, f"the script has no {old!r}"
        source = source.replace(old, new)
    return source


def compare(sources: dict[str, str], steps: int, clock: str) -> None:
    """Prints each script's seconds on a clock of `time`, and their ratio to the first script's."""
    timed = {"trainer.train()": CLOCK.format(clock=clock)}
    trainers = [step_seconds(edited(source, timed)) for source in sources.values()]
    # The first step warms up.
    rows = list(islice(zip(*trainers, strict=True), 1, steps + 1))
    for at, name in enumerate(sources):
        seconds = statistics.median(row[at][0] for row in rows)
        ratios = [row[at][0] / row[0][0] for row in rows]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        memory = f"peak memory {rows[-1][at][1] / rows[-1][0][1]:.2f}"
        print(
            f"{name}: {seconds:.3f} s, ratio {statistics.median(ratios):.2f} ({spread}), {memory}"
        )
