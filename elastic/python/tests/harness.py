"""Starts real jobs in the current folder."""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

ROOT = Path(__file__).parents[3]
SCRIPTS = Path(__file__).with_name("scripts")
EXAMPLES = ROOT / "examples/python"
PROGRAMS = Path(os.environ.get("ELASTIC_TEST_PROGRAMS", ROOT / "target/release"))
ELASTIC = PROGRAMS / "elastic"
# Under `make`, a test double that has torch imported already. The fixture `cold` turns it off.
PYTHON = os.environ.get("ELASTIC_TEST_PYTHON", sys.executable)
# Seconds for which a job may make no progress.
PATIENCE = 300
# A job may train for ever without doing what a test waits for.
MAX_PERIODS = 4


def free_port() -> int:
    """Below the range from which the kernel assigns ports, and reserved as in the Rust tests."""
    reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    for offset in range(8_000):
        port = 10_000 + (os.getpid() + offset) % 8_000
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            reservation.bind(f"\0elastic-test-port-{port}")
            reservation.detach()
            return port
    raise OSError("no free port")


def weights(output: str) -> str:
    return str(re.findall(r"weights sha256 (\w{64})", output)[-1])


def failures() -> str:
    """The rows of `events --verbose` for the failures of the job in `outputs`."""
    table = Process(ELASTIC, "events", "--verbose").finish()
    return "".join(row for row in table.splitlines(keepends=True) if "  ! " in row)


def logged() -> int:
    """The bytes of steps and events that jobs have logged below the current folder."""
    total = 0
    for folder, _, names in os.walk("."):
        for name in {"metrics.jsonl", "events.jsonl"}.intersection(names):
            with contextlib.suppress(FileNotFoundError):
                total += Path(folder, name).stat().st_size
    return total


class Process:
    started: ClassVar[list["Process"]] = []

    def __init__(self, *command: object, **env: str) -> None:
        self.log = Path(f"process-{len(self.started)}.log").absolute()
        with self.log.open("w") as log:
            words = list(map(str, command))
            self.child = subprocess.Popen(words, stdout=log, stderr=log, env=os.environ | env)
        self.started.append(self)

    def output(self) -> str:
        return self.log.read_text()

    def until(self, condition: Callable[[], object], interval: float = 0.05) -> None:
        """Fails if the process exits first, or after a whole period without progress."""
        progress = self.progress()
        for _ in range(MAX_PERIODS):
            deadline = time.monotonic() + PATIENCE
            while True:
                has_exited = self.child.poll() is not None
                if condition():
                    return
                assert not has_exited, self.output()
                if time.monotonic() >= deadline:
                    break
                time.sleep(interval)
            before, progress = progress, self.progress()
            assert progress != before, f"no progress for {PATIENCE} s:\n{self.output()}"
        raise AssertionError(f"still waiting after {MAX_PERIODS} periods:\n{self.output()}")

    def progress(self) -> tuple[int, int]:
        """Scripts without an agent only print."""
        return logged(), self.log.stat().st_size

    def finish(self, code: int = 0) -> str:
        self.until(lambda: self.child.poll() is not None, 0.02)
        assert self.child.returncode == code, self.output()
        return self.output()

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


def run(nodes: int, *arguments: object, elastic: Path = ELASTIC, **env: str) -> Process:
    flags = [f"--standalone={nodes}", "--dump-folder=outputs"]
    return Process(elastic, "run", *flags, *arguments, **env)


def chaos(
    *arguments: object, elastic: Path = ELASTIC, scenario: str = "resize_and_kill"
) -> tuple[Any, str]:
    """Runs a job through a scenario's faults. Returns the verdict and the nodes' output."""
    flags = [f"--scenario={SCRIPTS}/{scenario}.toml", "--reference-nodes=1", "--json=out.json"]
    Process(elastic, "chaos", "--elastic.min_nodes=2", *flags, *arguments).finish()
    result = json.loads(Path("out.json").read_text())
    assert all(fault["took_effect"] for fault in result["faults"]), result
    return result, Path(result["folder"], "run/run.log").read_text()
