"""`elastic.Accelerator`. test_loops.py and test_generated.py compare it with DDP."""

import copy
import itertools
import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import accelerate
import habits  # noqa: F401
import pytest
import torch
from differential import assert_same, files
from harness import ELASTIC, EXAMPLES, PYTHON, ROOT, SCRIPTS, Process, failures, run, weights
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


def test_campaign_the_gpt2_loop_keeps_its_bits_and_its_files_through_two_kills() -> None:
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
    assert "total depends on" not in output


def prepared(**options: Any) -> tuple[Any, Any, Any, Any]:
    import elastic

    accelerator = elastic.Accelerator(**{"gradient_accumulation_steps": 2} | options)
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    parts = model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(DATA, 2)  # type: ignore[arg-type, var-annotated]
    return accelerator, *accelerator.prepare(*parts)


def train(
    after_backward: str = "",
    loss: str = "model(x).mean()",
    each_epoch: str = "",
    after_step: str = "",
    **options: Any,
) -> Any:
    accelerator, model, optimizer, loader = prepared(**options)
    for _ in accelerator.epochs(2):
        exec(each_epoch)
        for x in loader:  # noqa: B007
            with accelerator.accumulate(model):
                accelerator.backward(eval(loss))
                exec(after_backward)
                optimizer.step()
                exec(after_step)
                optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize("devices", [1, 2])
def test_a_named_backend_does_not_speed_up_the_schedule(devices: int) -> None:
    handler = accelerate.utils.InitProcessGroupKwargs(backend="gloo")
    accelerator, model, optimizer, loader = prepared(devices=devices, kwargs_handlers=[handler])
    scheduler = accelerator.prepare(torch.optim.lr_scheduler.LinearLR(optimizer.optimizer))
    for _ in accelerator.epochs(1):
        for x in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(x).mean())
                optimizer.step()
                scheduler.step()
    assert scheduler.scheduler.last_epoch == devices * accelerator.completed_steps == 4


DRAWS = SAVES_AT_THE_END.replace("total = 0", "total = 0; print('draws', torch.rand(1).item())")


def test_an_epoch_s_start_draws_the_same_numbers_with_and_without_an_agent() -> None:
    Path("train.py").write_text(DRAWS)
    Path("model.pt.killed").mkdir()
    outputs = Process(PYTHON, "train.py").finish(), run(1, "train.py").finish()
    alone, in_job = (re.findall("draws .*", output) for output in outputs)
    assert alone == in_job and len(set(alone)) == 2


def test_dividing_by_completed_steps_gets_a_hint() -> None:
    Path("train.py").write_text(
        SAVES_AT_THE_END.replace("loss.item()", "1 / accelerator.completed_steps")
    )
    hint = "completed_steps is 0 until the first step ends"
    assert hint in Process(PYTHON, "train.py").finish(1)
    assert hint in run(1, "train.py").finish(3)


EARLY = "accelerator.check_trigger(); "
LOWER_RATE = "optimizer.param_groups[0]['lr'] /= 2"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"megatron_lm_plugin": True}, "megatron_lm_plugin: .* `elastic torchrun`"),
        ({"devices": 2, "dataloader_config": SPLIT}, "split_batches"),
        ({"after_backward": "accelerator.once(print)"}, "in the middle of a step"),
        ({"after_backward": "accelerator.backward(model(x).mean())"}, "needs a new batch"),
        ({"after_backward": EARLY + LOWER_RATE}, "make those calls after optimizer.step"),
        ({"after_backward": EARLY + "model.bias.grad = None"}, "make those calls after"),
        ({"after_backward": EARLY + "model.bias.grad.mul_(2)"}, "make those calls after"),
        ({"after_backward": "model.bias.grad.mul_(2)", "shard": True}, "no rank has a whole one"),
        ({"shard": True, "units": ["Block"]}, "no module of class Block"),
        ({"loss": "model(x).mean() / accelerator.num_items_in_batch"}, "needs count_items="),
        ({"each_epoch": "accelerator.gradient_accumulation_steps = 4"}, "cannot change"),
        ({"gradient_accumulation_steps": 1, "gradient_accumulation_plugin": ACROSS}, "sync_with"),
        ({"devices": 2, "loss": "accelerator.gather(model(x)).mean()"}, "depends on accelerator.g"),
        ({"devices": 2, "loss": NEGATIVES}, "depends on torch.distributed.all_gather"),
    ],
)
def test_what_would_differ_from_accelerate_is_refused(arguments: Any, message: str) -> None:
    with pytest.raises((ValueError, RuntimeError), match=message):
        train(**arguments)


