"""The check of `make gpu-bundle`, without a GPU: on the CPU, and on the null CUDA runtime."""

import json
import os
import re
import tarfile
from pathlib import Path

import pytest
from harness import ELASTIC, PYTHON, ROOT, Process
from test_gpus import on_gpus

COMMAND = PYTHON, "-B", "-m", "check", "--out=results"


@pytest.fixture(autouse=True)
def importable(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}/chaos-tests/gpu:{os.environ['PYTHONPATH']}")


def on_cpu(*arguments, elastic=ELASTIC):
    return Process(*COMMAND, "--cpu", f"--elastic={elastic}", *arguments)


def results():
    groups = json.loads(Path("results/results.json").read_text())["groups"]
    return {f"{group}/{row}": it for group, rows in groups.items() for row, it in rows.items()}


def statuses(status):
    return {row for row, result in results().items() if result["status"] == status}


def test_a_row_passes_and_the_others_are_not_run():
    output = on_cpu("engine", "memory", "--rows=float32|memory").finish()

    assert re.search(r"\n  float32 +passed +same bits, \w{8}; loss", output), output
    assert re.search(r"\n  float16 +not run\n", output), output
    assert re.search(r"\n  step +not run +needs a GPU\n", output), output
    assert statuses("passed") == {"engine/float32"}
    with tarfile.open("results/logs.tar.gz") as logs:
        console = logs.extractfile("logs/engine/float32/faults-n0.log").read().decode()
    assert console.count("$ ") == 2 and "from the checkpoint of step" in console, console


def test_other_bits_fail_a_row():
    """Only the run with faults gets another seed."""
    wrong = Path("wrong-elastic")
    seed = 'case "$*" in *--dump-folder=faults*) set -- "$@" --training.seed=1 ;; esac'
    wrong.write_text(f'#!/bin/sh\n{seed}\nexec "{ELASTIC}" "$@"\n')
    wrong.chmod(0o755)

    output = on_cpu("engine", "--rows=float32", elastic=wrong).finish(1)
    assert re.search(r"float32 +FAILED +weights_sha256 is \w{64}, but \w{64} without", output)


def test_no_row_begins_after_the_time_limit():
    assert "no time was left" in on_cpu("losses", "--seconds=0").finish()
    assert len(statuses("not run")) == len(results()) == 3


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--cpu", "mesh"], "there is no group mesh: choose from machine, engine, meshes"),
        (["--cpu", "engine", "--rows=fsdp"], "--rows matches no row"),
        (["--cpu", "--rows=("], "--rows is no regular expression"),
        ([], "no visible NVIDIA GPU"),
    ],
)
def test_a_wrong_command_line_is_refused(arguments, message):
    assert message in Process(*COMMAND, *arguments).finish(2)


@pytest.mark.parametrize(
    "rows",
    [
        ["meshes/fsdp", "meshes/tp"],
        ["meshes/ddp", "meshes/pp", "losses/llama"],
        ["scripts/qlora", "scripts/hf"],
        ["scripts/grpo"],
        ["scripts/accelerator"],
    ],
    ids=lambda rows: rows[0].partition("/")[2],
)
def test_campaign_the_faults_keep_the_bits_on_a_cpu(rows):
    on_cpu(f"--rows=^({'|'.join(rows)})$").finish()
    assert statuses("passed") == set(rows)


def test_campaign_trainers_are_timed_and_restarted_on_the_null_runtime(cold):
    rows = {"pretrain/elastic", "lora/elastic", "lora/trl", "trainer/script", "machine/standalone"}
    arguments = "--small", f"--elastic={ELASTIC}", f"--rows=^({'|'.join(rows)})$"
    on_gpus(*COMMAND, *arguments, gpus="0").finish()

    assert statuses("passed") == rows
    for row in ("pretrain/elastic", "lora/elastic", "lora/trl"):
        assert {"tokens_per_s", "stall_seconds", "restart_seconds"} <= results()[row].keys()
    for row in ("pretrain/elastic", "lora/elastic", "trainer/script"):
        assert results()[row]["planned_seconds"] and results()[row]["planned_bytes"], row
