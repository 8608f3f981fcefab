"""Compares a sharded script with FSDP2, on a rate-limited link between two network namespaces.

It needs root and iproute2.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from compare import TORCHRUN, TRAIN, Figures, Run, Stamp

SPACES = [f"elastic-bench-{os.getpid()}-{host}" for host in (1, 2)]
FIRST = "10.78.0.1"
WARM_UP = 2


def shell(command: str) -> None:
    subprocess.check_call(["sh", "-ec", command])


@contextmanager
def link(mbit: int) -> Iterator[None]:
    try:
        for space in SPACES:
            shell(f"ip netns add {space}; ip -n {space} link set lo up")
        shell(f"ip -n {SPACES[0]} link add eth0 type veth peer name eth0 netns {SPACES[1]}")
        for host, space in enumerate(SPACES, 1):
            shell(f"ip -n {space} addr add 10.78.0.{host}/24 dev eth0")
            shell(f"ip -n {space} link set eth0 up")
            limit = f"tbf rate {mbit}mbit burst 512kb latency 50ms"
            shell(f"tc -n {space} qdisc add dev eth0 root {limit}")
        yield
    finally:
        for space in SPACES:
            shell(f"ip netns del {space} || true")


def measure(commands: list[list[object]], steps: int) -> list[Stamp]:
    with Run() as run:
        nodes = zip(SPACES, commands, strict=True)
        children = [run.start("ip", "netns", "exec", space, *command) for space, command in nodes]
        stamps = run.stamps(steps)[WARM_UP:]
        for child in children:
            child.wait()
    return stamps


def ours(elastic: str, round_size: int, workload: list[int]) -> list[list[object]]:
    flags = ["--min-nodes=2", f"--join={FIRST}:29400", "--token=a-token-for-this-benchmark"]
    flags += ["--checkpoint.enable=false", "--elastic.tensor_transport=tcp"]
    flags.append(f"--parallelism.fsdp_max_micro_batches={round_size}")
    own = [[f"--node-id=h{host}", f"--listen=10.78.0.{host}:29400"] for host in (1, 2)]
    return [[elastic, "run", *flags, *node, TRAIN, "--", "shard", *workload] for node in own]


def pytorch(mode: str, workload: list[int]) -> list[list[object]]:
    flags = ["--nnodes=2", f"--master-addr={FIRST}", f"--local-addr={FIRST}"]
    return [[*TORCHRUN, *flags, f"--node-rank={rank}", TRAIN, mode, *workload] for rank in (0, 1)]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--elastic", default=str(Path(sys.executable).with_name("elastic")))
    parser.add_argument("--mbit", type=int, default=500)
    parser.add_argument("--micro-batches", type=int, default=8)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--runs", type=int, default=3, help="each measures every side once")
    args = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="", GLOO_SOCKET_IFNAME="eth0")
    program = os.path.abspath(args.elastic)
    ranks = len(SPACES)
    workload = [ranks, args.width, args.steps, args.micro_batches]
    sides = {
        "rounds": ours(program, args.micro_batches, workload),
        "FSDP2": pytorch("fsdp2", workload),
        "without rounds": ours(program, 1, workload),
        "FSDP2, unsharded within a step": pytorch("unsharded", workload),
        "FSDP2, unsharded, as one unit": pytorch("one-unit", workload),
    }
    figures = Figures()
    with link(args.mbit):
        for _ in range(args.runs):
            for name, commands in sides.items():
                figures.add_steps(name, measure(commands, args.steps))
    figures.show()