GATHERED = "accelerator.gather(torch.ones(())).sum() / accelerator.num_processes"
SHARE = "DATA[accelerator.process_index :: accelerator.num_processes]"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"after_backward": "nn.utils.clip_grad_norm_(model.parameters(), 3)"}, "where it is zero"),
        ({"after_backward": "accelerator.clip_grad_norm_(model.parameters(), 3)"}, "whole step"),
        ({"after_backward": "accelerator.save_state('out')"}, "save_state does nothing"),
        ({"loss": "optimizer.zero_grad() or model(x).mean()"}, "drops all but the last batch"),
        ({"devices": 2, "each_epoch": GATHERED}, "gather returns this rank's values"),
        ({"devices": 2, "each_epoch": SHARE}, "Do not divide data or work"),
        ({"devices": 2, "each_epoch": "accelerator.reduce(DATA)"}, "reduce returns this rank's"),
    ],
)
def test_what_cannot_be_the_same_gets_a_warning(arguments: Any, message: str, capfd: Any) -> None:
    train(**arguments)
    assert message in capfd.readouterr().err


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("model.bias.data.add_(1)", "<string>:1: the loop changes the weights"),
        ("model.bias.data = model.bias.data / 2", "the loop changes the weights"),
        (LOWER_RATE, "the loop changes the learning rate"),
    ],
)
def test_a_change_for_each_batch_is_refused(change: str, message: str) -> None:
    with pytest.raises(TypeError, match=f"{message}.* under `if accelerator.sync_gradients:`"):
        train(change)
    train(f"if accelerator.sync_gradients: {change}")


@pytest.mark.parametrize(
    "change",
    [
        "model.bias.data.clamp_(-0.45, 0.45)",
        "model.bias.data.clamp_(-0.01, 0.01)",
        "model.bias.data = model.bias.data.clamp(-0.45, 0.45)",
        "optimizer.param_groups[0]['lr'] = accelerator.completed_steps // 2 * 0.1 or 0",
    ],
)
def test_a_change_without_further_effect_is_that_of_one_a_step(change: str, capfd: Any) -> None:
    guarded = train(after_step=f"if accelerator.sync_gradients: {change}")
    assert_same(train(after_step=change), guarded, tolerance=0)
    assert not torch.equal(guarded["bias"], train()["bias"])
    assert "warning" not in capfd.readouterr().err


@pytest.mark.parametrize("is_registered", [False, True])
def test_an_average_for_each_batch_is_refused_but_a_log_is_not(is_registered, capfd: Any) -> None:
    accelerator, model, optimizer, loader = prepared()
    ema, log = copy.deepcopy(model).requires_grad_(False), Counts()
    accelerator.register_for_checkpointing(log, *[ema] * is_registered)
    with pytest.raises(TypeError, match="changes (a Linear|ema.bias) for each batch"):
        for _ in accelerator.epochs(1):
            for x in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(x).mean())
                    optimizer.step()
                log.values.append(1)
                ema.bias.lerp_(model.bias.detach(), 0.01)
    assert "a Counts depends on the batches of one rank" in capfd.readouterr().err


def test_a_registered_log_of_a_fixed_length_only_gets_a_warning(capfd: Any) -> None:
    accelerator, model, optimizer, loader = prepared()
    log = Counts()
    log.values += [0.0]
    accelerator.register_for_checkpointing(log)
    for _ in accelerator.epochs(2):
        for x in loader:
            with accelerator.accumulate(model):
                accelerator.backward(loss := model(x).mean())
                optimizer.step()
            log.values[0] = loss.item()
    assert "a Counts depends on the batches of one rank" in capfd.readouterr().err


EACH_BATCH = """
import torch, elastic
accelerator = elastic.Accelerator(devices=1, gradient_accumulation_steps=2)
model = torch.nn.Linear(1, 1)
parts = torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.ones(20, 1))
model, optimizer, loader = accelerator.prepare(model, *parts)
for epoch in accelerator.epochs(1):
    for x in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(x).mean())
            optimizer.step()
            optimizer.param_groups[0]["lr"] *= 0.9
"""


