"""Compares elastic.fit with DDP and FSDP2 over Gloo, and `elastic torchrun` with torchrun."""

import argparse
import json
import math
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

TRAIN = Path(__file__).absolute().with_name("workload.py")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
# With the shared store, restarted workers hang in init_process_group.
RESTARTING_TORCHRUN = ["env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1", *TORCHRUN]
# The shortest timeouts, which are whole seconds. The first heartbeat after a rendezvous can take
# just over two intervals, so with fewer attempts live nodes expire, and no other node can join.
TUNED = "--rdzv-conf=last_call_timeout=1,keep_alive_interval=1,keep_alive_max_attempt=3,is_host=0"
# A rendezvous store outside the job, with which torchrun survives the loss of any node.
STORE = """
import signal, sys, torch
store = torch.distributed.TCPStore("127.0.0.1", int(sys.argv[1]), is_master=True)
signal.pause()
"""
# A script without start-up time. It exits with its launcher.
STAMP = """
import os, time
print("@", time.monotonic(), os.environ["WORLD_SIZE"], flush=True)
parent = os.getppid()
while os.getppid() == parent:
    time.sleep(0.2)
"""
# A script that fails when a peer dies, as training does. Otherwise torchrun would not notice.
# The alarm ends workers whose launcher was killed while they waited for a peer.
ALL_REDUCE = """
import os, signal, time, torch
signal.alarm(300)
parent = os.getppid()
torch.distributed.init_process_group("gloo")
torch.distributed.barrier()
os.write(1, f"@ {time.monotonic()} {os.environ['WORLD_SIZE']}\\n".encode())
while os.getppid() == parent:
    torch.distributed.all_reduce(torch.zeros(1))
    time.sleep(0.05)
"""


class Stamp(NamedTuple):
    time: float
    # workload.py prints its peak RSS in MiB, and the scripts above print the world size.
    value: float


