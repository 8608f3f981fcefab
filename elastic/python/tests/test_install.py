"""The wheel, the schedulers' variables, `elastic init` and `elastic doctor`."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from harness import ELASTIC, EXAMPLES, PROGRAMS, ROOT, Process, chaos, free_port, run, weights

# `elastic chaos` stops the job after its last fault.
ENDLESS = ["--training.steps=99999", "--model.n_layers=1"]


def test_init_writes_a_job_that_trains_and_overwrites_nothing() -> None:
    Process(ELASTIC, "init").finish()
    assert "finished: step 2" in run(1, "job.toml", "--training.steps=2").finish()
    Path("job.toml").write_text("mine")
    assert "job.toml exists" in Process(ELASTIC, "init").finish(2)
    assert Path("job.toml").read_text() == "mine"


def test_doctor_names_each_problem() -> None:
    assert "FAIL" not in Process(ELASTIC, "doctor", "--listen=127.0.0.1:0").finish()
    assert not Path("outputs").exists()
    Path("outputs").touch()
    with socket.create_server(("127.0.0.1", 0)) as server:
        listen = f"--listen=127.0.0.1:{server.getsockname()[1]}"
        keys = ["--elastic.device=cuda", "--elastic.worker_bin=./missing"]
        lines = Process(ELASTIC, "doctor", listen, *keys).finish(1).splitlines()
    failed = [line.split()[1] for line in lines if line.startswith("FAIL")]
    assert failed == ["libtorch", "GPUs", "ports", "checkpoints"]


def test_the_commit_is_known_with_and_without_git() -> None:
    def shell(line: str) -> str:
        return subprocess.check_output(line, shell=True, text=True).strip()

    Path("scripts").mkdir()
    for name in ("scripts/commit.sh", ".gitattributes"):
        shutil.copy(ROOT / name, name)
    assert shell("ELASTIC_COMMIT= scripts/commit.sh") == ""
    assert shell("ELASTIC_COMMIT=abc scripts/commit.sh") == "abc"
    shell("git init -q && git add . && git -c user.name=a -c user.email=a@b commit -m a")
    commit = shell("git rev-parse HEAD")[:12]
    assert shell("scripts/commit.sh") == commit
    assert shell("git archive --prefix=copy/ HEAD | tar x && copy/scripts/commit.sh") == commit
    assert shell("rm .gitattributes && scripts/commit.sh") == f"{commit}-dirty"
    built = os.environ.get("ELASTIC_COMMIT") or r"\S+"
    assert re.search(rf" \(commit {built}\)$", Process(ELASTIC, "--version").finish())


def kubeflow(elastic: Path, nodes: int, *arguments: str) -> list[Process]:
    """Starts nodes with the variables of a TrainJob."""
    port = free_port()
    env = {"PET_NNODES": str(nodes), "PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": str(port)}
    return [
        Process(
            *(elastic, "run", "--token=a-secret-of-the-cluster", *arguments),
            *(f"--node-id=n{rank}", f"--listen=127.0.0.{rank + 1}:{port}"),
            PET_NODE_RANK=str(rank),
            **env,
        )
        for rank in range(nodes)
    ]


def test_one_of_many_nodes_joins_or_refuses() -> None:
    Process(ELASTIC, "init").finish()
    job = ["job.toml", "--training.steps=2", "--model.n_layers=1"]
    assert "PET_NNODES = 2" in Process(ELASTIC, "run", *job, PET_NNODES="2").finish(2)
    output = "".join(node.finish() for node in kubeflow(ELASTIC, 2, *job, "--min-nodes=2"))
    assert set(re.findall(r"mesh dp(\d)", output)) == {"2"}
    alone = [ELASTIC, "run", *job, "--dump-folder=alone", "--listen=127.0.0.1:0"]
    assert weights(Process(*alone, "--nodes=1", PMI_SIZE="2").finish()) == weights(output)
    assert "stored job" in Process(*alone, PMI_SIZE="2").finish()


def test_campaign_local_commands_ignore_the_scheduler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PET_NNODES", "8")
    Process(ELASTIC, "init").finish()
    assert "finished: step 2" in run(2, "job.toml", "--training.steps=2").finish()
    chaos("job.toml", *ENDLESS)
    flags = ["--cluster", "--min-nodes=1", f"--listen=127.0.0.1:{free_port()}"]
    assert "ok   digests" in Process(ELASTIC, "doctor", *flags).finish()


def command_of(python: Path | str) -> Path:
    """The package's `elastic` command, as pip would install it for this interpreter."""
    site = Path("site").absolute()
    shutil.copytree(os.environ["PYTHONPATH"], site, symlinks=True)
    # This command starts cargo's worker, which loads no bindings. Empty files stand in for them.
    (site / "_elastic/bindings/2.11").mkdir(parents=True)
    for name in ("bindings.cpp", "2.11/libelastic_torch.so"):
        (site / "_elastic/bindings" / name).touch()
    command = site / "elastic-command"
    command.write_text(f"#!{python}\nfrom _elastic.cli import main\nmain()\n")
    command.chmod(0o755)
    return command


