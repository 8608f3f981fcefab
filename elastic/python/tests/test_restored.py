"""What a script learns about its restored variables, and how it keeps one to its process."""

import shutil
from pathlib import Path

import pytest
from harness import ROOT, run
from test_loops import warnings_in

SCRIPT = """
import os, shutil, sys, torch, elastic
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
noise, kept = float(sys.argv[1]), []
{setup}
for step in elastic.steps(
    model, optimizer, torch.ones(2, 1), lambda model, x: model(x).mean(),
    steps=int(sys.argv[2]), global_batch_size=2, local_batch_size=1,
):
    noise /= 2
    if step.is_main:
        kept.append({item})
        os.makedirs(f"out/step-{{step.step}}", exist_ok=True)
        while len(kept) > 2:
            shutil.rmtree({oldest})
{end}
print("result", noise, len(kept))
"""
PATHS = {"setup": "", "item": 'f"out/step-{step.step}"', "oldest": "kept.pop(0)", "end": ""}
NUMBERS = PATHS | {"item": "step.step", "oldest": 'f"out/step-{kept.pop(0)}"'}


def train(parts: dict[str, str], noise: int, steps: int, code: int = 0, nodes: int = 1) -> str:
    """Each run has the job's checkpoints, but none of the script's files."""
    shutil.rmtree("out", ignore_errors=True)
    Path("train.py").write_text(SCRIPT.format(**parts))
    flags = [f"--min-nodes={nodes}", "--job.reconfigure"]  # The noise may change.
    return run(nodes, *flags, "train.py", "--", noise, steps).finish(code)


def test_a_list_of_lost_files_restarts_the_worker_once() -> None:
    assert "elastic: note:" not in train(PATHS, noise=64, steps=3)
    output = train(PATHS, noise=32, steps=6)
    assert "restored the script's variables: kept, noise\n" in output
    assert "sets noise to 32.0, and an earlier run to 64.0" in output
    [warning] = warnings_in(output)
    assert "lacks out/step-" in warning and "elastic.per_process('kept')" in warning
    assert "result 1.0 2" in output


def test_a_stored_job_keeps_its_initial_values_and_its_stale_names() -> None:
    """The fixture is the checkpoint folder of the test above. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/steps-stale.tar.gz")
    output = run(1, "--min-nodes=1", "--job.reconfigure", "train.py", "--", 16, 7).finish()
    assert "variables: noise. No longer saved: kept\n" in output
    assert "sets noise to 16.0, and an earlier run to 64.0" in output
    assert not warnings_in(output) and "result 0.5 2" in output


def test_an_error_names_per_process_and_that_mends_it() -> None:
    train(NUMBERS, noise=64, steps=3)
    last = train(NUMBERS, noise=64, steps=6, code=3).rpartition("FileNotFoundError")[2]
    assert "has restored kept, noise" in last and "elastic.per_process" in last
    output = train(NUMBERS | {"setup": "elastic.per_process('kept', 'kpet')"}, noise=64, steps=6)
    [warning] = warnings_in(output)
    assert "an earlier run" not in output
    assert "'kpet'" in warning and "result 1.0 2" in output


def test_campaign_a_missing_file_of_the_process_s_own_fails_the_job() -> None:
    output = train(PATHS | {"oldest": "kept[0]"}, noise=1, steps=3, code=3)
    assert "per_process" not in output


def test_campaign_the_code_after_the_loop_survives_a_list_of_lost_files() -> None:
    parts = PATHS | {"end": "list(map(shutil.rmtree, kept))"}
    train(parts, noise=4, steps=1)
    assert "result 1.0" in train(parts, noise=4, steps=2)


@pytest.mark.parametrize("nodes", [2, 3])
def test_campaign_several_nodes_survive_a_list_of_lost_files(nodes: int) -> None:
    train(PATHS, noise=1024, steps=3, nodes=nodes)
    assert "result 1.0" in train(PATHS, noise=1024, steps=10, nodes=nodes)
