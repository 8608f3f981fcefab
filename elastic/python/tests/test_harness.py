"""The harness's waits follow progress, and its buckets are on loopback."""

import itertools
from pathlib import Path

import harness
import pytest


@pytest.mark.parametrize(
    ("file", "growing", "periods"),
    [
        ("run/nodes/n1/metrics.jsonl", 0, 1),
        ("run/nodes/n1/metrics.jsonl", 2, 3),
        ("run/nodes/n1/events.jsonl", 2, 3),
        ("process-0.log", 2, 3),
        ("run/nodes/n1/agent.log", 2, 1),
        ("run/nodes/n1/metrics.jsonl", 99, harness.MAX_PERIODS),
    ],
)
def test_a_wait_ends_with_the_first_period_without_progress(
    file: str, growing: int, periods: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(harness, "PATIENCE", 0)
    Path("run/nodes/n1").mkdir(parents=True)
    polls = itertools.count(1)

    def grow() -> None:
        Path(file).write_text("\n" * min(next(polls), growing))

    with pytest.raises(AssertionError):
        harness.Process("sleep", "600").until(grow)
    assert next(polls) - 1 == periods


@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_a_bucket_that_no_test_serves_is_denied_on_loopback(scheme: str) -> None:
    said = harness.Process(harness.ELASTIC, "ckpt", "ls", f"{scheme}://my-bucket/run").finish(1)
    assert "MockCloud denies all" in said, said