class Run(ExitStack):
    """Processes in a temporary folder, and the `@ TIME VALUE` lines that they print."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = self.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        self.log = Path(self.folder, "log")

    def start(self, *command: object) -> subprocess.Popen[bytes]:
        with self.log.open("a") as log:
            words = list(map(str, command))
            child = subprocess.Popen(words, cwd=self.folder, stdout=log, stderr=log)
        self.callback(child.wait)
        self.callback(child.kill)
        return child

    def stamps(self, count: int, timeout: float = 300) -> list[Stamp]:
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            lines = [line.split() for line in self.log.read_text().split("\n")[:-1]]
            found = [Stamp(*map(float, line[1:])) for line in lines if line[:1] == ["@"]]
            if len(found) >= count:
                return found
            time.sleep(0.1)
        raise TimeoutError(self.log.read_text())


class Figures:
    """The value of each figure in each run."""

    def __init__(self) -> None:
        self.values: dict[str, list[float]] = {}

    def add(self, name: str, value: float) -> None:
        print(f"{name}: {value:.2f}", file=sys.stderr)
        self.values.setdefault(name, []).append(value)

    def add_steps(self, name: str, stamps: list[Stamp]) -> None:
        self.add(f"{name}: step, ms", median(gaps(stamps)))
        self.add(f"{name}: peak RSS, MiB", stamps[-1].value)

    def show(self) -> None:
        print(f"{'median':>10}{'min':>10}{'max':>10}  runs")
        for name, values in self.values.items():
            cells = "".join(f"{pick(values):10.2f}" for pick in (median, min, max))
            print(f"{cells}{len(values):6}  {name}")


def gaps(stamps: list[Stamp]) -> list[float]:
    return [1000 * (after.time - before.time) for before, after in pairwise(stamps)]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def pytorch(mode: str, ranks: int, width: int, count: int) -> list[Stamp]:
    with Run() as run:
        flags = ["--standalone", f"--nproc-per-node={ranks}"]
        run.start(*TORCHRUN, *flags, TRAIN, mode, ranks, width, count).wait()
        return run.stamps(count, timeout=1)


def fit(
    figures: Figures, elastic: str, mode: str, ranks: int, width: int, count: int, copies: bool
) -> None:
    name = mode if mode == "fit" else f"sharded fit {'with' if copies else 'without'} peer copies"
    with Run() as run:
        flags = [f"--standalone={ranks}", "--checkpoint.enable=false"]
        flags += [] if copies else ["--elastic.peer_copies=off"]
        # A smaller mesh at the start would set the peak of memory.
        flags += [f"--min-nodes={ranks}"] if mode == "shard" else []
        run.start(elastic, "run", *flags, TRAIN, "--", mode, ranks, width, 10**9)
        pids: dict[int, int] = {}
        while ranks - 1 not in pids:
            so_far = len(run.stamps(1))
            seen = len(run.stamps(so_far + 5))
            status = subprocess.check_output([elastic, "status", "--json"], cwd=run.folder)
            pids = {worker["rank"]: worker["pid"] for worker in json.loads(status)["workers"]}
        before = run.stamps(seen + count)
        figures.add_steps(name, before[seen:])
        if mode == "fit":
            os.kill(pids[ranks - 1], signal.SIGKILL)
            after = gaps(run.stamps(len(before) + 10)[len(before) - 1 :])
            figures.add("fit after a kill: longest step, ms", max(after))
            figures.add("fit after a kill: median step, ms", median(after))


def steps(figures: Figures, elastic: str, buckets: list[int], size: tuple[int, int, int]) -> None:
    """`size` is the ranks, the width and the number of steps."""
    figures.add_steps("DDP", pytorch("ddp", *size))
    fit(figures, elastic, "fit", *size, copies=True)
    for mib in buckets:
        figures.add_steps(f"DDP, tuned, buckets of {mib} MiB", pytorch(f"ddp:{mib}", *size))
    figures.add_steps("FSDP2", pytorch("fsdp2", *size))
    for copies in (False, True):
        fit(figures, elastic, "shard", *size, copies=copies)
    figures.add_steps("FSDP2, unsharded within a step", pytorch("unsharded", *size))
    figures.add_steps("FSDP2, unsharded, as one unit", pytorch("one-unit", *size))


def launchers(figures: Figures, elastic: str, timeout: float) -> None:
    for name, command in [
        ("elastic torchrun", [elastic, "torchrun", "--standalone"]),
        ("torchrun", [*TORCHRUN, "--standalone"]),
        ("torchrun, static rendezvous", [*TORCHRUN, f"--master-port={free_port()}"]),
    ]:
        figures.add(f"{name}: launch, s", launch(command))
    for victim in ("last", "first"):
        for name, command, own_store in [
            ("elastic torchrun", [elastic, "torchrun"], False),
            ("torchrun", RESTARTING_TORCHRUN, False),
            ("torchrun, tuned, separate store", [*RESTARTING_TORCHRUN, TUNED], True),
        ]:
            seconds = restart(command, own_store, victim, timeout)
            figures.add(f"{name}: restart without the {victim} of three nodes, s", seconds)


def launch(command: list[str]) -> float:
    with Run() as run:
        began = time.monotonic()
        run.start(*command, "--no-python", sys.executable, "-Sc", STAMP)
        return run.stamps(1)[0].time - began


def restart(command: list[str], own_store: bool, victim: str, timeout: float) -> float:
    """Seconds from the kill of a node to the restart of the others. Infinite after `timeout`.

    Without `own_store`, the first node hosts torchrun's rendezvous.
    """
    script = ["--no-python", sys.executable, "-c", ALL_REDUCE]
    port = free_port()
    endpoint = f"--rdzv-endpoint=127.0.0.1:{port}"
    node = [*command, "--nnodes=2:3", "--max-restarts=9", "--rdzv-backend=c10d", endpoint, *script]
    with Run() as run:
        if own_store:
            run.start(sys.executable, "-c", STORE, port)
        first = run.start(*node)
        # The first node must get the port.
        time.sleep(5)
        run.start(*node)
        last = run.start(*node)
        stamps = run.stamps(2)
        while [size for _, size in stamps].count(3) < 3:
            stamps = run.stamps(len(stamps) + 1)
        time.sleep(2)
        seen = len(run.stamps(1))
        began = time.monotonic()
        (first if victim == "first" else last).kill()
        try:
            return run.stamps(seen + 2, timeout)[-1].time - began
        except TimeoutError:
            return math.inf


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--elastic", default=str(Path(sys.executable).with_name("elastic")))
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--runs", type=int, default=3, help="each measures every side once")
    parser.add_argument(
        "--buckets", type=int, nargs="+", default=[4, 25, 100], help="MiB, for the tuned DDP"
    )
    parser.add_argument("--timeout", type=float, default=90, help="seconds to wait for a restart")
    parser.add_argument("--only-steps", action="store_true", help="leave out the launchers")
    args = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
    program = os.path.abspath(args.elastic)
    # The workload has 8 linear layers of 4-byte parameters.
    gradient_mib = 8 * 4 * args.width * (args.width + 1) / 2**20
    print(f"{args.ranks} ranks; one gradient has {gradient_mib:.0f} MiB")
    figures = Figures()
    for _ in range(args.runs):
        steps(figures, program, args.buckets, (args.ranks, args.width, args.steps))
        if not args.only_steps:
            launchers(figures, program, args.timeout)
    figures.show()
    if not args.only_steps:
        print(f"inf: no restart within {args.timeout:.0f} s")
