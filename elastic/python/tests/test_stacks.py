"""Hangs and crashes leave stacks."""

import re
from pathlib import Path

import pytest
from harness import ELASTIC, PYTHON, SCRIPTS, Process, run

# An agent reads the stacks of the process that it started.
COLD_WORKERS = f"""#!/bin/sh
[ -z "$ELASTIC_AGENT_FD" ] || export ELASTIC_TEST_COLD=1
exec '{PYTHON}' "$@"
"""


def events_after(fault: str, nodes: int, records: int) -> tuple[str, str]:
    """The console, and the stacks in `elastic events`, once these are recorded."""
    # A worker has ten step timeouts to import torch.
    flags = [f"--min-nodes={nodes}", "--elastic.step_timeout_s=12"]
    python = Path("python").absolute()
    python.write_text(COLD_WORKERS)
    python.chmod(0o755)
    job = run(nodes, *flags, SCRIPTS / "stuck.py", "--", fault, ELASTIC_PYTHON=str(python))

    def is_recorded() -> bool:
        logs = Path("outputs").glob("nodes/*/events.jsonl")
        return sum(log.read_text().count('"kind":"stacks"') for log in logs) >= records

    job.until(is_recorded)
    events = Process(ELASTIC, "events", "--dump-folder=outputs").finish()
    return job.output(), events.partition("stacks in generation")[2]


def test_campaign_a_hung_rank_stands_out_from_those_that_wait_for_it() -> None:
    console, stacks = events_after("sleep", nodes=3, records=3)
    assert re.search(r"rank \d hung in load_batch \(.*stuck.py:\d+\)", console)
    hung, waiting = re.split(r"\n  (?=rank)", stacks)[1:]
    assert re.match(r"rank \d \(n\d\) hung\n", hung), stacks
    assert "load_batch" in hung and "thread main [S" in hung and "nanosleep" in hung
    assert re.match(r"ranks \d \(n\d\), \d \(n\d\) waited\n", waiting), stacks
    assert "load_batch" not in waiting and "transport::collective" in waiting


def test_a_crash_leaves_the_stacks_of_python_and_of_native_code() -> None:
    _, stacks = events_after("segv", nodes=1, records=1)
    assert all(part in stacks for part in ["failed: SIGSEGV", "load_batch", "ffi_call"]), stacks


def test_campaign_ranks_that_all_hang_keep_their_numbers() -> None:
    _, stacks = events_after("all", nodes=3, records=3)
    assert re.search(r"ranks 0 \(n\d\), 1 \(n\d\), 2 \(n\d\) hung", stacks), stacks


@pytest.mark.parametrize(
    ("fault", "parts"),
    [
        ("gil", [") hung", "load_batch", "ffi_call"]),
        ("loop", [") hung", "load_batch", "thread main [R"]),
        ("handler", [") hung", "load_batch"]),
        ("stop", [") hung", "thread main [T"]),
        ("faulthandler", ["failed: SIGABRT", "load_batch", "abort (libc"]),
        ("raise", [r"failed: OSError: bad \u{1b}[2J machine", "load_batch"]),
    ],
)
def test_campaign_a_fault_leaves_a_stack(fault: str, parts: list[str]) -> None:
    _, stacks = events_after(fault, nodes=1, records=1)
    assert all(part in stacks for part in parts), stacks
