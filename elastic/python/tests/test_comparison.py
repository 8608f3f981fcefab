"""The comparison with stock TRL of `make bench-finetune`, on a model with few layers."""

import json
import subprocess

import pytest
from harness import ELASTIC, PROGRAMS, PYTHON, ROOT, free_port

# An H100's.
SMS = 132


@pytest.mark.usefixtures("cold")
def test_campaign_a_fine_tune_does_no_more_work_than_under_stock_trl(monkeypatch) -> None:
    """Gemma's sixth layer is its first without a sliding window."""
    monkeypatch.setenv("CARGO_TARGET_DIR", str(PROGRAMS.parent))
    command = [PYTHON, "-B", ROOT / "chaos-tests/gpu/speed/comparison.py", "estimate", "--json"]
    command += [f"--elastic={ELASTIC}", f"--port={free_port()}", "--rows=gemma-lora", "--layers=6"]
    command += ["--examples-per-step=32", "--timed-steps=1"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    stock, script, engine = json.loads(done.stdout)

    for result in (script, engine):
        assert result["useful_tokens"] == pytest.approx(stock["useful_tokens"], rel=0.01)
        assert result["computed_tokens"] <= 1.01 * stock["computed_tokens"]
        assert result["flops"] <= stock["flops"]
        blocks = [n for name, n in result["blocks_by_kernel"].items() if "attention" in name]
        assert blocks and min(blocks) >= SMS / 2, result["blocks_by_kernel"]
    assert script["launches"] <= 1.15 * stock["launches"]
    assert script["other_bytes"] <= 1.1 * stock["other_bytes"]
    assert engine["launches"] <= 1.0 * stock["launches"]
    assert engine["other_bytes"] <= 0.55 * stock["other_bytes"]
