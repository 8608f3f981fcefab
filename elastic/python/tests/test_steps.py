"""`elastic.steps`: the script's own loop."""

import copy
import difflib
import pickle
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from harness import EXAMPLES, PYTHON, SCRIPTS, Process, chaos, failures, run, weights
from torch import nn

LOOP = SCRIPTS / "own_loop.py"
SHORT = "--elastic.step_timeout_s=3"
DATA = torch.linspace(-1, 1, 32).view(8, 4)


def start(function: str = "steps", **options: Any) -> tuple[Any, Any]:
    import elastic

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(), nn.Linear(4, 1))
    job = model, torch.optim.Adam(model.parameters()), DATA, lambda model, x: model(x).mean()
    sizes = {"steps": 4, "global_batch_size": 4, "local_batch_size": 2, "seed": 0}
    return model, getattr(elastic, function)(*job, **sizes | options)


def test_a_save_in_a_body_has_the_tensors_from_before_it_or_is_torn() -> None:
    ema = nn.Linear(1, 1).requires_grad_(False)
    model, steps = start(state={"ema": ema})
    for step in steps:
        script, before = step._loop.script, [ema.bias.clone(), model[0].bias.detach().clone()]
        ema.bias.data += 1
        model[0].bias.data += step.step > 1
        script.state.watch_changes()
        assert script.is_torn() == (step.step == 2)
        script.list_state()
        saved = [script.state.tensors[name] for name in ("train_state.user.ema.bias", "0.bias")]
        assert all(map(torch.equal, saved, before)) == (step.step != 2)


@pytest.mark.parametrize("shard", [False, True])
def test_the_body_sees_the_weights_of_its_step_and_break_keeps_them(shard: bool) -> None:
    from tqdm import tqdm

    expected = start("fit", shard=shard, steps=2)[0].eval()
    (model, steps), numbers = start(shard=shard, step_zero=True), []
    for _, step in enumerate(tqdm(steps)):
        numbers.append(step.step)
        seen = [model.eval()(DATA), *step.map(model, [DATA]), model.state_dict()]
        torch.save([[p, p.detach(), p.t()[0], p.norm()] for p in model.parameters()], "read.pt")
        with step.whole_model():
            seen.append(model[0].weight.sum())
        if step.step == 2:
            break
    wanted = [expected(DATA)] * 2 + [expected.state_dict(), expected[0].weight.sum()]
    torch.testing.assert_close([*seen, model.state_dict()], [*wanted, wanted[2]], rtol=0, atol=0)
    read = [[p, p, p.t()[0], p.norm()] for p in expected.parameters()]
    torch.testing.assert_close(torch.load("read.pt"), read, rtol=0, atol=0)
    assert numbers == [0, 1, 2]
    with pytest.raises(RuntimeError, match="only in the body"):
        step.save()
    with pytest.raises(RuntimeError, match="iterated once"):
        list(steps)


def test_sharded_weights_give_their_values_in_their_dtype_on_every_path() -> None:
    reads: list[Any] = [repr, copy.deepcopy, lambda p: p.tolist(), lambda p: p.dtype]
    reads += [lambda p: p.data.numpy().copy(), lambda p: p[0].item() if p.dim() == 1 else p.T * 1]
    reads += [lambda p: torch.cat([p, p]), lambda p: pickle.loads(pickle.dumps(p))]
    found: list[Any] = []
    model, steps = start(shard=True, dtype=torch.bfloat16, steps=2)
    for step in steps:
        if step.step == 1:
            view = model[0].weight.data[1:, 2]
            with pytest.raises(RuntimeError, match="pass shard=False"):
                ThreadPoolExecutor().submit(view.sum).result()
        else:
            found = [read(p) for read in reads for p in model.parameters()]
            found += [view.clone(), *step.map(lambda _: model[0].bias.tolist(), [0])]
    expected = [read(p) for read in reads for p in model.parameters()]
    expected += [model[0].weight[1:, 2], model[0].bias.bfloat16().tolist()]
    for ours, true in zip(found, expected, strict=True):
        assert type(ours) is type(true)
        if isinstance(true, str | torch.dtype):
            assert ours == true
        else:
            torch.testing.assert_close(ours, true, rtol=0, atol=0)


def test_a_sharded_state_dict_can_be_kept_and_saved_by_a_thread() -> None:
    expected = start("fit", shard=True, steps=1)[0].state_dict()
    model, steps = start(shard=True, steps=2)
    for step in steps:
        if step.step == 1:
            ThreadPoolExecutor().submit(torch.save, model.state_dict(), "saved.pt").result()
            best = {name: value.cpu() for name, value in model.state_dict().items()}
            step.state["weights"] = dict(model.state_dict())
    torch.testing.assert_close([torch.load("saved.pt"), best], [expected] * 2, rtol=0, atol=0)


def test_a_sharded_loss_can_use_a_weight_as_a_template() -> None:
    import elastic

    def loss(model: Any, x: torch.Tensor) -> Any:
        weight = next(model.parameters())
        return model(x.type(weight.type()) + weight.data.new(1, 4).zero_()).mean()

    expected, model = start("fit", shard=True)[0], start()[0]
    sizes: Any = {"steps": 4, "global_batch_size": 4, "local_batch_size": 2, "seed": 0}
    elastic.fit(model, torch.optim.Adam(model.parameters()), DATA, loss, shard=True, **sizes)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_sharding_takes_over_an_optimizer_s_state() -> None:
    import elastic

    found = []
    for shard in (False, True):
        model = start()[0]
        optimizer = torch.optim.Adam(model.parameters(), 0.1)
        (model.eval()(DATA) - 9).square().sum().backward()
        optimizer.step()
        sizes: Any = {"steps": 2, "global_batch_size": 2, "local_batch_size": 2, "seed": 0}
        elastic.fit(model, optimizer, DATA, lambda model, x: model(x).mean(), shard=shard, **sizes)
        found.append(model.state_dict())
    torch.testing.assert_close(found[0], found[1])


