"""What a script sees of other processes: their values, their shards, and who is the main one."""

import copy
import json
import re
import subprocess
import time
from pathlib import Path
from subprocess import PIPE
from typing import Any

import accelerate
import pytest
import safetensors.torch
import torch
from harness import ELASTIC, PYTHON, Process, run
from test_accelerator import DATA, new_state, prepared  # noqa: F401
from torch.utils.data import DataLoader


def train(after_step: str = "", before_backward: str = "", shard: bool = False) -> Any:
    import elastic

    accelerator = elastic.Accelerator(devices=2, shard=shard)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    model, optimizer, loader, held_out = accelerator.prepare(
        model, torch.optim.SGD(model.parameters()), DataLoader(DATA, 2), DataLoader(DATA, 8)
    )

    def execute(code: str, loss: torch.Tensor) -> None:
        modules = {"torch": torch, "safetensors": safetensors, "utils": accelerate.utils}
        parts = {"accelerator": accelerator, "model": model, "held_out": held_out, "loss": loss}
        exec(code, modules | parts | {"copy": copy, "count": torch.tensor([2.0])})

    for _ in accelerator.epochs(1):
        for x in loader:
            loss = model(x).mean()
            execute(before_backward, loss)
            accelerator.backward(loss)
            optimizer.step()
            execute(after_step, loss)
    return model


@pytest.mark.parametrize(
    "save",
    [
        "torch.save(model[1].weight.detach().cpu(), 'out')",
        "torch.save(model[1].weight, 'out')",
        "torch.save(copy.deepcopy(model[1].weight), 'out')",
        "torch.save(torch.empty(4, 4).copy_(model[1].weight.data * 2), 'out')",
        "safetensors.torch.save_file({'weight': model[1].weight.detach().half()}, 'out')",
        "model[1].weight.detach().numpy().tofile('out')",
    ],
)
def test_saving_placeholders_raises(save: str) -> None:
    with pytest.raises(RuntimeError, match="<string>:1: the loop reads sharded weights"):
        train(f"if accelerator.completed_steps == 2: {save}", shard=True)


def test_placeholders_that_the_step_replaces_get_only_a_warning(capfd: Any) -> None:
    model = train(
        "torch.save(model[1].weight.detach(), 'out')\nmodel[1].bias.norm().item()", shard=True
    )
    assert torch.equal(torch.load("out"), model[1].weight)
    assert capfd.readouterr().err.count("the loop reads sharded weights") == 2


@pytest.mark.parametrize(
    "total",
    [
        "accelerator.gather(count).sum()",
        "len(accelerator.gather_for_metrics(count).cpu())",
        "torch.cat([accelerator.gather({'count': count})['count']]).shape",
        "utils.gather(count).tolist()",
        "utils.gather_object([2])",
        "utils.reduce(count, 'sum')",
    ],
)
def test_a_total_of_one_device_gets_a_warning(total: str, capfd: Any) -> None:
    train(total)
    assert "and not those of 2 devices" in capfd.readouterr().err


def test_a_gather_in_a_micro_batch_gets_a_warning(capfd: Any) -> None:
    train(before_backward="accelerator.gather(count).mean()")
    assert "sees only its own micro-batch" in capfd.readouterr().err


def test_means_evaluations_and_dropped_reads_get_no_warning(capfd: Any) -> None:
    mean = "accelerator.gather(loss.repeat(2)).float().mean().item()\n"
    train(
        mean + "2 * accelerator.num_processes\nmodel[1].weight * 2\nloss.item()", mean, shard=True
    )
    train("assert sum(len(accelerator.gather_for_metrics(x)) for x in held_out) == 16")
    assert "warning" not in capfd.readouterr().err


def test_a_model_is_its_own_module_everywhere() -> None:
    untrained = prepared(devices=2)[1]
    assert untrained.module is untrained
    model = train("assert model.module is model")
    assert model.module is model
    assert not hasattr(model, "module")


SCRIPT = """
import os, shutil, time, torch, elastic
accelerator = elastic.Accelerator(devices=2)
model = torch.nn.Linear(1, 1)
data = torch.utils.data.DataLoader(torch.ones({rows}, 1))
model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters()), data)
average = torch.zeros(1 << 20)
history = [0] * 20_000  # Too long to be saved without registering it.
folder = "."
if accelerator.is_main_process:
    {setup}
    folder = "out"
    os.makedirs(folder, exist_ok=True)
for epoch in accelerator.epochs(1):
    for x in loader:
        accelerator.backward(model(x).mean())
        optimizer.step()
        if accelerator.sync_gradients:
            step = accelerator.completed_steps
            {body}
torch.save(model.state_dict(), folder + "/final.pt")
"""
KILLS = """if accelerator.is_main_process and step < 3 and not os.path.exists(f"killed-{step}"):
                torch.save(step, f"out/{step}.pt")
                os.mkdir(f"killed-{step}")
                os.kill(os.getpid(), 9)"""


