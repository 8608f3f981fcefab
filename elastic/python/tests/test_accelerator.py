"""`elastic.Accelerator`. test_generated.py compares it with Accelerate under DDP."""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import accelerate
import habits  # noqa: F401
import pytest
import torch
from differential import assert_same, files
from harness import EXAMPLES, PYTHON, ROOT, SCRIPTS, Process, failures, run, weights
from torch import nn
from torch.utils.data import DataLoader

DATA = torch.linspace(-1, 1, 64).view(16, 4)
SPLIT = accelerate.DataLoaderConfiguration(split_batches=True)
ACROSS = accelerate.utils.GradientAccumulationPlugin(num_steps=3, sync_with_dataloader=False)
NEGATIVES = "habits.Peers('initialized', accelerator).loss('negatives', 0, model(x))"


@pytest.fixture(autouse=True)
def new_state() -> Iterator[None]:
    yield
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerate.state.GradientState._reset_state()


def test_the_gpt2_loop_keeps_its_bits_and_its_files_through_two_kills() -> None:
    example = EXAMPLES / "gpt2_accelerator.py"
    quiet = Process(PYTHON, example).finish()
    saved = [files(f"checkpoint-epoch-{epoch}") for epoch in range(3)]
    for folder in Path().glob("checkpoint-*"):
        shutil.rmtree(folder)
    output = run(2, "--min-nodes=2", SCRIPTS / "with_kills.py", "--", example, 20, 33).finish()
    assert len(re.findall(r" live +0 ", failures())) == 2, output
    assert weights(output) == weights(quiet)
    assert_same([files(f"checkpoint-epoch-{epoch}") for epoch in range(3)], saved, tolerance=0)


SAVES_AT_THE_END = """
import os, torch, elastic
accelerator = elastic.Accelerator(devices=2)
model = torch.nn.Linear(1, 1)
parts = model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.ones(4, 1))
model, optimizer, loader = accelerator.prepare(*parts)

def save(name):
    if epoch == 1 and not os.path.exists(f"{name}.killed"):
        os.mkdir(f"{name}.killed")
        os.kill(os.getpid(), 9)
    torch.save(accelerator.completed_steps, name)

for epoch in accelerator.epochs(2):
    total = 0
    for x in loader:
        accelerator.backward(loss := model(x).mean())
        optimizer.step()
        total += loss.item()
    if os.getenv("ONCE"):
        accelerator.once(lambda: save("model.pt"))
    elif accelerator.is_main_process:
        save("model.pt")
"""


@pytest.mark.parametrize("once", ["", "1"])
def test_the_last_epoch_s_save_survives_the_main_rank(once: str) -> None:
    Path("train.py").write_text(SAVES_AT_THE_END)
    output = run(2, "--min-nodes=2", "train.py", ONCE=once).finish()
    assert Path("model.pt.killed").exists() and torch.load("model.pt") == 4
    assert "total depends on the passes of one rank" in output


def prepared(**options: Any) -> tuple[Any, Any, Any, Any]:
    import elastic

    accelerator = elastic.Accelerator(**{"gradient_accumulation_steps": 2} | options)
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    parts = model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(DATA, 2)  # type: ignore[arg-type, var-annotated]
    return accelerator, *accelerator.prepare(*parts)


def train(
    after_backward: str = "", loss: str = "model(x).mean()", each_epoch: str = "", **options: Any
) -> None:
    accelerator, model, optimizer, loader = prepared(**options)
    for _ in accelerator.epochs(2):
        exec(each_epoch)
        for x in loader:  # noqa: B007
            with accelerator.accumulate(model):
                accelerator.backward(eval(loss))
                exec(after_backward)
                optimizer.step()
                optimizer.zero_grad()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"fsdp_plugin": True}, "fsdp_plugin: .* `elastic torchrun`"),
        ({"devices": 2, "dataloader_config": SPLIT}, "split_batches"),
        ({"after_backward": "accelerator.clip_grad_norm_(model.parameters(), 3)"}, "max_norm=3 to"),
        ({"after_backward": "nn.utils.clip_grad_norm_(model.parameters(), 3)"}, "uses a gradient"),
        ({"after_backward": "model.bias.data.add_(1)"}, "changed the weights after a pass"),
        ({"after_backward": "accelerator.save_state('out')"}, "in the middle of a step"),
        ({"after_backward": "accelerator.backward(model(x).mean())"}, "needs a new batch"),
        ({"after_backward": "optimizer.param_groups[0]['lr'] /= 2"}, "before optimizer.step"),
        ({"loss": "model(optimizer.param_groups[0].update(lr=1) or x).mean()"}, "before optimizer"),
        ({"each_epoch": "model.bias.data.add_(1)"}, "at the start of an epoch"),
        ({"each_epoch": "accelerator.gradient_accumulation_steps = 4"}, "cannot change"),
        ({"gradient_accumulation_steps": 1, "gradient_accumulation_plugin": ACROSS}, "sync_with"),
        ({"devices": 2, "loss": "accelerator.gather(model(x)).mean()"}, "depends on accelerator.g"),
        ({"devices": 2, "loss": NEGATIVES}, "depends on torch.distributed.all_gather"),
    ],
)
def test_what_would_differ_from_accelerate_is_refused(arguments: Any, message: str) -> None:
    with pytest.raises((ValueError, RuntimeError), match=message):
        train(**arguments)


def test_a_distributed_sampler_gives_all_samples() -> None:
    accelerator = prepared(devices=2)[0]
    sampler = torch.utils.data.DistributedSampler[int](DATA, shuffle=False)  # type: ignore[arg-type]
    loader = accelerator.prepare(DataLoader(DATA, 2, sampler=sampler))  # type: ignore[arg-type]
    assert torch.equal(torch.cat(list(loader)), DATA)


def test_a_loop_without_epochs_is_refused() -> None:
    accelerator, model, _, loader = prepared()
    with pytest.raises(RuntimeError, match=r"for epoch in accelerator.epochs\(count\)"):
        accelerator.backward(model(next(iter(loader))).mean())


def test_an_optimizer_that_was_not_prepared_is_refused() -> None:
    accelerator = prepared()[0]
    optimizer = torch.optim.Adam(accelerator.prepare(nn.Linear(1, 1)).parameters())
    with pytest.raises(ValueError, match=f"{type(optimizer).__name__} trains a prepared model"):
        next(accelerator.epochs(1))


def test_a_script_that_trains_without_elastic_is_stopped_at_its_first_update() -> None:
    output = run(1, EXAMPLES / "torchrun_accelerate.py").finish(2)
    assert "trains without elastic" in output and "elastic.Accelerator" in output
    assert not Path("checkpoint.pt").exists()


def test_a_stored_job_resumes_in_its_epoch() -> None:
    """The fixture was stopped in its second epoch. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/accelerator.tar.gz")
    output = run(1, "loop.py").finish()
    assert "Resumed from step 5." in output
    resumed = torch.load("outcome.pt")
    Process(PYTHON, "loop.py").finish()
    assert_same(resumed, torch.load("outcome.pt"))