def test_campaign_a_change_for_each_batch_is_refused_if_each_rank_has_one_batch() -> None:
    Path("train.py").write_text(EACH_BATCH)
    output = run(2, "--min-nodes=2", "--metrics.log_freq=1", "train.py").finish(3)
    assert "the loop changes the learning rate" in output and not re.search(r"step +3/", output)


def run_file(code: str, **variables: object) -> None:
    """The checks that read the source need a file."""
    file = Path("train.py").absolute()
    file.write_text(code)
    exec(compile(code, file, "exec"), {"torch": torch, "DATA": DATA, **variables})


ENUMERATES = """
accelerator, model, optimizer, loader = parts
for epoch in accelerator.epochs(1):
    for index, x in enumerate(loader):
        loss = model(x).mean()
        done = epoch * len(loader) + index
        {}
        accelerator.backward(loss)
        optimizer.step()
        loss = loss.item() / (index + 1)
"""


@pytest.mark.parametrize(
    "use",
    [
        "for group in optimizer.param_groups: group['lr'] = 1 / (1 + done)",
        "loss *= min(1, done / 9)",
        "scheduler.step(epoch + index / len(loader))",
        "lr_sched.adjust_learning_rate(optimizer, done)",
    ],
)
def test_an_update_that_follows_the_index_of_enumerate_is_refused(use: str) -> None:
    with pytest.raises(ValueError, match=r"train.py:\d: the update depends on index"):
        run_file(ENUMERATES.format(use), parts=prepared(gradient_accumulation_steps=1))


@pytest.mark.parametrize(
    "use",
    [
        "loss = loss.to(non_blocking=index == 0); print(done, optimizer.param_groups[0]['lr'])",
        "loss = (lambda loss, step: loss)(loss, done)",
        "loss = sum(loss * index for index in range(3))",
        "for index in range(3): loss = loss * index",
    ],
)
def test_the_index_of_enumerate_may_be_logged(use: str) -> None:
    run_file(ENUMERATES.format(use), parts=prepared(gradient_accumulation_steps=1))


@pytest.mark.parametrize(
    "code",
    [
        "rows = DATA[accelerator.process_index :: accelerator.num_processes]",
        "rows = rows.shard(\n  accelerator.num_processes,\n  index=accelerator.process_index)",
        "rows = rows.shard(len(DATA), accelerator.process_index)",
        "rank, size = torch.distributed.get_rank(), 2\nrows = DATA.chunk(size)[rank]",
    ],
)
def test_data_that_is_divided_by_the_rank_is_refused(code: str) -> None:
    rows = SimpleNamespace(shard=lambda *_, **__: None)
    with pytest.raises(ValueError, match="divides data by the rank.* all of the data"):
        run_file(code, accelerator=prepared(devices=2)[0], rows=rows)
    run_file(
        code.replace("torch.distributed.get_rank()", "0"), accelerator=prepared()[0], rows=rows
    )


def test_other_uses_of_the_rank_get_no_warning(capfd: Any) -> None:
    code = """
print(f"{accelerator.process_index} of {accelerator.num_processes}")
torch.utils.data.DistributedSampler(DATA, accelerator.num_processes, accelerator.process_index)
if torch.distributed.get_rank() == 0:
    seed = 1 + accelerator.process_index
"""
    run_file(code, accelerator=prepared(devices=2)[0])
    assert "warning" not in capfd.readouterr().err
    run_file("gpu = '0,1'.split(',')[one.process_index]", one=prepared(devices=2)[0])


def test_a_change_that_cannot_be_undone_is_refused() -> None:
    with pytest.raises(TypeError, match="changes the weights .* elastic cannot undo that"):
        train(loss="model.bias.data.add_(1) + model(x).mean()")


def test_a_look_at_a_batch_is_named_and_keeps_the_code_after_it(capfd: Any) -> None:
    accelerator, model, optimizer, loader = prepared()
    modes = set()
    for _ in accelerator.epochs(2):
        next(iter(loader))
        model.train()
        for x in loader:
            with accelerator.accumulate(model):
                modes.add(model.training)
                accelerator.backward(model(x).mean())
                optimizer.step()
                optimizer.zero_grad()
        model.eval()
    assert modes == {True}
    assert re.search(r"test_accelerator.py:\d+: .* To look at a batch", capfd.readouterr().err)


