"""Which campaigns campaigns.py starts, what it records, and what measure.c counts."""

import time
from pathlib import Path

import campaigns
import costs
import pytest
from campaigns import Campaign, load, run, save


@pytest.fixture(autouse=True)
def own_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    # The names below must not start a download.
    monkeypatch.setattr(campaigns, "NEEDS", {})
    monkeypatch.setenv("ELASTIC_TEST_COSTS", str(tmp_path / "costs"))


def shell(name: str, script: str = "echo 1 passed", passed: str = "", seconds: int = 0) -> Campaign:
    command = ["sh", "-c", f"echo {name} >>started; {script}"]
    return Campaign(name, command, Path.cwd(), passed, seconds)


def busy() -> float:
    time.sleep(0.01)
    return 0


def idle() -> float:
    return busy() + 1


def started() -> list[str]:
    return Path("started").read_text().split()


def test_the_oldest_start_first_and_only_the_first_may_exceed_the_time() -> None:
    rows = [("a", "2004", 5), ("b", "2001", 900), ("c", "2002", 900), ("d", "2003", 5)]
    every = [shell(name, passed=passed, seconds=seconds) for name, passed, seconds in rows]
    assert run(every, 600, busy) == {"passed": 3}
    assert run(every, 0, busy) == {"passed": 1}
    assert started() == ["b", "d", "a", "c"]


def test_only_a_test_that_ran_has_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(campaigns.NEEDS, "lacks", ("a tool", "false"))
    scripts = {"passes": "echo 1 passed", "fails": "echo 1 passed; exit 1"}
    scripts |= {"crashes": "echo 1 passed; kill -9 $$", "empty": "echo 0 passed", "lacks": "exit 1"}
    every = [shell(name, script, "2001", 700) for name, script in scripts.items()]
    assert run(every, wait=busy) == {"passed": 1, "failed": 2, "skipped": 2}
    save(every, Path("table"))
    passes, *others = loaded = list(map(shell, scripts))
    load(loaded, Path("table"))
    assert passes.passed > "2001" and 0 < passes.seconds < 700
    assert [(it.passed, it.seconds) for it in others] == [("", 700)] * 2 + [("2001", 700)] * 2


def test_the_output_of_a_pass_is_printed_on_request(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for setting, is_printed in [("never", False), ("immediate", True)]:
        monkeypatch.setenv("NEXTEST_SUCCESS_OUTPUT", setting)
        assert run([shell("measures", "echo 38 GB; echo 1 passed")], wait=busy) == {"passed": 1}
        assert ("38 GB" in capsys.readouterr().out) == is_printed


def test_a_hang_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(campaigns, "LONGEST", 0.2)
    assert run([shell("hangs", "echo 1 passed; sleep 600")], wait=busy) == {"failed": 1}


def test_idle_cpus_start_further_campaigns_but_no_second_large_one() -> None:
    waits = "until grep -q small started; do sleep 0.01; done; echo 1 passed"
    every = [shell("SmolLM2-a", waits, seconds=1), shell("SmolLM2-b"), shell("small")]
    assert run(every, wait=idle) == {"passed": 3}
    assert started()[-1] == "SmolLM2-b"


def test_orphans_are_counted_and_killed() -> None:
    burn = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ntime.sleep(600)"
    Path("burn.py").write_text(burn)
    script = "(setsid python3 burn.py >done & echo $! >pid); until [ -s done ]; do sleep 0.1; done"
    run([shell("case", script)], wait=busy)
    assert costs.read(Path("costs"))["case"].cpu >= 0.3
    assert not Path("/proc", Path("pid").read_text().strip()).exists()
