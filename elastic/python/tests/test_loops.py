"""Random Accelerate loops give the result of DDP, also through kills, a stop and a resize."""

import re
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import loops
import pytest
from differential import assert_same
from harness import ELASTIC, PYTHON, Process, run
from test_generated import outcome, seeds, start_ddp

# The exit code after `elastic stop`.
STOPPED = 130


def warnings_in(output: str) -> list[str]:
    """Each with the indented lines that follow it."""
    return re.findall(r"elastic: warning: (.*(?:\n[ \t]+.*)*)", output)


def assert_no_warning(program: SimpleNamespace, output: str) -> None:
    """Apart from those about the two habits whose effect can differ from Accelerate's."""
    warnings = warnings_in(output)
    if program.gradient == "read late":
        warnings = [text for text in warnings if "reads zeros for its gradient" not in text]
    if program.epoch_start == "look":
        warnings = [text for text in warnings if "To look at a batch" not in text]
    assert not warnings, "\n".join(warnings)


def write_loop(seed: int, shard: bool) -> tuple[SimpleNamespace, Path]:
    print(seed, program := loops.choose(seed, shard))
    script = Path(f"loop-{seed}-{shard}.py").absolute()
    script.write_text(loops.source(program))
    return program, script


def check(seed: int, shard: bool) -> None:
    program, script = write_loop(seed, shard)

    def alone(_: int) -> None:
        assert_no_warning(program, Process(PYTHON, script).finish())

    def disturbed(_: int) -> None:
        for nodes, faults in zip(program.nodes, program.faults, strict=True):
            flags = [f"--min-nodes={nodes}", "--checkpoint.interval=1", script]
            job = run(nodes, *flags, FAULTS=repr(faults), PROGRAM=str(ELASTIC))
            job.until(lambda: job.child.poll() is not None)  # noqa: B023
            assert job.child.returncode in (0, STOPPED), job.output()
            assert_no_warning(program, job.output())
        assert len(list(Path().glob("fault-*"))) >= 2

    quiet = outcome(f"quiet-{shard}", alone, seed)
    stock = outcome(f"stock-{shard}", lambda _: start_ddp(2, script, "stock"), seed)
    assert_same(quiet, stock)
    assert_same(outcome(f"disturbed-{shard}", disturbed, seed), quiet, tolerance=0)


def test_a_loop_gives_the_result_of_ddp() -> None:
    """One of its ranks ends steps in a void pass, and then reads the weights for a teacher."""
    check(102, shard=True)


@pytest.mark.parametrize("shard", [False, True])
def test_campaign_more_loops(shard: bool) -> None:
    check_each(seeds("2..14"), lambda seed: check(seed, shard))


def test_campaign_right_loops_get_no_warning() -> None:
    """Each runs only once, on one node, so that many seeds are cheap. Every fourth is sharded."""

    def on_one_node(seed: int) -> None:
        program, script = write_loop(seed, shard=seed % 4 == 3)
        assert_no_warning(program, run(1, script).finish())

    check_each(seeds("14..54"), lambda seed: outcome("job", on_one_node, seed))


def check_each(chosen: range, check_seed: Callable[[int], object]) -> None:
    failed = {}
    for seed in chosen:
        try:
            check_seed(seed)
        except (AssertionError, ValueError, FileNotFoundError) as error:
            failed[seed] = str(error)[-1500:]
        while Process.started:
            Process.started.pop().kill()
    assert not failed, "\n\n".join(f"seed {seed}: {why}" for seed, why in failed.items())
