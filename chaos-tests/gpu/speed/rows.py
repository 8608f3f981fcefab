"""Runs `elastic` for the benchmark's rows, until it has traced or timed enough steps."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

from roofline import Json, step_bounds

LLAMA_8B = """
    --elastic.device=cuda --model.name=llama3 --model.flavor=8B --parallelism.sharding=FULL_SHARD
    --training.mixed_precision_param=bfloat16 --training.seq_len=8192 --training.local_batch_size=1
    --training.steps=1000000 --checkpoint.no_enable --elastic.peer_copies=off
"""
FLOAT8 = """
    --model.converters=quantize.linear.float8 --quantize.linear.float8.filter_fqns=output
    --quantize.linear.float8.enable_fsdp_float8_all_gather
"""
ONE_NODE = {
    "ordered": "",
    "fast": "--elastic.reduction=fast",
    "float8": f"--elastic.reduction=fast {FLOAT8}",
}
# A single node has no peer copies. The default two need three nodes, and four divide eight GPUs.
COPIES = "-copies"
ROWS = [*ONE_NODE, *(row + COPIES for row in ONE_NODE)]
NODES = 4
TIMEOUT_SECONDS = 1800

Item = TypeVar("Item")


class Failure(Exception):
    """A row has no result."""


def read_lines(path: Path, skipped: int = 0) -> list[Json]:
    """The complete lines of a file that is being written."""
    lines = path.read_text().split("\n")[skipped:-1] if path.exists() else []
    return [json.loads(line) for line in lines]


def run_until(
    command: list[str],
    environment: dict[str, str],
    folder: Path,
    finished: Callable[[Path], list[Item] | None],
) -> list[Item]:
    """Kills the job once `finished` has a result: the final digest would take minutes."""
    with open(folder / "log", "w") as log:
        job = subprocess.Popen(
            command, env=environment, stdout=log, stderr=log, start_new_session=True
        )
    try:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            is_over = job.poll() is not None or time.monotonic() > deadline
            if result := finished(folder):
                return result
            if is_over:
                output = (folder / "log").read_text()[-3000:]
                raise Failure(f"{' '.join(command)} did not train:\n{output}")
            time.sleep(0.3)
    finally:
        if job.poll() is None:
            os.killpg(job.pid, signal.SIGKILL)
        job.wait()


@dataclass(frozen=True)
class Job:
    elastic: Path
    gpus: int
    nodes: int
    keys: tuple[str, ...]

    @staticmethod
    def of(row: str, elastic: Path, gpus: int, keys: list[str]) -> "Job":
        nodes, own = 1, ONE_NODE[row.removesuffix(COPIES)]
        if row.endswith(COPIES):
            nodes, own = min(NODES, gpus), f"{own} --elastic.peer_copies=on"
        job = Job(elastic, gpus - gpus % nodes, nodes, ())
        return job.having(*LLAMA_8B.split(), *own.split(), *keys)

    def having(self, *keys: str) -> "Job":
        by_name = {key.partition("=")[0]: key for key in (*self.keys, *keys)}
        return replace(self, keys=tuple(by_name.values()))

    def plan(self) -> Json:
        size = [f"--nodes={self.nodes}", f"--gpus-per-node={self.gpus // self.nodes}"]
        # This machine's memory would limit the peer copies, which the estimate does not.
        size.append("--host-memory=2000")
        plan: Json = json.loads(self.call("plan", "--json", "--gpu=H100", *size, *self.keys))
        return plan

    def trace(self) -> list[Json]:
        """Two steps of rank 0 in a dry run on the test doubles."""
        events: list[Json] = []

        def finished(folder: Path) -> list[Json] | None:
            events.extend(read_lines(folder / "trace.jsonl", len(events)))
            return events if len(step_bounds(events)) >= 2 else None

        return self.run(finished, is_dry=True)

    def time(self, steps: int) -> tuple[float, float]:
        """The mean seconds and tokens of so many steps, after a quarter as many to warm up."""
        warm_up = steps // 4 + 1

        def finished(folder: Path) -> list[Json] | None:
            lines = [line for path in folder.rglob("metrics.jsonl") for line in read_lines(path)]
            lines = [line for line in lines if line["rank"] == 0 and line["step"] >= warm_up]
            return lines if len(lines) > steps else None

        lines = sorted(self.run(finished, is_dry=False), key=lambda line: line["step"])
        first, last = lines[0], lines[steps]
        if first["generation"] != last["generation"]:
            raise Failure("the job recovered from a failure while it was timed")
        seconds = (last["seen"] - first["seen"]) / 1e6 / (last["step"] - first["step"])
        return seconds, last["tokens"]

    def call(self, *arguments: str) -> str:
        done = subprocess.run([self.elastic, *arguments], capture_output=True, text=True)
        if done.returncode != 0:
            raise Failure(done.stderr.strip())
        return done.stdout

    def run(self, finished: Callable[[Path], list[Json] | None], is_dry: bool) -> list[Json]:
        with TemporaryDirectory(ignore_cleanup_errors=True) as name:
            folder = Path(name)
            (folder / "text.txt").write_text("".join(f"{n * n} " for n in range(100_000)))
            self.call("data", "prepare", f"{folder}/text.txt", f"--out={folder}/data")
            command = [str(self.elastic), "run", *self.keys, f"--standalone={self.nodes}"]
            command += [f"--nproc-per-node={self.gpus // self.nodes}", f"--min-nodes={self.nodes}"]
            command += [f"--job.dump_folder={folder}/out", f"--training.dataset_path={folder}/data"]
            environment = dict(os.environ)
            if is_dry:
                environment["NCCL_DOUBLE_DRY"] = environment["ELASTIC_FAULT_ZERO_WEIGHTS"] = "1"
                environment["NCCL_DOUBLE_MEMORY"] = str(1 << 40)
                environment["NCCL_DOUBLE_TRACE"] = f"{folder}/trace.jsonl"
            return run_until(command, environment, folder, finished)
