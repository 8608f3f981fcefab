"""A job stays on the commit of a hub dataset that changes."""

from pathlib import Path

import commands
import pytest
from commands import elastic, hub_double
from harness import ELASTIC, Process, free_port

JOB = """
model = { dim = 16, n_layers = 1, n_heads = 2, n_kv_heads = 2, hidden_dim = 32 }
training = { dataset_path = "hf://datasets/owner/name", seq_len = 16, steps = 4 }
lr_scheduler.warmup_steps = 1
checkpoint.interval = 2
elastic.device = "cpu"
"""


def test_campaign_nodes_and_rollbacks_follow_the_commit_that_the_job_began_with(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    Path("job.toml").write_text(JOB)
    Path("hub/datasets/owner/name").mkdir(parents=True)
    Path("hub/datasets/owner/name/a.jsonl").write_text('{"text": "some words"}\n' * 200)
    first = f"127.0.0.1:{free_port()}"

    def node(name: str, listen: str) -> Process:
        flags = [f"--node-id={name}", f"--listen={listen}", f"--join={first}", "--nodes=2:2"]
        line = [ELASTIC, "run", "job.toml", "--token=a-token-for-this-test-only", *flags]
        return Process(*line, XDG_CACHE_HOME=str(Path("cache").absolute()))

    with hub_double(Path("hub").absolute()) as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        monkeypatch.setenv("HF_HOME", str(Path("home").absolute()))
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        early = node("b", "127.0.0.1:0")
        early.until(lambda: "trying to join" in early.output())
        monkeypatch.setattr(commands, "COMMIT", "d" * 40)
        founder = node("a", first)
        assert "the job reads dddddddddddd" in early.finish(75)
        node("b", "127.0.0.1:0").finish()
        founder.finish()

        monkeypatch.setattr(commands, "COMMIT", "e" * 40)
        again = "run job.toml --standalone 1 --fresh"
        assert "name@eeee" not in elastic(f"{again} --checkpoint.load_step 2")
        assert "name@eeee" in elastic(again)
