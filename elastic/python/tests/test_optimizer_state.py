"""What an optimizer keeps after its first update is restored, or the job ends by step 2."""

import collections
import os
import re
import shutil
import subprocess
from pathlib import Path

import numpy
import pytest
import torch
from harness import PYTHON, ROOT, SCRIPTS, Process, failures, run, weights
from test_loops import warnings_in

AVERAGES = SCRIPTS / "averages.py"
OPTIMIZER = SCRIPTS / "optimizer.py"


def job(*arguments, nodes=1, flags=(), script=AVERAGES, code=0):
    # A restart's arguments may leave out a kill, or add a cure.
    flags = [f"--min-nodes={nodes}", "--metrics.log_freq=1", "--job.reconfigure", *flags]
    return run(nodes, *flags, script, "--", *arguments).finish(code)


def quiet(*arguments, script=AVERAGES):
    return weights(Process(PYTHON, script, *arguments).finish())


def steps_in(output):
    return [int(step) for step in re.findall(r"(?m)^step +(\d+)/", output)]


def check_kill_and_resume(kind, *options):
    output = job(kind, 4, *options, 2, nodes=2)
    assert re.search(" live +0 ", failures()) and not warnings_in(output), output
    output = job(kind, 6, *options, 2)
    assert steps_in(output) == [5, 6] and weights(output) == quiet(kind, 6, *options)


def test_torchao_s_state_keeps_its_bits_through_a_kill_and_a_resume():
    check_kill_and_resume("quantized")


@pytest.mark.parametrize("kind", ["object", "subclass", "shared"])
def test_campaign_other_kinds_keep_their_bits_through_a_kill_and_a_resume(kind):
    check_kill_and_resume(kind, "allow")


def test_an_object_of_the_optimizer_s_own_class_is_restored():
    assert not warnings_in(job("object", 4))
    assert weights(job("object", 6)) == quiet("object", 6)


def test_campaign_an_object_of_another_class_ends_the_job_and_the_cure_works():
    output = job("foreign", 4, code=3)
    last = output.splitlines()[-1]
    assert "optimizer.state.weight.options holds an instance of argparse.Namespace" in last
    assert "add_safe_globals([argparse.Namespace])" in last and not steps_in(output)[1:]
    assert weights(job("foreign", 6, "allow", flags=["--fresh"])) == quiet("foreign", 6)


def test_state_that_no_save_can_hold_ends_the_job_in_step_1():
    output = job("subclass", 9, code=3)
    last = output.splitlines()[-1]
    assert "in the update of step 1" in last and max(steps_in(output), default=0) <= 1
    assert "optimizer.state.weight.average holds an instance of __main__.Tagged" in last
    assert "add_safe_globals([Tagged])" in last


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("when", ["first", "late"])
def test_campaign_an_unpicklable_object_asks_for_no_restart(when, nodes):
    output = job("lock", 9, when, nodes=nodes, flags=["--checkpoint.interval=4"], code=3)
    assert "state.weight.lock holds an instance of _thread.lock" in output.splitlines()[-1]
    assert "lost node" not in output
    assert max(steps_in(output), default=0) <= (4 if when == "late" else 1)


def test_campaign_state_under_parameters_as_keys_ends_the_job():
    last = job("keyed", 4, code=3).splitlines()[-1]
    assert "optimizer.param_groups.0.own holds a dict with tensors as keys" in last


class Projector:
    def __init__(self, rows):
        self.matrix = torch.randn(rows, 1024)


def state_with(**entries):
    from elastic._model.state import State

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for parameter in model.parameters() if entries else ():
        optimizer.state[parameter] = dict(entries)
    return State(model, optimizer, None, {}, None)


def transferred(**entries):
    """The size of the skeleton, and each parameter's state in a rank that has received it."""
    sender, receiver = state_with(**entries), state_with()
    with torch.serialization.safe_globals([Projector]):
        skeleton, _ = sender.export()
        assert not sender.obstacles
        for entry in receiver.begin_load(skeleton):
            receiver.tensors[entry.name].copy_(sender.tensors[entry.name])
        receiver.end_load(1)
    return len(skeleton), list(receiver.optimizer.state.values())


def test_an_object_s_tensors_are_sent_like_others_and_it_stays_shared():
    projector = Projector(1024)
    size, (first, second) = transferred(projector=projector)
    assert size < 10_000 and first["projector"] is second["projector"]
    assert torch.equal(first["projector"].matrix, projector.matrix)


def test_views_in_objects_still_share_their_memory():
    whole, part = Projector(2), Projector(1)
    part.matrix = whole.matrix[1]
    _, (state, _) = transferred(whole=whole, part=part)
    state["whole"].matrix.fill_(7)
    assert state["part"].matrix[0] == 7


