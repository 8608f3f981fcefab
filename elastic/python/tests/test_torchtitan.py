"""Checkpoints and recipes of torchtitan 0.4.0. Only the campaigns install it."""

import os
import subprocess
from pathlib import Path

import pytest
from harness import ELASTIC, PYTHON, ROOT, Process, run, weights


def elastic(line: str, code: int = 0) -> str:
    return Process(ELASTIC, *line.split()).finish(code)


def train(flags: str, code: int = 0) -> str:
    if not Path("job.toml").exists():
        elastic("init")
    small = "--training.steps=2 --checkpoint.interval=1 --model.n_layers=2"
    small += " --training.mixed_precision_param=float32"
    return run(1, "job.toml", *small.split(), *flags.split()).finish(code)


def test_a_run_keeps_its_bits_through_the_fused_format() -> None:
    alone = train("")
    Path("outputs").rename("alone")
    elastic("ckpt to-torchtitan alone/checkpoint/step-1 fused")
    elastic("ckpt reshard fused sharded --ranks 4")
    listing = " ".join(elastic("ckpt ls sharded").split())
    assert "[2, 512, 128] 4 shards optimizer.state.layers.1.feed_forward.w13.weight.exp" in listing
    load = "--checkpoint.initial_load_path=sharded --checkpoint.initial_load_model_only=false"
    resumed = train(load)
    assert "at step 1" in resumed and weights(resumed) == weights(alone)

    elastic("ckpt to-hf alone/checkpoint/step-1 direct")
    elastic("ckpt to-hf sharded indirect --heads 8")
    elastic("ckpt diff direct indirect")

    Path("outputs").rename("resumed")
    assert "already has the fused" in elastic("ckpt to-torchtitan fused twice", 1)
    for flag, why in [
        ("name=mistral", "0.4.0 has no mistral model"),
        ("name=deepseek_v3", "set model.norm_eps, score_func"),
        ("n_kv_heads=2", "wk.weight has shape [64, 128]"),
    ]:
        assert why in train(f"{load} --print-config --model.{flag}", 2)
    os.renames("fused", "outputs/checkpoint/step-1")
    assert "keys of torchtitan 0.4.0" in train("", 2)


def test_a_recipe_gets_advice() -> None:
    for line in ["run --module recipes --config llama3_8b", "config import recipes.py"]:
        assert "0.4.0 with `elastic config import MODULE:FUNCTION`" in elastic(line, 2)
    assert "has no torchtitan: set ELASTIC_PYTHON" in elastic("config import recipes:llama3_8b", 2)


@pytest.fixture
def python(monkeypatch: pytest.MonkeyPatch) -> Path:
    """The environment with the newest torch, since torchtitan does not import on the engine's."""
    venv = ROOT / os.environ.get("DEPS", ".deps") / "torch-newest"
    subprocess.run([PYTHON, "-m", "venv", venv], check=True)
    install = ["install", "--quiet", "--no-cache-dir", "torch>=2.15", "torchtitan==0.4.0"]
    # torchtitan calls methods that tokenizers 1 has removed.
    subprocess.run([venv / "bin/pip", *install, "tokenizers<1"], check=True)
    monkeypatch.setenv("ELASTIC_PYTHON", str(venv / "bin/python"))
    return venv / "bin/python"


def test_campaign_torchtitan_continues_our_step_on_another_torch(python: Path) -> None:
    oracle = ROOT / "chaos-tests/oracles/torchtitan_trainer.py"
    torchrun = [python, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    output = Process(*torchrun, "--local-addr=127.0.0.1", oracle, ELASTIC, HF_HOME="hf").finish()
    assert output.count("tensors agree") == 5


def test_campaign_published_recipes_are_imported_on_another_torch(python: Path) -> None:
    recipes = "config import torchtitan_recipes"
    lines = elastic(f"{recipes}.models.llama3:llama3_70b").splitlines()
    assert {'flavor = "70B"', "tensor_parallel_degree = 8", "local_batch_size = 8"} <= set(lines)
    assert "# Not carried over: profiler.enable_profiling = True" in lines
    assert "set sft.enable" in elastic(f"{recipes}.tests.models.llama3:sft_debugmodel")
    for name, why in [
        ("deepseek_v3:deepseek_v3_debugmodel_mtp", "mtp_layers.0 is a MTPTransformerBlock"),
        ("deepseek_v4:deepseek_v4_debugmodel", "model is a DeepSeekV4Model"),
        ("llama3:missing", "llama3_debugmodel"),
    ]:
        assert why in elastic(f"{recipes}.tests.models.{name}", 2)
