"""The folder, the processes and the deadline of one row of the table."""

import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from signal import SIGKILL
from typing import Any, TypeVar

import psutil

Json = dict[str, Any]
Found = TypeVar("Found")

PROGRAMS = Path(__file__).resolve().parent / "programs"
POLL_SECONDS = 0.05
# Below the range from which Linux gives ports to connections. Each check starts at another one.
PORTS = count(10_000 + os.getpid() % 40 * 500)


class Failure(Exception):
    """A row has failed."""


class Timeout(Failure):
    """A row has reached its deadline."""


class NotRun(Exception):
    """A row cannot run on this machine, or in the time that is left."""


@dataclass(frozen=True)
class Machine:
    """What all rows share."""

    elastic: tuple[str, ...]
    # As in CUDA_VISIBLE_DEVICES. Empty for a rehearsal on the CPU.
    gpu: str
    # Whether tiny models stand in for the large ones.
    is_small: bool
    work: Path
    # The packages that Unsloth needs in other versions than the rest.
    unsloth: Path | None

    @property
    def device(self) -> str:
        return "cuda" if self.gpu else "cpu"

    def query_gpu(self, fields: str) -> list[str]:
        return ["nvidia-smi", f"--id={self.gpu}", f"--query-gpu={fields}", "--format=csv,noheader"]


class Process:
    """A command and its descendants, whose output goes to `log`."""

    def __init__(self, command: Sequence[object], log: Path, environment: dict[str, str]) -> None:
        self.log = log
        words = [str(word) for word in command]
        with open(log, "a") as file:
            print("$", *words, file=file, flush=True)
            self.popen = subprocess.Popen(
                words,
                cwd=log.parent,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self.began = time.time()

    @property
    def code(self) -> int | None:
        return self.popen.poll()

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def signal(self, number: int) -> None:
        """Signals the command and its descendants."""
        family = []
        if self.code is None:
            with suppress(psutil.NoSuchProcess):
                parent = psutil.Process(self.popen.pid)
                family = [parent, *parent.children(recursive=True)]
        for member in family:
            with suppress(psutil.NoSuchProcess):
                member.send_signal(number)

    def kill(self) -> None:
        self.signal(SIGKILL)
        self.popen.wait()

    def failure(self) -> Failure:
        lines = [line for line in self.output().splitlines() if not line.startswith("$ ")]
        errors = [line for line in lines if re.search(r"rror|FAIL|panic", line)]
        last = "".join((errors or lines)[-1:]).strip()[:300]
        return Failure(f"{self.log.stem} exited with {self.code}: {last}")


@dataclass
class Bench:
    machine: Machine
    folder: Path
    deadline: float
    processes: list[Process] = field(default_factory=list)

    def start(self, name: str, command: Sequence[object], **variables: str) -> Process:
        environment = os.environ | {
            "AWS_EC2_METADATA_DISABLED": "true",
            # The order in which nvidia-smi numbers them.
            "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
            "CUDA_VISIBLE_DEVICES": self.machine.gpu,
            "ELASTIC_TOKEN": "a-token-for-one-machine",
            "HF_HUB_OFFLINE": "1",
            "PYTHONUNBUFFERED": "1",
            "UNSLOTH_DISABLE_STATISTICS": "1",
            # No row finds the data or the weights that another has converted.
            "XDG_CACHE_HOME": str(self.folder / "cache"),
        }
        process = Process(command, self.folder / f"{name}.log", environment | variables)
        self.processes.append(process)
        return process

    def run(self, name: str, command: Sequence[object]) -> str:
        """The output of a command that must succeed."""
        return self.finish(self.start(name, command))

    def finish(self, process: Process) -> str:
        self.wait(f"the end of {process.log.stem}", lambda: process.code is not None)
        if process.code != 0:
            raise process.failure()
        return process.output().partition("\n")[2]

    def wait(
        self, what: str, find: Callable[[], Found | None], alive: Iterable[Process] = ()
    ) -> Found:
        """Polls until `find` gives a true value. Fails if a process of `alive` ends before."""
        while True:
            ended = [process for process in alive if process.code is not None]
            if found := find():
                return found
            if ended:
                raise Failure(f"before {what}, {ended[0].failure()}")
            if time.time() > self.deadline:
                raise Timeout(f"timed out before {what}")
            time.sleep(POLL_SECONDS)

    def program(self, name: str, job: Json) -> list[str]:
        """The file of one of `programs`, and that of its argument."""
        path = self.folder / f"{name}.json"
        path.write_text(json.dumps(job))
        return [str(PROGRAMS / f"{name}.py"), str(path)]

    def python(self, name: str, job: Json) -> list[str]:
        return [sys.executable, *self.program(name, job)]

    def elastic(self, *arguments: object) -> list[object]:
        return [*self.machine.elastic, *arguments]

    def node(self, address: str, folder: str, *arguments: object) -> list[object]:
        """`elastic run`. A script's own arguments come last, after `--`."""
        own = f"--listen={address}", f"--dump-folder={folder}"
        return self.elastic("run", f"--elastic.device={self.machine.device}", *own, *arguments)

    def check_kernels(self) -> None:
        """A fallback would keep the bits, and its speed would pass for the kernel's."""
        for log in (*self.folder.glob("*.log"), *self.folder.glob("*/nodes/*/*.log")):
            if found := re.search(".*failed its check.*", log.read_text(errors="replace")):
                raise Failure(found[0][:300])

    def close(self) -> None:
        for process in self.processes:
            process.kill()


@dataclass(frozen=True)
class Row:
    name: str
    run: Callable[[Bench], Json]


@dataclass(frozen=True)
class Group:
    name: str
    title: str
    rows: list[Row]
    # The rows that run at once. A row that is timed, or that fills the GPU, runs alone.
    width: int = 1
    row_seconds: float = 240


def free_address() -> str:
    while True:
        port = next(PORTS)
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"


def read_lines(folder: Path, name: str) -> list[Json]:
    """The complete lines of all JSONL files with this name, which may be growing."""
    paths = [*folder.glob(name), *folder.glob(f"nodes/*/{name}")]
    return [json.loads(line) for path in paths for line in path.read_text().split("\n")[:-1]]


def read_steps(folder: Path) -> list[Json]:
    """The lines of `metrics.jsonl` in an output folder, in the order of their times."""
    return sorted(read_lines(folder, "metrics.jsonl"), key=lambda line: line["seen"])


def with_keys(keys: Iterable[str], *others: str) -> list[str]:
    """Flags of the form `--key=value`, of which a later one replaces an earlier one."""
    return list({key.partition("=")[0]: key for key in (*keys, *others)}.values())