@pytest.mark.parametrize("has_grad", [False, True])
def test_evaluating_a_second_loader_keeps_its_place_in_training(has_grad: bool) -> None:
    accelerator, model, optimizer, loader = prepared(gradient_accumulation_steps=1)
    second = accelerator.prepare(DataLoader(range(8), shuffle=True))
    batches, seen = iter(second), []
    for _ in accelerator.epochs(1):
        for x in loader:
            seen.append(int(next(batches)))
            accelerator.backward(model(x).mean())
            optimizer.step()
            with torch.set_grad_enabled(has_grad):
                assert len(list(second)) == 8
    assert sorted(seen) == list(range(8))


def test_an_ordinary_loop_gets_no_warning(capfd: Any) -> None:
    train(devices=2, gradient_accumulation_steps=1, after_backward=LOWER_RATE)
    assert "warning" not in capfd.readouterr().err


def test_sums_and_indices_of_iterations_are_named(capfd: Any) -> None:
    accelerator, model, optimizer, loader = prepared(devices=2)
    other = itertools.cycle(accelerator.prepare(DataLoader(DATA[:4], 2)))
    first = accelerator.prepare(DataLoader(DATA, 1))

    def one_epoch() -> None:
        total = early = 0.0
        for index, (_, x) in enumerate(zip(first, loader, strict=False)):
            with accelerator.accumulate(model):
                loss = model(x + next(other)).mean()
                early += loss.item()
                accelerator.backward(loss)
                optimizer.step()
            total += index * loss.item()

    for _ in accelerator.epochs(1):
        one_epoch()
    warnings = capfd.readouterr().err
    for part in (
        "total depends on",
        "early depends on",
        "index counts",
        "as itertools.cycle",
        "read across iterations",
    ):
        assert re.search(rf"test_accelerator.py:\d+: .*{part}", warnings), warnings


def test_a_short_step_reports_its_mean_over_tokens() -> None:
    accelerator, model, optimizer, loader = prepared(gradient_accumulation_steps=3, count_items=len)
    losses = []
    for _ in accelerator.epochs(0, 1):
        for x in loader:
            with accelerator.accumulate(model):
                total = (model(x) * 0 + 1).sum()
                accelerator.backward(total / accelerator.num_items_in_batch * 3)
                optimizer.step()
            losses += [accelerator.step_loss] * accelerator.sync_gradients
    assert losses == pytest.approx([1, 1, 1])


def test_reading_ahead_is_refused_with_its_replacement() -> None:
    accelerator, *_, loader = prepared()
    with pytest.raises(RuntimeError, match="cannot read ahead.* count_items="):
        for _ in accelerator.epochs(1):
            list(loader)


@pytest.mark.parametrize("shard", [False, True])
@pytest.mark.parametrize("layers", [1, 2])
@pytest.mark.parametrize("steps", [False, True])
def test_a_plain_backward_is_refused_with_its_replacement(shard, layers, steps) -> None:
    import elastic

    accelerator = elastic.Accelerator(shard=shard)
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(layers)))
    parts = model, torch.optim.SGD(model.parameters()), DataLoader(DATA, 2)
    model, optimizer, loader = accelerator.prepare(*parts)
    with pytest.raises(RuntimeError, match=r"call accelerator.backward\(loss\) instead") as raised:
        for _ in accelerator.epochs(1):
            for x in loader:
                model(x).mean().backward()
                if steps:
                    optimizer.step()
                    optimizer.zero_grad()
    assert not re.search("shard=|count_items", str(raised.value))


def test_a_plain_backward_after_the_accelerator_s_gets_the_same_advice() -> None:
    from _elastic.launch import advice_for

    with pytest.raises(RuntimeError) as raised:
        train("model(x).mean().backward()", gradient_accumulation_steps=1)
    assert "call accelerator.backward(loss) instead" in advice_for(raised.value)


def test_a_prepared_teacher_may_be_torchscript() -> None:
    found = []
    for convert in (lambda module: module, torch.jit.script):
        accelerator, model, optimizer, loader = prepared()
        teacher = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1)).eval().requires_grad_(False)
        teacher = accelerator.prepare(convert(teacher))
        for _ in accelerator.epochs(2):
            for x in loader:
                with accelerator.accumulate(model):
                    accelerator.backward((model(x) - teacher(x)).square().mean())
                    optimizer.step()
                    optimizer.zero_grad()
        found.append(model.state_dict())
    assert_same(*found)


