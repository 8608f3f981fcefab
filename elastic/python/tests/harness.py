"""Starts real jobs in the current folder."""

import json
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

ROOT = Path(__file__).parents[3]
SCRIPTS = Path(__file__).with_name("scripts")
EXAMPLES = ROOT / "examples/python"
PROGRAMS = Path(os.environ.get("ELASTIC_TEST_PROGRAMS", ROOT / "target/debug"))
ELASTIC = PROGRAMS / "elastic"
TIMEOUT = 400
# Importing torch on every node starves the heartbeats of a small machine.
PATIENT = "--elastic.failure_budget_ms=6000"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def weights(output: str) -> str:
    return str(re.findall(r"weights sha256 (\w{64})", output)[-1])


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
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert self.child.poll() is None and time.monotonic() < deadline, self.output()
            time.sleep(interval)

    def finish(self, code: int = 0) -> str:
        assert self.child.wait(TIMEOUT) == code, self.output()
        return self.output()

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


class Job(Process):
    """A local job that is held before each step, so that it cannot outrun the test."""

    def __init__(self, nodes: int, *arguments: object, elastic: Path = ELASTIC) -> None:
        self.elastic, self.gate = elastic, Path("computing")
        self.gate.touch()
        flags = [f"--standalone={nodes}", "--dump-folder=outputs", "--summary=summary.json"]
        super().__init__(elastic, "run", PATIENT, *flags, *arguments, ELASTIC_FAULT_BREAKPOINTS=".")

    def status(self) -> Any:
        answer = subprocess.run([self.elastic, "status", "--json"], capture_output=True)
        return json.loads(answer.stdout or '{"workers": [], "step": 0}')

    def ranks(self) -> list[Any]:
        workers = (worker for worker in self.status()["workers"] if worker["rank"] is not None)
        return sorted(workers, key=lambda worker: worker["rank"])

    def train_on(self, count: int) -> None:
        """Advances until exactly `count` ranks have applied a new step."""
        start = self.status()["step"] + 1

        def reached() -> bool:
            self.gate.write_text("")
            return [(rank["step"] or 0) > start for rank in self.ranks()] == [True] * count

        self.until(reached, interval=0.7)

    def kill_worker(self) -> None:
        os.kill(self.ranks()[0]["pid"], signal.SIGKILL)

    def finish(self, code: int = 0) -> str:
        self.gate.unlink()
        return super().finish(code)

    def summary(self) -> Any:
        return json.loads(Path("summary.json").read_text())

    def kill_and_resize(self, nodes: int) -> None:
        """Kills rank 0, waits for its return, and drains the last node."""
        self.train_on(nodes)
        self.kill_worker()
        self.train_on(nodes)
        drain = Process(self.elastic, "drain", f"n{nodes}")
        self.train_on(nodes - 1)
        drain.finish()