def test_results_are_plain_data() -> None:
    values = [np.arange(3), torch.ones(0, 2), {"a": (torch.ones(2, 2).bfloat16().t(), 1)}]
    for step in start(steps=1)[1]:
        torch.testing.assert_close(step.map(lambda value: value, values), values)
        with pytest.raises(TypeError, match="a PosixPath cannot be sent"):
            step.once(Path)
    for value in (Counter("a"), torch.zeros(1 << 22)):
        with pytest.raises((TypeError, ValueError), match="step.state"):
            for step in start(steps=1)[1]:
                step.state["value"] = value


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (lambda model: nn.init.zeros_(model[0].weight), "read-only"),
        (lambda model: model[0].weight.data[1].zero_(), "read-only"),
        (lambda model: model.state_dict()["0.weight"][1].data.mul_(2), "read-only"),
        (lambda model: setattr(model[0].bias, "data", torch.ones(4)), "read-only"),
        (lambda model: model(DATA).sum().backward(), "cannot call backward"),
    ],
)
def test_a_misuse_of_sharded_weights_ends_the_loop(use: Any, message: str, capsys: Any) -> None:
    model, steps = start(shard=True)
    with pytest.raises(RuntimeError, match=message):
        for _ in steps:
            use(model)
    assert "finished" not in capsys.readouterr().out


def survives(kind: str, nodes: int, flags: list[str], *faults: str) -> str:
    quiet = Process(PYTHON, LOOP, kind, "quiet").finish()
    output = run(nodes, *flags, LOOP, "--", kind, "stormy", *faults).finish()
    assert all(Path("stormy", fault).exists() for fault in faults)
    assert weights(output) == weights(quiet) and "finished: step 7" in output
    assert re.findall("after the loop.*", output) == re.findall("after the loop.*", quiet)
    for step in range(1, 8):
        saved = [torch.load(f"{folder}/{step}.pt") for folder in ("quiet", "stormy")]
        torch.testing.assert_close(saved[0], saved[1], rtol=0, atol=0)
        assert saved[1][1]["state"][0]["step"] == step
    for sample in Path("stormy").glob("*.txt"):
        assert sample.read_text() == Path("quiet", sample.name).read_text()
    return output


def test_a_sharded_body_continues_through_kills_and_joins() -> None:
    output = survives("sharded", 2, ["--min-nodes=2"], "kill-map-2", "kill-once-4", "kill-other-5")
    assert Path("outputs/checkpoint/step-3").exists() and Path("stormy/5.txt").exists()
    assert len(re.findall(r" live +0 ", failures())) == 3, output


@pytest.mark.parametrize(
    ("kind", "nodes", "flags", "faults"),
    [
        ("replicated", 2, "--min-nodes=2", "kill-map-1 kill-once-2 kill-start-4 raise-main-5"),
        ("sharded", 3, "--min-nodes=3", "raise-map-1 kill-other-2 kill-main-4 kill-once-7"),
        ("sharded", 2, "--min-nodes=2 --elastic.peer_copies=off", "kill-map-5"),
        ("replicated", 1, "--checkpoint.interval=2", "kill-once-5"),
        ("sharded", 2, f"--min-nodes=2 {SHORT}", "work-once-2 hang-once-4"),
    ],
    ids=["replicated", "three", "rollback", "alone", "slow"],
)
def test_campaign_faults_in_the_body(kind: str, nodes: int, flags: str, faults: str) -> None:
    output = survives(kind, nodes, flags.split(), *faults.split())
    assert "hang" not in faults or len(re.findall(r" live +0 ", failures())) == 1, output


@pytest.mark.parametrize("faults", ["raise-main-2 raise-main-4", "raise-map-4 raise2-map-4"])
def test_campaign_an_exception_that_recurs_fails_the_job(faults: str) -> None:
    output = run(2, "--min-nodes=2", LOOP, "--", "sharded", "out", *faults.split()).finish(3)
    assert "after step 4: OSError: no answer" in output and "after the loop" not in output


def test_the_example_changes_at_most_15_lines() -> None:
    plain, ported = ((EXAMPLES / name).read_text() for name in ("nanogpt_plain.py", "nanogpt.py"))
    edits = difflib.SequenceMatcher(None, plain.splitlines(), ported.splitlines()).get_opcodes()
    assert sum(max(b - a, d - c) for tag, a, b, c, d in edits if tag != "equal") <= 15


def test_campaign_the_example_keeps_its_bits_and_its_best_checkpoint() -> None:
    Process(PYTHON, EXAMPLES / "nanogpt_plain.py").finish()
    plain = torch.load("ckpt.pt")
    quiet, best = Process(PYTHON, EXAMPLES / "nanogpt.py").finish(), torch.load("ckpt.pt")
    assert best["val_loss"] == pytest.approx(plain["val_loss"], rel=0.1)
    Path("ckpt.pt").unlink()
    assert weights(chaos("--duration=1h", EXAMPLES / "nanogpt.py")[1]) == weights(quiet)
    torch.testing.assert_close(torch.load("ckpt.pt"), best, rtol=0, atol=0)