def through_kills(setup: str) -> str:
    Path("train.py").write_text(SCRIPT.format(rows=8, setup=setup, body=KILLS))
    output = run(2, "--min-nodes=2", "train.py").finish()
    assert [torch.load(f"out/{step}.pt") for step in (1, 2)] == [1, 2]
    return output


def test_a_late_main_process_has_the_set_up() -> None:
    own_files = "import tempfile; tempfile.tempdir = None; tempfile.TemporaryDirectory().cleanup()"
    own_files += "; open('args.json', 'w').write(str(os.getpid()))"
    [warning] = re.findall("warning: the script.*", through_kills(own_files))
    assert "overwrites args.json" in warning and "joins later skips" not in warning
    assert Path("out/final.pt").exists()


def test_a_late_process_does_not_overwrite_the_job_s_files() -> None:
    output = through_kills("if os.path.exists('out/1.pt'): torch.save(0, 'out/1.pt')")
    assert "out/1.pt before training, so a process that joins later skips" in output


def test_a_set_up_may_overwrite_only_what_set_ups_have_written() -> None:
    from elastic._base.setup_files import SetupFiles

    file = Path("log").absolute()
    code = (
        f"from elastic._base.setup_files import *; own = SetupFiles('list'); log = Path('{file}')"
    )
    code += (
        "; own.add(log); log.write_text('header'); print(flush=True); input(); own.publish(False)"
    )
    joiner = SetupFiles(Path("list"))
    with subprocess.Popen([PYTHON, "-c", code], stdin=PIPE, stdout=PIPE) as first:
        first.stdout.readline()
        assert joiner.is_shared(file), "while another set-up is writing it"
        first.communicate(b"\n")
    assert joiner.is_shared(file)
    file.write_text("header, and step 1")
    assert not joiner.is_shared(file)
    # Training has written it during a joiner's long set-up.
    joiner.paths[file] = time.time() - 60
    joiner.publish(is_late=True)
    assert not SetupFiles(Path("list")).is_shared(file)
    SetupFiles(Path("no/folder")).publish(is_late=False)


def test_a_late_process_does_not_move_the_job_s_files() -> None:
    assert "joins later skips" in through_kills(
        "if os.path.exists('out/1.pt'): os.rename('out', 'old')"
    )


def test_a_set_up_that_joiners_must_skip_is_named_at_the_start() -> None:
    setup = "shutil.rmtree('logs', ignore_errors=True)"
    Path("train.py").write_text(SCRIPT.format(rows=2, setup=setup, body="print('in the loop')"))
    assert "joins later skips" in run(1, "train.py").finish().partition("in the loop")[0]


def rehearse(setup: str, body: str, code: int) -> str:
    Path("train.py").write_text(
        SCRIPT.format(rows=400, setup=setup, body=f"{body}; time.sleep(0.05)")
    )
    Process(ELASTIC, "chaos", "train.py", "--json=out.json").finish(code)
    checks = {one["promise"]: one for one in json.loads(Path("out.json").read_text())["checks"]}
    assert checks["TRAJ-1"]["result"] == "pass"
    return str(checks["OUTPUTS"]["detail"])


def test_campaign_a_rehearsal_compares_files_and_variables() -> None:
    right = "accelerator.save_state('state'); torch.save(time.time(), 'clock')"
    assert rehearse("pass", right, 0).endswith("without faults too: file clock")
    body = "average.lerp_(model.bias.data, 0.1); history.append(step)"
    wrong = rehearse("shutil.rmtree('logs', True)", body, 1)
    assert "file out/final.pt" in wrong and "history" in wrong and "average" not in wrong


def test_an_integer_that_a_joiner_computes_otherwise_is_named() -> None:
    body = f"gathered.append(accelerator.gather(x + first))\n            {KILLS}"
    script = SCRIPT.format(rows=8, setup="gathered = []", body=body)
    start = "    first = accelerator.completed_steps\n    for x in loader"
    Path("train.py").write_text(
        script.replace("    for x in loader", start) + "assert len(gathered) == 4"
    )
    assert "first was 0 at the start of this epoch" in run(2, "--min-nodes=2", "train.py").finish()


def test_an_exception_after_a_sharded_step_is_the_script_s_own() -> None:
    with pytest.raises(ZeroDivisionError):
        train("accelerator.sync_gradients and 1 / 0", shard=True)