@pytest.mark.parametrize("value", [collections.deque([1]), numpy.ones(1)], ids=["deque", "array"])
def test_add_safe_globals_is_not_advised_where_it_would_not_help(value):
    state = state_with(history=value)
    skeleton, _ = state.export()
    [obstacle] = state.obstacles
    assert obstacle.entry == "optimizer.state.weight.history"
    assert obstacle.cure.startswith("use tensors")
    with pytest.raises(ValueError, match="cannot be restored safely"):
        state.begin_load(skeleton)


class Counted:
    built = 0

    def __init__(self):
        Counted.built += 1

    def __reduce__(self):
        return Counted, ()


def test_a_load_builds_no_class_that_was_not_allowed():
    state = state_with(harmless={1}, counted={Counted()})
    skeleton, _ = state.export()
    assert [one.entry for one in state.obstacles] == ["optimizer.state.weight.counted"]
    built = Counted.built
    with pytest.raises(ValueError, match=f"import {__name__}; .*add_safe_globals.*Counted"):
        state.begin_load(skeleton)
    assert Counted.built == built


def test_entries_under_tensors_as_keys_keep_their_released_names():
    from elastic._model.state import map_leaves

    def names(*keys):
        return list(map_leaves(dict.fromkeys(keys), "ema", lambda name, _: name).values())

    assert names(torch.ones(1), torch.zeros(1)) == ["ema.tensor([1.])", "ema.tensor([0.])"]
    assert names(torch.ones(1), torch.ones(1)) == ["ema.tensor([1.]).0", "ema.tensor([1.]).1"]


def test_a_skeleton_that_is_too_large_for_a_join_is_named():
    state = state_with(text="x" * (64 << 20))
    state.export()
    assert [one.effect.value for one in state.obstacles] == ["no node can join"]


@pytest.mark.parametrize("name", ["object-0.5.0", "object", "quantized", "subclass", "shared"])
def test_campaign_a_stored_job_resumes_with_its_optimizer_s_state(name):
    """Each fixture has 4 steps, the first by 0.5.0's package. Never record them again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/optimizer-state.tar.gz")
    Path(name).rename("outputs")
    kind = name.partition("-")[0]
    output = job(kind, 6, "allow", script="averages.py")
    assert steps_in(output) == [5, 6]
    # Another CPU has recorded it. The last loss follows from an update with the restored state.
    expected = Process(PYTHON, "averages.py", kind, 6, "allow").finish()
    resumed, alone = (
        re.search(r"finished: step 6 +loss (\S+)", one)[1] for one in (output, expected)
    )
    assert float(resumed) == pytest.approx(float(alone), abs=2e-5)


def reference():
    """The reference's table: what happens, by the value of `optim`."""
    page = (ROOT / "docs/reference/trainer.md").read_text()
    section = page.partition("## Optimizers\n")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| (`.*`) \| \*\*(.*?)\.\*\*", section)
    return {name: verdict for names, verdict in rows for name in re.findall(r"`(\w+)`", names)}


def test_the_reference_has_every_value_of_optim():
    from transformers.training_args import OptimizerNames

    assert reference().keys() == {name.value for name in OptimizerNames}


def check_trainer_is_kept(optim):
    first = job(optim, 2, nodes=2, flags=["--training.steps=5"], script=OPTIMIZER)
    assert re.search(" live +0 ", failures()) and "restored safely" not in first, first
    resumed = job(optim, 2, script=OPTIMIZER)
    assert steps_in(resumed) == [6, 7, 8]
    assert weights(resumed) == quiet(optim, script=OPTIMIZER)


@pytest.mark.parametrize(("optim", "verdict"), reference().items(), ids=reference())
def test_campaign_each_optim_is_kept_or_named(optim, verdict, monkeypatch):
    packages = subprocess.check_output("scripts/optimizers.sh", cwd=ROOT, text=True).strip()
    monkeypatch.setenv("PYTHONPATH", f"{os.environ['PYTHONPATH']}:{packages}")
    if verdict == "Kept":
        check_trainer_is_kept(optim)
    elif verdict == "Refused":
        assert f"optim={optim!r}" in job(optim, script=OPTIMIZER, code=2)
    elif verdict == "Not tested":
        Process(PYTHON, OPTIMIZER, optim, "stock").finish(1)
    else:
        # Without checkpoints, only the check after the first update can end the job.
        output = job(optim, flags=["--checkpoint.enable=false"], script=OPTIMIZER, code=3)
        assert "cannot be restored" in output.splitlines()[-1] and not steps_in(output)[1:]
