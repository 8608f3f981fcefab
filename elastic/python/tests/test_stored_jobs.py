"""The stopped jobs of 0.6.0 resume with their own files and command lines, whatever the defaults.

chaos-tests/released/stored_jobs.py describes the jobs, resumes them and compares their digests.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
import tomllib
from harness import PROGRAMS, PYTHON, ROOT

RELEASED = ROOT / "chaos-tests/released"


class Expected(NamedTuple):
    stopped_at: int
    final_step: int
    # A job that continues its Raft store stays in its era.
    era: int | None = 0
    # The folder of the training tokens, if replay.py knows how the job orders its samples.
    tokens: str = ""
    # A folder with the logs of earlier steps, if the output folder has lost them.
    earlier_logs: str = ""


PREPARED = "cache/elastic/datasets/prepared/*"
JOBS = {
    "pretraining": Expected(281, 300, tokens=PREPARED),
    "ledger-only": Expected(281, 300, era=1, tokens=PREPARED, earlier_logs="lost-node"),
    "default-batch": Expected(4, 10, tokens=PREPARED),
    "rollback": Expected(8, 24, era=2, tokens="data", earlier_logs="before-rollback"),
    "starter": Expected(4, 70),
    "finetune": Expected(2, 8),
    "muon": Expected(13, 60, tokens="data"),
    "hub": Expected(8, 70),
    "own-model": Expected(6, 24, tokens="data"),
    "fit": Expected(7, 40),
    "steps": Expected(5, 12),
    "hf": Expected(7, 20),
    "accelerator": Expected(8, 20),
    "grpo": Expected(3, 8),
    # Its script is a part of the package, and any edit of a script begins a new era.
    "generated": Expected(3, 15, era=None),
} | {f"reader-{version}": Expected(3, 12) for version in range(1, 8)}
QUICK = ["pretraining", "starter", "finetune"]


@pytest.fixture(autouse=True)
def interpreter(monkeypatch):
    monkeypatch.setenv("ELASTIC_TEST_PYTHON", PYTHON)


def output(*arguments):
    done = subprocess.run([sys.executable, "-B", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def stored_jobs(action, *names):
    return output(RELEASED / "stored_jobs.py", action, PROGRAMS, *names, "--folder=.")


def replay(folder, expected):
    """DATA-1 over the sample logs of both builds."""
    if expected.earlier_logs:
        (folder / expected.earlier_logs).rename(folder / "outputs/nodes/earlier")
    checkpoints = folder / "outputs/checkpoint"
    if (folder / "bucket").exists():
        checkpoints = folder / "bucket/run"
        # The rollback repeats its settings in this record, which replay.py would apply to era 0.
        (checkpoints / "ledger/00000006.json").unlink()
    (tokens,) = folder.glob(f"{expected.tokens}/train.tok")
    flags = [f"--checkpoints={checkpoints}", f"--tokens={tokens}"]
    output(ROOT / "chaos-tests/oracles/replay.py", folder / "outputs", *flags)


def resume(name):
    expected, folder = JOBS[name], Path(name)
    stored_jobs("resume", name)
    summary = json.loads((folder / "summary.json").read_text())
    assert (summary["outcome"], summary["final_step"]) == ("finished", expected.final_step)

    # Training from the start would give the same digests.
    (log,) = folder.glob("outputs/**/nodes/n1/events.jsonl")
    events = map(json.loads, log.read_text().splitlines())
    seals = [it for it in events if it["kind"] == "sealed" and it["tier"] == "checkpoint"]
    assert seals[-1]["restore"] == expected.stopped_at
    assert expected.era in (None, seals[-1]["era"])
    if expected.tokens:
        replay(folder, expected)


@pytest.mark.parametrize("name", QUICK)
def test_a_stored_job_resumes_to_its_digests(name):
    resume(name)


@pytest.mark.parametrize("name", [name for name in JOBS if name not in QUICK])
# The double imports multiprocessing early, which changes the digest of a script's program.
@pytest.mark.usefixtures("cold")
def test_campaign_a_stored_job_resumes_to_its_digests(name):
    resume(name)


def test_every_stored_job_has_a_test_and_each_reader_its_own_digests():
    for digests in json.loads((RELEASED / "fb0798fe/digests.json").read_text()).values():
        assert digests.keys() == JOBS.keys()
        assert len({digests[f"reader-{n}"]["weights_sha256"] for n in range(1, 8)}) == 7


def test_campaign_a_stored_scenario_of_bucket_outages_keeps_its_meaning():
    stored = tomllib.loads((RELEASED / "fb0798fe/scenario.toml").read_text())
    written = tomllib.loads(stored_jobs("scenario"))
    assert {key: written[key] for key in stored} == stored
