"""How campaigns.py chooses a slice, and what it reports."""

import time
from pathlib import Path

import pytest
from campaigns import SLICE_LIMIT, SLICE_PLAN, Campaign, choose, run


def shell(script: str, needs: str = "true") -> Campaign:
    return Campaign("case", ["sh", "-c", script], Path.cwd(), needs=("a tool", needs))


def test_seeds_choose_short_slices_that_reach_all_that_fit() -> None:
    every = [Campaign(str(seconds), [], seconds=seconds) for seconds in range(10, 400, 10)]
    slices = [choose(every, f"{seed:040x}") for seed in range(300)]
    assert choose(every[::-1], f"{0:040x}") == slices[0] != slices[1]
    for chosen in slices:
        assert len(chosen) == 1 or sum(it.seconds for it in chosen) <= SLICE_PLAN
    assert {it.seconds for chosen in slices for it in chosen} == set(range(10, SLICE_LIMIT, 10))


@pytest.mark.parametrize(
    ("script", "needs", "counts", "succeeds"),
    [
        ("echo 1 passed", "true", "2 passed", True),
        ("echo 1 passed; exit 1", "true", "1 passed, 1 failed", False),
        ("echo 0 passed", "true", "1 passed, 1 skipped", True),
        ("echo 1 passed", "false", "1 passed, 1 skipped", True),
    ],
)
def test_only_a_test_that_ran_has_passed(
    script: str, needs: str, counts: str, succeeds: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([shell(script, needs), shell("echo 1 passed")]) == succeeds
    assert capsys.readouterr().out.endswith(f": {counts}\n")


def test_what_the_limit_cuts_off_is_not_finished(capsys: pytest.CaptureFixture[str]) -> None:
    assert run([shell("echo 1 passed; sleep 600"), shell("echo 1 passed")], time.monotonic() + 0.5)
    assert capsys.readouterr().out.endswith(": 0 passed, 2 not finished\n")


def test_a_process_in_another_session_is_killed_too(tmp_path: Path) -> None:
    run([shell(f"setsid sleep 600 & echo $! > {tmp_path}/pid")])
    assert not Path("/proc", (tmp_path / "pid").read_text().strip(), "exe").exists()
