"""Random programs give their result under DDP, also through joins and changes of the main rank."""

import os
from pathlib import Path
from typing import Any

import generated
import pytest
import torch
from differential import assert_same
from harness import PYTHON, Process, free_port, run

SCRIPT = Path(generated.__file__)


def start_ddp(count: int, *arguments: object) -> None:
    """Runs the first `count` of two ranks to their end."""
    group = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "GLOO_SOCKET_IFNAME": "lo",
    }
    group |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "OMP_NUM_THREADS": "1"}
    used = map(str, range(count))
    ranks = [Process(PYTHON, *arguments, **group, RANK=at, LOCAL_RANK=at) for at in used]
    for rank in ranks:
        rank.finish()


def under_ddp(seed: int) -> None:
    start_ddp(1 if generated.choose(seed).kind == "steps" else 2, SCRIPT, seed, "stock")


def through_kills(seed: int) -> None:
    program, keys = generated.choose(seed), ["--min-nodes=2"]
    if getattr(program, "shard", False):
        keys.append(f"--parallelism.fsdp_max_micro_batches={[4, 4, 2, 1][seed // 6 % 4]}")
    output = run(2, *keys, SCRIPT, "--", seed, "elastic", "kills").finish()
    assert "a round raised" not in output and "each micro-batch runs alone" not in output, output
    assert len(list(Path().glob("killed-*"))) >= 2, output


def outcome(name: str, start: Any, seed: int) -> Any:
    os.mkdir(folder := f"{seed}-{name}")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        start(seed)
        return torch.load("outcome.pt")


def tolerance_of(seed: int) -> float:
    # A sharded job casts all weights to bfloat16, and DDP sums bfloat16 products in another order.
    program = generated.choose(seed)
    return 0.1 if program.bf16 and program.kind != "steps" else 1e-4


def seeds(default: str) -> range:
    """ELASTIC_PROGRAMS is a range of seeds, as `100..300`."""
    return range(*map(int, os.environ.get("ELASTIC_PROGRAMS", default).split("..")))


def check(seed: int) -> None:
    print(seed, program := generated.choose(seed))

    def alone(seed: int) -> None:
        output = Process(PYTHON, SCRIPT, seed, "elastic").finish(int(bool(why)))
        assert not why or why in output, output

    if why := generated.refusal(program):
        return alone(seed)
    quiet = outcome("quiet", alone, seed)
    assert_same(quiet, outcome("stock", under_ddp, seed), tolerance=tolerance_of(seed))
    assert_same(outcome("stormy", through_kills, seed), quiet, tolerance=0)


def test_a_program_gives_the_result_of_ddp_or_is_refused() -> None:
    assert [bool(generated.refusal(generated.choose(seed))) for seed in (0, 1)] == [False, True]
    check(0)
    check(1)


def test_campaign_more_programs() -> None:
    failed = {}
    for seed in seeds("2..24"):
        try:
            check(seed)
        except (AssertionError, ValueError) as error:
            failed[seed] = f"{generated.choose(seed)}\n{str(error)[-1500:]}"
        while Process.started:
            Process.started.pop().kill()
    assert not failed, "\n\n".join(f"seed {seed}: {why}" for seed, why in failed.items())
