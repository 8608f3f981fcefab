"""A model that only transformers can train gets a price, and its kernels on a fleet."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from commands import elastic, write_records
from fleet import write_program
from other_models import write_other_model
from test_init_spot import WHEEL
from test_journey import plan
from test_spot_page import alerts  # noqa: F401

PACKAGE = "flash-linear-attention"
FLEET = (
    f"--spot aws --job finetune.toml --wheel {WHEEL} --zone us-east-1a --nodes 1:1 "
    "--checkpoint.folder s3://my-bucket/run --instance-type"
)


def start(kind, **sizes):
    write_other_model(kind, **sizes)
    write_records()
    elastic("init --finetune model --data data.jsonl")
    Path(WHEEL).touch()


def installed(fleet, triton):
    """Runs a node's `run.sh` with doubles of pip and elastic. Returns the calls of pip."""
    node = Path(f"node-{fleet}-{triton}")
    double = f'[ "$1" = -c ] && exec {sys.executable} "$@"; echo "$@" >>../installed'
    write_program(node / "venv/bin/python", double)
    write_program(node / "venv/bin/elastic", "")
    (node / "venv/bin/activate").write_text(f"PATH={node.absolute()}/venv/bin:$PATH")
    (node / "job").mkdir()
    (node / "job/triton.py").write_text(f"__version__ = {triton!r}")
    subprocess.run(["bash", Path(fleet, "run.sh").absolute()], cwd=node, check=True)
    return (node / "installed").read_text().splitlines()


def test_a_new_gpu_fleet_installs_the_kernels_and_compiles_nothing():
    start("qwen3_next")
    assert PACKAGE not in Path("requirements.txt").read_text()
    said = elastic(f"init hopper {FLEET} p5.4xlarge --price 1")
    assert "takes the job to be new" in said  # The tests' default bucket denies access.
    assert "total cost" in said and "a rough step time" in said
    for triton, needs in {"3.6.0": [PACKAGE, "tilelang"], "3.7.1": [PACKAGE]}.items():
        calls = installed("hopper", triton)
        assert [it.split()[-1] for it in calls] == needs
        # In the first call, the job's pins hold for the package's dependencies.
        assert "requirements.txt" in calls[0] and all("--only-binary" in it for it in calls)
    assert "if true && ! { command -v gcc" in Path("hopper/stack.yaml").read_text()


@pytest.mark.parametrize(
    "kind, machine, count",
    [
        ("qwen3_5", "g6e.xlarge", 1),
        ("qwen3_5", "p5.4xlarge --elastic.device cpu", 0),
        ("olmo2", "p5.4xlarge", 0),
    ],
)
def test_campaign_other_fleets_install_only_what_they_need(kind, machine, count):
    start(kind)
    elastic(f"init fleet {FLEET} {machine}")
    [call] = installed("fleet", "3.6.0")
    assert call.endswith(PACKAGE) == bool(count)


@pytest.mark.usefixtures("alerts")
def test_campaign_an_existing_job_keeps_its_packages():
    start("qwen3_next")
    bucket = "--checkpoint.folder s3://my-bucket/run"
    elastic(f"run finetune.toml --standalone 1 --training.steps 1 {bucket}")
    said = elastic(f"init fleet {FLEET} p5.4xlarge --training.steps 2")
    assert f"much slower without {PACKAGE}" in said
    assert not any(PACKAGE in it or "tilelang" in it for it in installed("fleet", "3.6.0"))
    with Path("requirements.txt").open("a") as requirements:
        print(PACKAGE, file=requirements)
    assert "much slower" not in elastic(f"init again {FLEET} p5.4xlarge --training.steps 2")


def test_a_job_records_that_it_began_with_the_package(monkeypatch):
    from elastic._kernels import choices

    assert choices.LINEAR_ATTENTION not in choices.of_job(True)
    Path("fla.py").touch()
    monkeypatch.syspath_prepend(os.getcwd())
    source = Path(__file__).parents[2] / "src/command/init/spot/kernels.rs"
    fact = re.search('FACT: &str = "(.*)"', source.read_text())[1]
    assert fact == "flash_linear_attention", "stored jobs have this name"
    assert fact in choices.of_job(True) and fact not in choices.of_job(False)


@pytest.mark.parametrize(
    "kind, sizes", [("qwen3_5", {}), ("gemma4", {"global_head_dim": 32})], ids=["qwen", "gemma"]
)
def test_campaign_a_measured_step_replaces_the_rough_one(kind, sizes):
    start(kind, **sizes)
    line = "finetune.toml --instance-type g6e.xlarge --price 3600"
    rough = plan(line)
    assert rough["estimated_step"]["is_rough"] and rough["datasets"][0]["epochs"] > 2
    steps = rough["steps"] * rough["estimated_step"]["seconds"]
    assert rough["cost"]["total"] == pytest.approx(steps + rough["validation"]["seconds"])
    measured = plan(f"{line} --nodes 1:1 --step-seconds 7")
    assert measured["sizes"][0]["step_seconds"] == 7
    assert not any("rough" in it for it in measured["assumptions"])


def test_campaign_a_plan_says_why_it_has_no_step_time():
    start("olmo2")
    elastic("init trainer --trainer model --data data.jsonl")
    script = Path("trainer/train.py")
    fault = "import elastic._hf.setup\nelastic._hf.setup.describe_work = lambda *_: {}['width']\n"
    script.write_text(script.read_text().replace("\nhas_gpu =", f"\n{fault}has_gpu ="))
    Path("job.toml").write_text(f'[job]\nscript = "{script}"\n')
    assert "cannot be estimated: KeyError('width')" in elastic("plan job.toml --gpu L40S")