def test_a_gradient_penalty_still_needs_a_model_that_is_not_sharded() -> None:
    import elastic

    accelerator = elastic.Accelerator(shard=True)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    parts = model, torch.optim.SGD(model.parameters()), DataLoader(DATA, 2)
    model, _, loader = accelerator.prepare(*parts)
    with pytest.raises(RuntimeError, match="pass shard=False"):
        for _ in accelerator.epochs(1):
            for x in loader:
                torch.autograd.grad(model(x.requires_grad_()).sum(), x)


@pytest.mark.parametrize("shard", [False, True])
def test_clipping_in_the_loop_has_the_bits_of_max_norm(shard: bool) -> None:
    options = {"gradient_accumulation_steps": 1, "devices": 3, "shard": shard}
    declared = train(max_norm=0.3, **options)
    called = train("accelerator.clip_grad_norm_(model.parameters(), 0.3)", **options)
    assert_same(called, declared, tolerance=0)
    assert not torch.equal(called["bias"], train(**options)["bias"])


def test_a_plugin_asks_for_sharding(monkeypatch: pytest.MonkeyPatch) -> None:
    import elastic

    monkeypatch.setattr(os, "environ", os.environ.copy())
    fsdp = accelerate.FullyShardedDataParallelPlugin
    assert elastic.Accelerator(fsdp_plugin=fsdp()).shard
    assert not elastic.Accelerator(fsdp_plugin=fsdp(sharding_strategy="NO_SHARD")).shard
    zero = {"zero_stage": 3, "gradient_clipping": 0.5, "gradient_accumulation_steps": 3}
    made = elastic.Accelerator(deepspeed_plugin=accelerate.DeepSpeedPlugin(**zero))
    assert (made.shard, made.max_norm, made.gradient_accumulation_steps) == (True, 0.5, 3)


def test_a_prepared_model_is_saved_only_once_it_has_changed() -> None:
    accelerator, model, optimizer, loader = prepared(gradient_accumulation_steps=1)
    teacher, saved = accelerator.prepare(nn.Linear(4, 1)), []
    for epoch in accelerator.epochs(2):
        teacher.bias.data += epoch
        for x in loader:
            accelerator.backward(model(x).mean())
            optimizer.step()
        entries = accelerator._driver.script.list_state()[1]
        saved.append(sum("optional" in entry.name for entry in entries))
    assert saved == [0, 2]


class Counts:
    def __init__(self) -> None:
        self.values = [0] * 100

    def state_dict(self) -> dict[str, Any]:
        return {"values": self.values}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.values = state["values"]


def test_an_iteration_that_ends_no_step_leaves_no_trace() -> None:
    accelerator, model, optimizer, loader = prepared(devices=4, gradient_accumulation_steps=1)
    teacher, held_out = accelerator.prepare(nn.Linear(4, 1), DataLoader(DATA, 4))
    rate, settings, compiled_calls = 0.5, locals(), []

    def backend(graph: Any, _: Any) -> Any:
        return lambda *inputs: compiled_calls.append(1) or graph(*inputs)

    def logged(batches: Any) -> Iterator[Any]:
        yield from batches

    double = torch.compile(lambda x: x * 2, backend=backend)
    teacher.bias.data.zero_()
    teacher.register_buffer("center", torch.zeros(1))
    accelerator.register_for_checkpointing(counts := Counts())
    for _ in accelerator.epochs(1):
        next(iter(loader))
        optimizer.param_groups[0]["lr"] = rate
        for x in loader:
            teacher.bias.data.add_(1)
            assert len([*logged(held_out)]) == 4 and settings["rate"] == 0.5
            accelerator.backward(model(x).mean())
            optimizer.step()
            double(x)
            teacher.center = teacher.center + 1
            counts.values[50] += 1
    assert (teacher.bias.item(), optimizer.param_groups[0]["lr"]) == (2, 0.5)
    assert teacher.center.item() == counts.values[50] == len(compiled_calls) == 2


