"""Jobs that run out of GPU memory, because another process takes it."""

from functools import partial

from .bench import Bench, Group, Json, NotRun, Process, Row
from .bits import FSDP, compare, tiny
from .fleet import SLOW_PACE_SECONDS, Fleet

SHORTAGE = "has too little memory"
# This job's activations take about 9 GB, or less than 2 GB if they are recomputed.
LONG_SEQUENCES = """--model.dim=512 --model.n_layers=16 --model.n_heads=4 --model.n_kv_heads=4
    --model.hidden_dim=1536 --training.seq_len=4096 --training.local_batch_size=8
    --training.steps=4 --activation_checkpoint.mode=auto --parallelism.sharding=auto"""
FREE_IN_A_STEP = 3 << 30
# A rank's share of this job's state takes about 200 MB.
LARGE_STATE = """--model.dim=1024 --model.n_layers=4 --model.n_heads=8 --model.n_kv_heads=8
    --model.hidden_dim=2816 --training.global_batch_size=6 --checkpoint.interval=1000
    --optimizer.lr=1e-4 --training.steps=20"""


class Ballast:
    """A process that takes the GPU's memory when it is told to."""

    def __init__(self, bench: Bench, free_bytes: int) -> None:
        self.bench = bench
        self.process: Process = bench.start(
            "ballast", bench.python("ballast", {"free": free_bytes})
        )
        self.wait_for("ready")

    def wait_for(self, word: str) -> None:
        is_said = lambda: word in self.process.output().splitlines()  # noqa: E731
        self.bench.wait(f"the ballast was {word}", is_said, [self.process])

    def take(self) -> None:
        (self.bench.folder / "take").touch()
        self.wait_for("taken")


def run_short(fleet: Fleet, ballast: Ballast, phase: str) -> None:
    """Takes the memory when a worker reaches `phase`, and waits until the job notices."""
    fleet.pace_until(phase, lambda: fleet.is_held(phase), SLOW_PACE_SECONDS)
    ballast.take()
    # Each worker may meet the shortage by itself, and then again in the previous mesh.
    fleet.faults += 2 * len(fleet.nodes)
    fleet.release(phase)
    fleet.pace_until("a shortage", lambda: SHORTAGE in fleet.console(), SLOW_PACE_SECONDS)


def in_a_step(fleet: Fleet) -> list[str]:
    """The memory stays taken, so the job must recompute its activations."""
    ballast = Ballast(fleet.bench, FREE_IN_A_STEP)
    fleet.start(0)
    run_short(fleet, ballast, "computing")
    return ["so the job recomputes activations"]


def in_a_join(phase: str, fleet: Fleet) -> list[str]:
    ballast = Ballast(fleet.bench, 0)
    fleet.start(0, 1)
    fleet.train("a step on two nodes", 2)
    fleet.hold(phase)
    fleet.start(2)
    run_short(fleet, ballast, phase)
    ballast.process.kill()
    return [SHORTAGE]


def shortage(phase: str, bench: Bench) -> Json:
    if bench.machine.device != "cuda":
        raise NotRun("needs a GPU")
    if phase == "computing":
        return compare(bench, tiny(bench, LONG_SEQUENCES), in_a_step, 1)
    job = tiny(bench, LARGE_STATE)
    layout = ["--min-nodes=2", FSDP]
    if phase == "resharding":
        # The ranks would otherwise enter this phase before NCCL has connected them.
        layout.append("--elastic.background_connect=false")
    return compare(bench, job, partial(in_a_join, phase), 3, layout)


PHASES = {"step": "computing", "join-connecting": "connecting", "join-resharding": "resharding"}
ROWS = [Row(name, partial(shortage, phase)) for name, phase in PHASES.items()]
GROUPS = [Group("memory", "Out of GPU memory", ROWS, row_seconds=120)]
