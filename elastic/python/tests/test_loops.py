"""Random Accelerate loops give the result of DDP, also through kills, a stop and a resize."""

import re
from pathlib import Path

import loops
import pytest
from differential import assert_same
from harness import ELASTIC, PYTHON, Process, run
from test_generated import outcome, seeds, start_ddp

# The only one that these programs may get.
EXPECTED = "reads zeros for its gradient"
# The exit code after `elastic stop`.
STOPPED = 130


def check(seed: int, shard: bool) -> None:
    print(seed, program := loops.choose(seed, shard))
    script = Path(f"loop-{seed}-{shard}.py").absolute()
    script.write_text(loops.source(program))

    def assert_no_warning(output: str) -> None:
        warnings = re.findall(r"elastic: warning: (.*\.py:\d+.*)", output)
        if program.epoch_start == "look":
            warnings = [warning for warning in warnings if "To look at a batch" not in warning]
        assert all(EXPECTED in warning for warning in warnings), warnings

    def alone(_: int) -> None:
        assert_no_warning(Process(PYTHON, script).finish())

    def disturbed(_: int) -> None:
        for nodes, faults in zip(program.nodes, program.faults, strict=True):
            flags = [f"--min-nodes={nodes}", "--checkpoint.interval=1", script]
            job = run(nodes, *flags, FAULTS=repr(faults), PROGRAM=str(ELASTIC))
            job.until(lambda: job.child.poll() is not None)  # noqa: B023
            assert job.child.returncode in (0, STOPPED), job.output()
            assert_no_warning(job.output())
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
    failed = {}
    for seed in seeds("2..14"):
        try:
            check(seed, shard)
        except (AssertionError, ValueError, FileNotFoundError) as error:
            failed[seed] = f"{loops.choose(seed, shard)}\n{str(error)[-1500:]}"
        while Process.started:
            Process.started.pop().kill()
    assert not failed, "\n\n".join(f"seed {seed}: {why}" for seed, why in failed.items())
