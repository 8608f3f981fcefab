"""Times any trainer from outside, by the lines that it adds to `out/metrics.jsonl`."""

import re
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from .bench import Bench, Failure, Json, Process, read_steps

# The steps after the first of these, up to the second, are timed.
WARM, LAST_TIMED = 2, 6
# A trainer that is restarted saves after this step. The steps around it show the stall.
SAVED = 8
LAST_STALLED = SAVED + 2
IDLE_BYTES = 256 << 20


@dataclass(frozen=True)
class Trainer:
    command: Sequence[object]
    # The tokens of a step, without padding.
    tokens: int
    variables: dict[str, str] = field(default_factory=dict)
    # Whether its checkpoint of step `SAVED` is complete. `None` if it is not restarted.
    has_saved: Callable[[Process], bool] | None = None
    has_equal_bits: bool = False


class MemoryWatch:
    """The GPU's memory as the driver counts it: with contexts, workspaces and fragmentation."""

    def __init__(self, bench: Bench) -> None:
        query = bench.machine.query_gpu("memory.used")
        # The driver takes a moment to free the memory of a process that was killed.
        for _ in range(20):
            self.before = self.most_bytes(subprocess.check_output(query, text=True))
            if self.before < IDLE_BYTES:
                break
            time.sleep(0.25)
        self.process = bench.start("memory", [*query, "--loop-ms=100"])

    @staticmethod
    def most_bytes(output: str) -> int:
        return max(map(int, re.findall(r"(\d+) MiB", output)), default=0) << 20

    def peak(self) -> int:
        return self.most_bytes(self.process.output()) - self.before


def steps_until(bench: Bench, process: Process, last: int) -> dict[int, Json]:
    """The lines of this process by their steps, with `seen` in seconds since its start."""

    def find() -> dict[int, Json] | None:
        lines = read_steps(bench.folder / "out")
        lines = [line | {"seen": line["seen"] / 1e6 - process.began} for line in lines]
        own = {line["step"]: line for line in lines if line["seen"] > 0}
        return own if last in own else None

    return bench.wait(f"step {last}", find, [process])


def measure(bench: Bench, trainer: Trainer) -> Json:
    watch = None if bench.machine.is_small else MemoryWatch(bench)
    process = bench.start("trainer", trainer.command, **trainer.variables)
    steps = steps_until(bench, process, LAST_TIMED)
    if len({line.get("generation") for line in steps.values()}) > 1:
        raise Failure("the job recovered from a failure while it was timed")
    seconds = (steps[LAST_TIMED]["seen"] - steps[WARM]["seen"]) / (LAST_TIMED - WARM)
    figures = {
        "tokens_per_s": trainer.tokens / seconds,
        "step_seconds": seconds,
        "peak_bytes": watch and watch.peak(),
        "first_step_seconds": steps[1]["seen"],
        "losses": [steps[step]["loss"] for step in (1, LAST_TIMED)],
    }
    try:
        return figures | restart(bench, trainer, process, seconds)
    except Failure as failure:
        # The figures so far are still right.
        return figures | {"failure": str(failure)}


def restart(bench: Bench, trainer: Trainer, process: Process, step_seconds: float) -> Json:
    """Kills the trainer once it has a checkpoint, and times the first step of the same command."""
    if (has_saved := trainer.has_saved) is None:
        return {}
    before = steps_until(bench, process, LAST_STALLED)
    around = before[LAST_STALLED]["seen"] - before[LAST_TIMED]["seen"]
    bench.wait("a checkpoint", lambda: has_saved(process), [process])
    killed = time.time()
    process.kill()

    again = bench.start("restarted", trainer.command, **trainer.variables)
    after = steps_until(bench, again, LAST_STALLED)
    if min(after) != SAVED + 1:
        raise Failure(f"the restart began with step {min(after)}, not with {SAVED + 1}")
    repeated = [(step, key) for step in (SAVED + 1, LAST_STALLED) for key in ("loss", "grad_norm")]
    is_same = all(before[step][key] == after[step][key] for step, key in repeated)
    if trainer.has_equal_bits and not is_same:
        raise Failure("the steps that the restart repeated have other losses or gradient norms")
    return {
        "stall_seconds": max(around - (LAST_STALLED - LAST_TIMED) * step_seconds, 0),
        "restart_seconds": again.began + after[SAVED + 1]["seen"] - killed,
        "detail": f"{'same' if is_same else 'other'} bits after the restart",
    }