def test_a_load_gives_counters_their_saved_or_initial_values() -> None:
    accelerator, model, optimizer, loader = prepared(gradient_accumulation_steps=1)
    scale, bad_steps, saved = 1.0, 0, []
    for _ in accelerator.epochs(1):
        scale /= 2
        tracker = accelerator._driver.script.tracker
        for x in loader:
            accelerator.backward(model(x).mean())
            optimizer.step()
            saved.append(tracker.state_dict())
            bad_steps += 1
        scale = 7.0
        tracker.load_state_dict(saved[0])
    assert (scale, bad_steps) == (0.5, 0)


SHARDED = """
import os, sys, torch, elastic
from torch import nn
class Block(nn.Linear):
    def forward(self, x):
        is_due = accelerator.completed_steps == 3 and self is model[1] and os.getenv("KILL")
        if is_due and not accelerator.is_main_process and not os.path.exists("killed"):
            os.mkdir("killed")
            os.kill(os.getpid(), 9)
        return super().forward(x).tanh()
accelerator = elastic.Accelerator(shard=True, devices=4, mixed_precision="bf16")
# That module needs a library which such a script may not have.
assert "elastic._hf.setup" not in sys.modules
model = nn.Sequential(*(Block(4, 4) for _ in range(4)))
parts = torch.optim.AdamW(model.parameters()), torch.utils.data.DataLoader(torch.randn(24, 4))
model, optimizer, loader = accelerator.prepare(model, *parts)
for epoch in accelerator.epochs(1):
    for x in loader:
        accelerator.backward(model(x).square().mean())
        optimizer.step()
        if accelerator.sync_gradients and accelerator.is_main_process:
            print("step", accelerator.completed_steps, "in process", os.getpid())
"""


def test_a_sharded_loop_survives_a_peer_that_dies_under_its_forward_pass() -> None:
    Path("train.py").write_text(SHARDED)
    output = run(2, "--min-nodes=2", "--parallelism.sharding=fsdp", "train.py", KILL="1").finish()
    steps, processes = zip(*re.findall(r"step (\d) in process (\d+)", output), strict=True)
    assert Path("killed").exists() and "".join(steps) == "123456" and len(set(processes)) == 1
    assert weights(output) == weights(Process(PYTHON, "train.py").finish())


REHEARSED = """
import os, time, torch, elastic
accelerator = elastic.Accelerator(devices=2)
model = torch.nn.Linear(1, 1)
parts = model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.ones(200, 1))
model, optimizer, loader = accelerator.prepare(*parts)
# The position in a file is not training state.
hidden = os.open(__file__, os.O_RDONLY)
for epoch in accelerator.epochs(1):
    for index, x in enumerate(loader):
        assert index >= 0
        factor = 1 + os.lseek(hidden, 0, os.SEEK_CUR) if os.getenv("HIDDEN") else 1
        accelerator.backward(model(x).mean() * factor)
        optimizer.step()
        if accelerator.sync_gradients:
            os.read(hidden, 1)
            time.sleep(0.05)
"""


def test_campaign_a_rehearsal_names_the_first_step_that_differs() -> None:
    Path("train.py").write_text(REHEARSED)
    command = ELASTIC, "chaos", "train.py", "--json=out.json"
    assert "verdict: pass" in Process(*command).finish()
    output = Process(*command, HIDDEN="1").finish(1)
    faults = json.loads(Path("out.json").read_text())["faults"]
    assert [(one["kind"], one["took_effect"]) for one in faults] == [
        ("stop", True),
        ("preempt", True),
        ("stop", True),
    ]
    step = faults[0]["step"]
    assert re.search(r"the run warned:\n.*train.py:\d+: index counts", output), output
    assert f"first differs at step {step + 1}, after stop at step {step}" in output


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


@pytest.mark.parametrize("name", ["accelerator", "accelerator-teacher", "accelerator-slots"])
def test_a_stored_job_resumes_in_its_epoch(name: str) -> None:
    """Each fixture was stopped in its second epoch. Never record one again.

    The second also has a teacher, counters and the position of another loader. The third has
    each form of a saved variable.
    """
    shutil.unpack_archive(ROOT / f"chaos-tests/released/{name}.tar.gz")
    output = run(1, "loop.py").finish()
    assert "Resumed from step 5." in output
    resumed = torch.load("outcome.pt")
    Process(PYTHON, "loop.py").finish()
    assert_same(resumed, torch.load("outcome.pt"))
