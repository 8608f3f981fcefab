"""Random programs give their result under DDP, also through joins and changes of the main rank.

What a release trained to that result, today's package does too.
"""

import os
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import generated
import pytest
import torch
from differential import assert_same
from harness import PYTHON, ROOT, Process, free_port, run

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


def released_packages() -> dict[str, str]:
    """Their folders, by commit."""
    builder = ROOT / "chaos-tests/released/package.py"
    folders = subprocess.check_output([sys.executable, builder], text=True).splitlines()
    return {Path(folder).name: folder for folder in folders}


def shortfalls(name: str, package: str, seed: int, stock: Any) -> dict[str, str]:
    """Why a package does not give the stock weights, or the stock copies of them."""

    def alone(package: str, seed: int) -> None:
        Process(PYTHON, SCRIPT, seed, "elastic", PYTHONPATH=package).finish()

    try:
        ours = outcome(name, partial(alone, package), seed)
    except AssertionError as error:
        return dict.fromkeys(results(stock), str(error)[-600:])
    found = {}
    for part, expected in results(stock).items():
        try:
            assert_same(results(ours)[part], expected, tolerance=tolerance_of(seed))
        except (AssertionError, ValueError) as error:
            found[part] = str(error)
    return found


def shortfalls_in_float32(name: str, package: str, seed: int) -> dict[str, str]:
    """The tolerance of bfloat16 also passes a wrong loss."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("IN_FLOAT32", "1")
        stock = outcome(f"stock-for-{name}", under_ddp, seed)
        return shortfalls(f"{name}-float32", package, seed, stock)


def results(outcome: Any) -> dict[str, Any]:
    return {"weights": outcome["weights"], **outcome.get("copies", {})}


def test_campaign_what_a_release_trained_rightly_still_trains() -> None:
    """A release runs where today's package falls short, and until it has shown that it works."""
    packages = released_packages()
    counts, broken = Counter[str](), []
    for seed in seeds("0..48"):
        stock = outcome("stock", under_ddp, seed)
        today = shortfalls("today", os.environ["PYTHONPATH"], seed, stock)
        counts["today: wrong or refused" if today else "today: right"] += 1
        for commit, package in packages.items():
            if today or not counts[f"{commit}: right"]:
                released = shortfalls(commit, package, seed, stock)
                if today.keys() - released.keys() and generated.choose(seed).bf16:
                    released |= shortfalls_in_float32(commit, package, seed)
                counts[f"{commit}: wrong or refused" if released else f"{commit}: right"] += 1
                for part in sorted(today.keys() - released.keys())[:1]:
                    program = generated.choose(seed)
                    broken.append(
                        f"seed {seed}, {part}, right on {commit}: {program}\n{today[part]}"
                    )
    print(dict(sorted(counts.items())))
    assert not broken, "\n\n".join(broken)
    assert all(counts[f"{commit}: right"] for commit in packages), counts