def test_only_the_built_in_engine_asks_for_its_torch() -> None:
    elastic = command_of(sys.executable)
    assert "finished: step 1" in start_engine(elastic).finish()
    torch = elastic.with_name("torch")
    torch.mkdir()
    (torch / "__init__.py").touch()
    (torch / "version.py").write_text("__version__ = '2.9.1+cpu'")
    [line] = run(1, "--training.dataset_path=missing", elastic=elastic).finish(2).splitlines()
    assert "needs torch 2.11 or newer, but torch 2.9.1 is installed" in line
    assert f"{sys.executable} -m pip install 'torch>=2.11'" in line
    assert line in Process(elastic, "chaos", "--nodes=2", "job.toml").finish(2)
    assert "FAIL" not in Process(elastic, "doctor", "--listen=127.0.0.1:0").finish()
    Process(elastic, "torchrun", "--no-python", "true").finish()


def start_engine(elastic: Path) -> Process:
    Process(elastic, "init").finish()
    return run(1, "job.toml", "--training.steps=1", elastic=elastic)


def python_with(torch: str) -> Path:
    """Each environment takes 5 GB, and is kept beside libtorch."""
    subprocess.run([ROOT / "scripts/torch_venv.sh", torch], check=True)
    return ROOT / os.environ.get("DEPS", ".deps") / f"torch-{torch}/bin/python"


