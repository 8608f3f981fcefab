"""Every GPU and node trains, or the output says why not. The GPUs are test doubles."""

import json
import os
import re
import shutil
import signal
import subprocess
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from commands import elastic, slow_steps, write_model, write_records
from harness import ELASTIC, PYTHON, ROOT, SCRIPTS, Process, free_port, run, weights

NULL = ROOT / "chaos-tests/gpu/null/run.sh"
JOB = """
model = { dim = 16, n_layers = 1, n_heads = 2, n_kv_heads = 2, hidden_dim = 32 }
training = { dataset_path = "text.txt", seq_len = 16, local_batch_size = 1, steps = 1000000 }
lr_scheduler.warmup_steps = 1
checkpoint.interval = 1000000
"""


@pytest.fixture(autouse=True)
def job(sandbox: None, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("job.toml").write_text(JOB)
    Path("text.txt").write_text(" ".join(map(str, range(5000))))
    monkeypatch.setenv("XDG_CACHE_HOME", os.getcwd())
    monkeypatch.setenv("ELASTIC_TOKEN", "a-secret-of-the-cluster")


@pytest.fixture
def paced(sandbox: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keeps an endless job from using the CPUs while the test waits."""
    monkeypatch.setenv("ELASTIC_FAULT_BREAKPOINTS", os.getcwd())
    with slow_steps(growth=1):
        yield


def node(index: int, port: int, *flags: str, prefix: Any = (), **env: str) -> Process:
    place = f"--node-id=n{index}", f"--listen=127.0.0.{index}:{port}"
    return Process(*prefix, ELASTIC, "run", "job.toml", *place, *flags, **env)


def says(process: Process, text: str) -> None:
    process.until(lambda: text in process.output())


def status(*flags: str) -> str:
    return Process(ELASTIC, "status", *flags).finish()


def driver(*flags: str) -> str:
    os.mkdir("driver")
    source = SCRIPTS / "driver_double.c"
    subprocess.run(
        ["cc", "-shared", "-fPIC", source, *flags, "-o", "driver/libcuda.so.1"], check=True
    )
    return os.path.abspath("driver")


def old_driver() -> dict[str, str]:
    return {"LD_LIBRARY_PATH": f"{driver()}:{Path(torch.__file__).with_name('lib')}"}


@pytest.mark.usefixtures("paced")
def test_a_late_node_of_a_slurm_step_trains_and_one_too_many_is_named() -> None:
    port, step = free_port(), {"SLURM_STEP_NODELIST": "127.0.0.[1-2]"}
    says(first := node(1, port, **step), "\nstep ")
    assert re.search(r"2 sequences .*, sized for 2 nodes \(a Slurm step of 2\)", first.output())
    second = node(2, port, **step)
    says(first, "mesh dp2")
    advice = "raise training.global_batch_size to 3"
    third = node(3, port, f"--join=127.0.0.1:{port}")
    third.until(lambda: advice in first.output() + second.output() + third.output())
    third.until(lambda: advice in status())
    assert "2 of 3 workers, and 2 of 3 nodes" in status()


def test_a_run_that_is_continued_without_its_batch_is_warned_of() -> None:
    run(1, "job.toml", "--training.steps=1", "--training.global_batch_size=4").finish()
    shutil.copytree("outputs/checkpoint/step-1", "bare/step-1")
    start = ["--checkpoint.initial_load_path=bare/step-1", "--dump-folder=moved"]
    start += ["--checkpoint.initial_load_model_only=false", "--training.steps=2"]
    said = node(1, free_port(), *start).finish()
    assert "warning: continuing with 4 sequences a step, the mean" in said


def test_a_rollback_keeps_the_batch_on_more_nodes() -> None:
    job = "job.toml", "--training.steps=4", "--checkpoint.interval=2"
    first = run(1, *job).finish()
    again = run(2, *job, "--fresh", "--checkpoint.load_step=2").finish()
    assert weights(again) == weights(first) and "is unset" not in again


@pytest.mark.usefixtures("paced")
def test_the_plain_command_trains_on_all_gpus_in_bfloat16() -> None:
    port = free_port()
    first = node(
        1, port, "--training.global_batch_size=3", prefix=[NULL], CUDA_VISIBLE_DEVICES="0,1"
    )
    says(first, "\nstep ")
    assert "bfloat16" in first.output() and "nproc" not in first.output()
    assert "training on 2 of 2 GPUs" in status()
    flags = "--training.global_batch_size=3", "--nproc-per-node=1", f"--join=127.0.0.1:{port}"
    second = node(2, port, *flags, prefix=[NULL], CUDA_VISIBLE_DEVICES="2,3")
    second.until(lambda: "training on 3 of 4 GPUs" in status())
    assert "this machine uses 1 of its 2 GPUs" in second.output()
    first.kill()
    second.kill()
    assert "the job trains on GPUs, but this node would use none" in node(1, port).finish(2)


def derived(*flags: str, gpus: str = "0,1,2,3,4", **env: str) -> tuple[int, str]:
    """The workers of a node and the precision that `elastic run` would take."""
    command = NULL, ELASTIC, "run", "--print-config", *flags
    text = Process(*command, CUDA_VISIBLE_DEVICES=gpus, **env).finish()
    [workers] = re.findall(r"(?m)^(?:# )?nproc_per_node = (\d+)", text)
    [precision] = re.findall(r'(?m)^(?:# )?mixed_precision_param = "(\w+)"', text)
    return int(workers), precision


def test_the_gpus_decide_only_what_a_new_job_leaves_unset() -> None:
    assert derived() == (5, "bfloat16")
    assert derived("--standalone=2") == (2, "bfloat16")
    assert derived(NULL_CUDA_GPU="T4") == (5, "float32")
    assert derived(gpus="") == derived("--elastic.device=cpu") == (1, "float32")
    assert derived("--nproc-per-node=1", "--training.mixed_precision_param=fp32") == (1, "float32")
    with tarfile.open(ROOT / "chaos-tests/released/0844922c/best.tar.gz") as stored:
        stored.extractall(filter="data")
    assert derived() == (1, "float32")
    assert derived("--fresh") == (5, "bfloat16")


def test_a_job_keeps_its_precision_on_another_machine() -> None:
    job = "job.toml", "--lr_scheduler.total_steps=9"
    run(1, *job, "--training.steps=1").finish()
    assert derived() == (5, "float32")
    bfloat16 = "--training.mixed_precision_param=bfloat16"
    run(1, *job, "--training.steps=1", "--fresh", bfloat16).finish()
    resumed = run(1, *job, "--training.steps=2").finish()
    quiet = run(1, *job, "--training.steps=2", "--fresh", bfloat16).finish()
    assert weights(resumed) == weights(quiet)


def test_elastic_finetune_takes_all_gpus_too() -> None:
    write_model()
    write_records()
    command = NULL, ELASTIC, "finetune", "model", "--data=data.jsonl", "--print-config"
    text = Process(*command, CUDA_VISIBLE_DEVICES="0,1,2").finish()
    assert "nproc_per_node = 3 " in text and 'mixed_precision_param = "bfloat16"' in text


@pytest.mark.parametrize("file", ["job.toml", "starter/train.py"])
def test_gpus_that_torch_cannot_use_never_mean_the_cpu(file: str) -> None:
    env = old_driver() | {"CUDA_VISIBLE_DEVICES": "0"}
    Process(ELASTIC, "init", "starter").finish()
    command = ELASTIC, "run", file, "--standalone=1"
    said = Process(*command, "--training.steps=1", **env).finish(2)
    assert "To train on the CPU, add --elastic.device cpu" in said
    assert not Path("outputs/checkpoint").exists()


def test_a_driver_that_is_starting_is_retried_and_never_means_the_cpu() -> None:
    env = old_driver() | {"DOUBLE_STARTING": os.path.abspath("starting")}
    Path("starting").touch()
    output = node(1, free_port(), **env, ELASTIC_DRIVER_WAIT_S="1").finish(77)
    assert output.count("error 802 (system not yet initialized)") == 2
    assert not Path("outputs").exists()
    assert "FAIL GPUs" in Process(ELASTIC, "doctor", "--listen=127.0.0.1:0", **env).finish(1)
    node(1, free_port(), "--elastic.device=cpu", "--training.steps=1", **env).finish()
    waiting = Process(ELASTIC, "run", "missing.toml", **env, ELASTIC_DRIVER_WAIT_S="2")
    says(waiting, "retrying")
    Path("starting").unlink()
    assert "missing.toml" in waiting.finish(2)


@pytest.mark.usefixtures("cold")
def test_campaign_doctor_does_not_pass_on_the_cpus_of_a_machine_whose_driver_is_too_old() -> None:
    env = old_driver() | {"CUDA_VISIBLE_DEVICES": "0", "ELASTIC_NO_ENGINE": "another torch"}
    output = Process(ELASTIC, "doctor", "--cluster", "--standalone=1", **env).finish(1)
    assert "FAIL CUDA" in output and "the driver supports CUDA 12.8" in output


def test_campaign_doctor_trains_a_script_where_the_engine_cannot_load() -> None:
    cluster = "--cluster", "--standalone=1"
    # Doctor sets these keys too.
    keys = "--elastic.max_nodes=2", "--elastic.probe_links=always", "--checkpoint.enable=false"
    output = Process(ELASTIC, "doctor", *cluster, *keys, ELASTIC_NO_ENGINE="another torch").finish()
    assert "ok   recovery" in output and "ok   digests" in output


@pytest.mark.usefixtures("cold")
def test_campaign_doctor_kills_and_freezes_the_workers_of_a_script() -> None:
    cluster = "--cluster", "--standalone=2"
    output = Process(ELASTIC, "doctor", *cluster, ELASTIC_NO_ENGINE="another torch").finish()
    assert "of live state" in output and "ok   digests" in output and "ok   freeze" in output


@pytest.mark.usefixtures("paced")
def test_a_node_with_a_dead_gpu_hands_over_and_exits_with_77() -> None:
    runtime = Process(NULL, "printenv", "LD_PRELOAD").finish().strip()
    folder = driver("-DOVER_NULL_RUNTIME", "-Wl,--no-as-needed", runtime)
    os.symlink("libcuda.so.1", "driver/libnvidia-ml.so.1")
    prefix = [NULL, "sh", "-c", f'LD_LIBRARY_PATH={folder}:$LD_LIBRARY_PATH exec "$@"', "sh"]
    port, flags = free_port(), ["--training.global_batch_size=2", "--elastic.device=cuda"]
    flags.append(f"--join=127.0.0.1:{port}")
    first, second = (
        node(at, port, *flags, prefix=prefix, CUDA_VISIBLE_DEVICES=f"{at}", DOUBLE_XID=f"xid-{at}")
        for at in (1, 2)
    )
    says(first, "mesh dp2")
    Path("xid-2").write_text("79")
    (worker,) = (one for one in json.loads(status("--json"))["workers"] if one["node"] == "n2")
    os.kill(worker["pid"], signal.SIGKILL)
    assert "has left the job: GPU 0000:01:00.0 had XID 79" in second.finish(77)
    steps = first.output().count("mesh dp1")
    first.until(lambda: first.output().count("mesh dp1") > steps)


SLOW_SCRIPT = """
import os, time, torch, elastic
while os.getenv("SLOW") and not os.path.exists("downloaded"):
    time.sleep(0.1)
model = torch.nn.Linear(1, 1)
job = model, torch.optim.SGD(model.parameters()), torch.ones(8, 1), lambda model, x: model(x).mean()
elastic.fit(*job, steps=2, global_batch_size=2, local_batch_size=1)
"""


def test_campaign_a_node_waits_for_as_long_as_the_first_one_downloads() -> None:
    Path("train.py").write_text(SLOW_SCRIPT)
    port = free_port()
    command = [
        ELASTIC,
        "run",
        "train.py",
        "--training.global_batch_size=2",
        "--min-nodes=2",
        f"--join=127.0.0.1:{port}",
    ]
    first = Process(*command, "--node-id=a", f"--listen=127.0.0.1:{port}", SLOW="1")
    second = Process(*command, "--node-id=b", f"--listen=127.0.0.2:{port}")
    says(second, "waiting for another node, which is loading")
    # Longer than a node waits for a job that nobody works on.
    time.sleep(80)
    Path("downloaded").touch()
    assert "mesh dp2" in first.finish() + second.finish()


@pytest.mark.usefixtures("paced")
def test_a_script_that_fails_on_one_machine_does_not_end_a_running_job() -> None:
    failure = 'assert not os.getenv("BROKEN"), "a dead GPU"\nmodel ='
    Path("train.py").write_text(SLOW_SCRIPT.replace("model =", failure))
    port = free_port()
    command = [ELASTIC, "run", "train.py", "--training.steps=99999", f"--join=127.0.0.1:{port}"]
    broken = [*command, "--node-id=b", f"--listen=127.0.0.2:{port}"]
    assert "failed before training began" in Process(*broken, BROKEN="1").finish(2)
    says(Process(*command, "--node-id=a", f"--listen=127.0.0.1:{port}"), "\nstep ")
    output = Process(*broken, BROKEN="1").finish(77)
    assert "a dead GPU" in output and "running on other nodes" in output


def test_campaign_nccl_2_32_grows_from_one_rank() -> None:
    Process(PYTHON, "-m", "pip", "install", "-t", "nccl", "nvidia-nccl-cu13==2.32.3").finish()
    # It is built for this folder, so it must not stay in the shared target folder.
    env = {"REAL_NCCL": os.path.abspath("nccl/nvidia/nccl"), "CARGO_TARGET_DIR": os.getcwd()}
    port, flags = free_port(), ["--training.global_batch_size=2", "--elastic.device=cuda"]
    flags += [f"--join=127.0.0.1:{port}", "--elastic.background_connect=false"]
    prefix = [NULL, "--real-nccl"]
    says(first := node(1, port, *flags, prefix=prefix, CUDA_VISIBLE_DEVICES="0", **env), "\nstep ")
    node(2, port, *flags, prefix=prefix, CUDA_VISIBLE_DEVICES="1", **env)
    says(first, "mesh dp2")
    assert "\n!" not in first.output()


def test_a_fine_tune_that_is_packed_for_fewer_nodes_is_not_told_to_repack() -> None:
    write_model()
    write_records()
    line = "finetune model --data data.jsonl --sft.examples_per_step 8 --train.lr_warmup_steps 1"
    elastic(f"{line} --training.steps 1")
    job = Process(ELASTIC, *f"{line} --train.epochs 100000 --standalone 2".split())
    says(job, "idle: 1 worker")
    assert "--max-nodes" in job.output() and "--job.reconfigure" not in job.output()


def test_a_fine_tune_on_one_of_several_nodes_trains_alone_only_if_told_to(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_model()
    write_records()
    monkeypatch.setenv("NUM_NODES", "2")
    monkeypatch.setenv("NODE_RANK", "1")
    line = "finetune model --data data.jsonl --training.steps 1"
    assert "give all of them --min-nodes 2, or train alone" in elastic(line, 2)
    assert "finished: step 1" in elastic(f"{line} --nodes 1")
    assert "from step 1" in elastic(f"{line} --job.reconfigure".replace("steps 1", "steps 2"))
