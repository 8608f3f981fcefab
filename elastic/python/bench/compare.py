"""Compares elastic.fit with DDP and FSDP2 over Gloo, and `elastic torchrun` with torchrun."""

import argparse
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median

TRAIN = Path(__file__).absolute().with_name("workload.py")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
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

    def stamps(self, count: int, timeout: float = 300) -> list[list[float]]:
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            lines = [line.split() for line in self.log.read_text().split("\n")[:-1]]
            found = [[float(word) for word in line[1:]] for line in lines if line[:1] == ["@"]]
            if len(found) >= count:
                return found
            time.sleep(0.1)
        raise TimeoutError(self.log.read_text())


def gaps(stamps: list[list[float]]) -> list[float]:
    return [1000 * (after[0] - before[0]) for before, after in pairwise(stamps)]


def show(name: str, stamps: list[list[float]]) -> None:
    print(f"{name}: step {median(gaps(stamps)):.1f} ms, peak RSS {stamps[-1][1]:.0f} MiB")


def pytorch(mode: str, ranks: int, width: int, count: int) -> None:
    with Run() as run:
        flags = ["--standalone", f"--nproc-per-node={ranks}"]
        run.start(*TORCHRUN, *flags, TRAIN, mode, ranks, width, count).wait()
        show(mode.upper(), run.stamps(count, timeout=1))


def fit(elastic: str, mode: str, copies: bool, ranks: int, width: int, count: int) -> None:
    name = mode if mode == "fit" else f"sharded fit {'with' if copies else 'without'} peer copies"
    with Run() as run:
        flags = [f"--standalone={ranks}", "--checkpoint.enable=false"]
        flags += [] if copies else ["--elastic.peer_copies=off"]
        # A smaller mesh at the start would set the peak of memory.
        flags += [f"--min-nodes={ranks}"] if mode == "shard" else []
        run.start(elastic, "run", *flags, TRAIN, "--", mode, ranks, width, 10**9)
        pids: dict[int, int] = {}
        while ranks - 1 not in pids:
            seen = len(run.stamps(len(run.stamps(1)) + 5))
            status = subprocess.check_output([elastic, "status", "--json"], cwd=run.folder)
            pids = {worker["rank"]: worker["pid"] for worker in json.loads(status)["workers"]}
        before = run.stamps(seen + count)
        show(name, before[seen:])
        if mode == "fit":
            os.kill(pids[ranks - 1], signal.SIGKILL)
            after = gaps(run.stamps(len(before) + 10)[len(before) - 1 :])
            print(f"after a kill: longest step {max(after):.0f} ms, median {median(after):.0f} ms")


def steps(elastic: str, ranks: int, width: int, count: int) -> None:
    print(f"{ranks} ranks; one gradient has {32 * width * (width + 1) / 2**20:.0f} MiB")
    pytorch("ddp", ranks, width, count)
    fit(elastic, "fit", True, ranks, width, count)
    pytorch("fsdp2", ranks, width, count)
    for copies in (False, True):
        fit(elastic, "shard", copies, ranks, width, count)


def launcher(name: str, command: list[str], timeout: float) -> None:
    script = ["--no-python", sys.executable, "-Sc", STAMP]
    with Run() as run:
        began = time.monotonic()
        run.start(*command, "--standalone", *script)
        print(f"{name}: starts the script after {run.stamps(1)[0][0] - began:.2f} s")
    for victim in ("last", "first"):
        print(f"{name}, {victim} of three nodes killed: {restart(command, victim, timeout)}")


def restart(command: list[str], victim: str, timeout: float) -> str:
    """Kills the first node, which hosts torchrun's rendezvous, or the last one."""
    script = ["--no-python", sys.executable, "-c", ALL_REDUCE]
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = f"--rdzv-endpoint=127.0.0.1:{server.getsockname()[1]}"
    node = [*command, "--nnodes=2:3", "--max-restarts=9", "--rdzv-backend=c10d", endpoint, *script]
    with Run() as run:
        first = run.start(*node)
        # The first node must get the port.
        time.sleep(5)
        run.start(*node)
        last = run.start(*node)
        stamps = run.stamps(2)
        while [size for _, size in stamps].count(3) < 3:
            stamps = run.stamps(len(stamps) + 1)
        time.sleep(2)
        began, result = time.monotonic(), f"no restart within {timeout:.0f} s"
        (first if victim == "first" else last).kill()
        with suppress(TimeoutError):
            result = f"restarts after {run.stamps(len(stamps) + 2, timeout)[-1][0] - began:.2f} s"
        return result


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--elastic", default=str(Path(sys.executable).with_name("elastic")))
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--timeout", type=float, default=90, help="seconds to wait for a restart")
    parser.add_argument("--only-steps", action="store_true", help="leave out the launchers")
    args = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
    program = os.path.abspath(args.elastic)
    steps(program, args.ranks, args.width, args.steps)
    if not args.only_steps:
        launcher("elastic torchrun", [program, "torchrun"], args.timeout)
        # With the shared store, restarted workers hang in init_process_group.
        os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        launcher("torchrun", TORCHRUN, args.timeout)
