"""The comparison with stock TRL of `make bench-finetune`, on a model with few layers."""

import json
import subprocess

import pytest
from harness import ELASTIC, PROGRAMS, PYTHON, ROOT, free_port

# An H100's.
SMS = 132


@pytest.fixture
def estimate(cold, monkeypatch):
    monkeypatch.setenv("CARGO_TARGET_DIR", str(PROGRAMS.parent))

    def run(arguments: str) -> list[dict]:
        command = [PYTHON, "-B", ROOT / "chaos-tests/gpu/speed/comparison.py", "estimate", "--json"]
        command += [f"--elastic={ELASTIC}", f"--port={free_port()}", "--timed-steps=1"]
        done = subprocess.run([*command, *arguments.split()], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    return run


def test_campaign_a_fine_tune_does_no_more_work_than_under_stock_trl(estimate) -> None:
    """Gemma's sixth layer is its first without a sliding window."""
    job = "--rows=gemma-lora --layers=6 --examples-per-step=32"
    stock, script, engine = estimate(f"{job} --ways stock hf engine")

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


@pytest.mark.parametrize("length", [1024, 8192])
def test_campaign_the_generated_script_needs_no_more_memory_than_trl(estimate, length) -> None:
    """Qwen3.5's fourth layer is its first with full attention. The engine has no result."""
    job = f"--rows=qwen-lora --layers=4 --length={length} --examples-per-step=2 --one-micro-batch"
    stock, script = estimate(f"{job} --ways stock engine script")

    assert script["computed_tokens"] == stock["computed_tokens"] == 2 * length
    assert script["flops"] <= stock["flops"]
    assert script["peak_bytes"] <= 1.05 * stock["peak_bytes"]


@pytest.mark.parametrize("row", ["llama-lora", "llama-qlora", "llama-full", "gemma-lora"])
def test_campaign_plan_prices_the_generated_script_like_its_trace(estimate, row) -> None:
    """Both times are estimates. With chats this long, the host limits neither."""
    job = f"--rows={row} --layers=6 --length=4096 --examples-per-step=4 --one-micro-batch"
    [script] = estimate(f"{job} --ways script")

    assert script["planned_seconds"] == pytest.approx(script["gpu_seconds"], rel=0.3)