@pytest.mark.parametrize("version", ["2.6.0", "newest"])
def test_campaign_scripts_run_on_another_torch(
    version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = python_with(version)
    monkeypatch.delenv("ELASTIC_PYTHON")
    elastic = command_of(python)
    if version == "newest":
        Process(elastic, "init").finish()
    else:
        assert "needs torch 2.11 or newer" in start_engine(elastic).finish(2)
    result, output = chaos("--training.steps=99999", "train.py", elastic=elastic)
    script = Path("train.py")
    script.write_text(script.read_text().replace("steps=500", f"steps={result['steps']}"))
    assert weights(output) == weights(Process(python, "train.py").finish())
    job = Process(elastic, "torchrun", "--nproc-per-node=2", EXAMPLES / "torchrun_ddp.py")
    assert "step 300 on 2 ranks" in job.finish()


def new_environment() -> Path:
    """A virtual environment with the interpreter's own pip, which borrows this one's torch.

    Returns its bin folder.
    """
    subprocess.run([sys.executable, "-m", "venv", "venv"], check=True)
    [site] = Path("venv").glob("lib/*/site-packages")
    (site / "borrowed.pth").write_text(sysconfig.get_path("purelib"))
    return Path("venv/bin").absolute()


def check_the_worker_uses_this_torch(elastic: Path, file: str) -> None:
    # The worker stops before its first step, and writes to this file.
    gate = Path("computing")
    gate.write_text("")
    job = run(
        1, file, "--fresh", "--training.steps=1", elastic=elastic, ELASTIC_FAULT_BREAKPOINTS="."
    )
    job.until(gate.read_bytes)
    [worker] = json.loads(subprocess.check_output([elastic, "status", "--json"]))["workers"]
    maps = Path(f"/proc/{worker['pid']}/maps").read_text()
    assert os.path.realpath(sysconfig.get_path("purelib")) + "/torch/lib/libtorch_cpu" in maps
    gate.unlink()
    assert "finished: step 1" in job.finish()


def check_three_nodes(elastic: Path) -> None:
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    flags = ["--cluster", "--min-nodes=3", f"--join={addresses[0]}", "--dump-folder=doctor"]
    flags += ["--token=a-secret-of-the-cluster"]
    nodes = [
        Process(elastic, "doctor", *flags, f"--node-id=n{index}", f"--listen={address}")
        for index, address in enumerate(addresses)
    ]
    assert all("ok   digests" in node.finish() for node in nodes)
    assert json.loads(Path("doctor/doctor-report.json").read_text())["passed"]


def check_the_engine(elastic: Path) -> None:
    Process(elastic, "init").finish()
    Process(elastic, "doctor", "--listen=127.0.0.1:0").finish()
    check_three_nodes(elastic)
    check_the_worker_uses_this_torch(elastic, "job.toml")


def test_campaign_the_wheel_trains_through_a_kill_without_a_compiler(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """It packages the programs under test."""
    for name in ("PYTHONPATH", "ELASTIC_PYTHON", "LD_LIBRARY_PATH"):
        monkeypatch.delenv(name, raising=False)
    Process(ROOT / "scripts/wheel.sh", DIST=str(tmp_path), ELASTIC_PREBUILT=str(PROGRAMS)).finish()
    [wheel] = tmp_path.glob("*-abi3-manylinux_*.whl")
    programs = new_environment()
    pip = [programs / "python", "-m", "pip"]
    Process(*pip, "install", "--no-index", wheel, PATH=str(programs)).finish()
    [worker] = Path("venv/lib").rglob("elastic-worker.bin")
    headers = Process("readelf", "--dynamic", "--sections", worker).finish()
    assert ".symtab" in headers and "PATH)" not in headers

    monkeypatch.setenv("PATH", str(programs))
    elastic = programs / "elastic"
    check_the_engine(elastic)
    shutil.rmtree("outputs")
    # Steps are slow until the kill, so that all three nodes take part however late they start.
    script = Path("train.py").read_text()
    wait = "after_update=lambda _: time.sleep(0 if Path('killed').exists() else 2), steps=100,"
    Path("train.py").write_text("import time\n" + script.replace("steps=500,", wait))
    first, *others = nodes = kubeflow(
        elastic, 3, "train.py", "--min-nodes=2", "--metrics.log_freq=1"
    )
    first.until(lambda: any("mesh dp3" in node.output() for node in nodes))
    first.kill()
    Path("killed").touch()
    output = "".join(node.finish() for node in others)
    assert re.search(r"step +100/100 .* mesh dp2", output), output
    assert weights(output) == weights(Process(programs / "python", "train.py").finish())


def test_campaign_an_installation_from_git_trains_without_the_checkout(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Types the manual's line, which here packages the programs under test.

    `make wheel` lets the same build hook run cargo.
    """
    for name in ("PYTHONPATH", "ELASTIC_PYTHON", "LD_LIBRARY_PATH"):
        monkeypatch.delenv(name, raising=False)
    programs, clone = new_environment(), tmp_path / "clone"
    # From a shallow repository, pip's partial clone starts nested fetches without end.
    subprocess.run(["git", "clone", "--bare", "--reject-shallow", ROOT, clone], check=True)
    manual = (ROOT / "docs/reference/python.md").read_text()
    [line] = re.findall(r"^pip install .*git\+file:.*", manual, re.MULTILINE)
    typed = line.replace("/path/to/elastic", str(clone))
    search_path = f"{programs}:{os.environ['PATH']}"
    Process("sh", "-c", typed, PATH=search_path, ELASTIC_PREBUILT=str(PROGRAMS)).finish()
    shutil.rmtree(clone)
    elastic = programs / "elastic"
    check_the_engine(elastic)
    check_the_worker_uses_this_torch(elastic, "train.py")
    chaos("job.toml", *ENDLESS, elastic=elastic)
