"""`elastic.fit` in one process."""

import copy
import itertools
import os
import random
import re
import resource
import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch
from counter import Counter
from torch import Tensor, nn


def fit(**changes: Any) -> None:
    import elastic

    model = changes.setdefault("model", nn.Linear(2, 1))
    defaults: dict[str, Any] = {
        "optimizer": torch.optim.SGD(model.parameters()),
        "data": torch.ones(8, 2),
        "loss": lambda model, batch: model(batch).mean(),
        "steps": 20,
        "global_batch_size": 6,
        "local_batch_size": 2,
    }
    elastic.fit(**defaults | changes)


def test_losses_follow_a_plain_loop_and_an_epoch_has_each_sample_once(capsys: Any) -> None:
    __import__("elastic")
    torch.manual_seed(0)
    inputs, targets = torch.randn(40, 5, 8), torch.randint(-1, 4, (40, 5))
    model = nn.ModuleList(nn.Linear(8, 4) for _ in range(7))
    plain, seen = copy.deepcopy(model), []

    def loss(model: nn.ModuleList, batch: Tensor) -> tuple[Tensor, Tensor]:
        seen.extend(batch.tolist())
        logits = torch.cat([model[int(i) % 7](inputs[i]) for i in batch])
        labels = targets[batch].flatten()
        return nn.functional.cross_entropy(logits, labels, ignore_index=-1), (labels >= 0).sum()

    def setup(model: nn.Module) -> dict[str, Any]:
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
        return {"optimizer": optimizer, "scheduler": torch.optim.lr_scheduler.LinearLR(optimizer)}

    steps: list[Any] = []
    fit(
        model=model,
        data=range(40),
        loss=loss,
        max_norm=0.5,
        on_step=steps.append,
        seed=0,
        **setup(model),
    )
    assert "warning" not in capsys.readouterr().err
    order = torch.tensor(seen[-120:])
    assert order.view(3, 40).sort().values.tolist() == [list(range(40))] * 3
    optimizer, scheduler = setup(plain).values()
    for step, batch in zip(steps, order.view(20, 6), strict=True):
        expected = loss(plain, batch)[0]
        torch.autograd.backward(expected)
        norm = nn.utils.clip_grad_norm_(plain.parameters(), 0.5).item()
        assert (step.loss, step.grad_norm) == pytest.approx((expected.item(), norm), abs=1e-5)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()


def test_batch_norm_moves_once_a_step_and_validation_is_in_eval_mode(capsys: Any) -> None:
    model, held_out = nn.BatchNorm1d(2), torch.arange(10.0).view(5, 2)
    fit(model=model, validation=held_out, validation_freq=3)
    assert model.state_dict()["running_mean"].tolist() == pytest.approx([1 - 0.9**20] * 2)
    assert model.num_batches_tracked == 20
    reported = float(capsys.readouterr().out.split("validation loss")[1].split()[0])
    assert reported == pytest.approx(model.eval()(held_out).mean().item(), abs=1e-4)


def test_a_loss_that_stays_high_ends_the_training() -> None:
    model = nn.Linear(2, 1)
    nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, maximize=True)
    with pytest.raises(RuntimeError, match="training diverged: the loss had fallen to"):
        fit(model=model, optimizer=optimizer, steps=90)


@pytest.mark.parametrize("shard", [False, True])
def test_a_final_validation_loss_that_is_not_finite_is_a_divergence(shard: bool) -> None:
    ended: list[bool] = []
    with pytest.raises(RuntimeError, match="not finite from step 20 to step 20"):
        fit(
            validation=torch.full((2, 2), torch.nan), shard=shard, on_end=lambda: ended.append(True)
        )
    assert not ended


def test_validation_data_without_targets_has_loss_zero(capsys: Any) -> None:
    def loss(model: nn.Module, batch: Tensor) -> tuple[Tensor, Tensor]:
        return model(batch).mean(), batch.count_nonzero()

    fit(loss=loss, validation=torch.zeros(2, 2))
    assert "validation loss 0.00000" in capsys.readouterr().out


def test_a_sharded_model_ends_with_either_kind_of_digest_or_both(
    capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    from _elastic import native

    model, solo = nn.Linear(2, 1), native.Solo

    def lines(kind: str) -> list[str]:
        key = f"--elastic.final_digest={kind}"
        monkeypatch.setattr(native, "Solo", lambda keys: solo([*keys, key]))
        fit(model=copy.deepcopy(model), shard=True, steps=2)
        return re.findall("weights .*", capsys.readouterr().out)

    [checksum], [sha256] = lines("checksum"), lines("auto")
    assert re.fullmatch(r"weights checksum \w{16} weights sha256 \w{64}", f"{checksum} {sha256}")
    assert lines("both") == [checksum, sha256]


# What a script does to its model and optimizer during training, and the error's start.
CHANGES: dict[str, Callable[[Any, Any], object]] = {
    "0.weight was unfrozen": lambda model, _: model[0].weight.requires_grad_(),
    "1.bias was replaced": lambda model, _: setattr(model[1], "bias", nn.Parameter(torch.ones(1))),
    "0.bias was added": lambda model, optimizer: optimizer.add_param_group(
        {"params": [model[0].bias]}
    ),
    "1.bias was removed from the optimizer": lambda _, of: of.param_groups[0]["params"].pop(),
    "1.bias was moved": lambda _, of: of.add_param_group(
        {"params": [of.param_groups[0]["params"].pop()]}
    ),
}


@pytest.mark.parametrize("shard", [False, True])
@pytest.mark.parametrize(
    ("where", "change"),
    [("after_update", change) for change in CHANGES]
    + [
        (where, "0.weight was unfrozen")
        for where in ("after_validation", "on_start", "on_step", "on_validation", "loss")
    ],
)
def test_the_trained_parameters_cannot_change(where: str, change: str, shard: bool) -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 1))
    optimizer = torch.optim.SGD([model.get_parameter("0.weight"), *model[1].parameters()])

    def callback(*_: object) -> None:
        CHANGES[change](model, optimizer)

    def loss(model: nn.Module, batch: Tensor) -> Any:
        callback()
        return model(batch).mean()

    job = {"model": model, "optimizer": optimizer, "validation": torch.ones(2, 2), "shard": shard}
    with pytest.raises(RuntimeError, match=f"^{change} .* learning rate"):
        fit(**job, steps=1, **{where: loss if where == "loss" else callback})


def test_a_micro_batch_reuses_the_pages_of_the_one_before() -> None:
    faults = []

    def loss(model: nn.Module, batch: Tensor) -> Any:
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        activations = [b"1" * (1 << 20) for _ in range(100)]
        faults.append(resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before)
        return model(batch).mean() * len(activations)

    fit(loss=loss, steps=2)
    # They have 25,600 pages.
    assert faults[-1] < 2_000, faults


def test_a_loss_may_freeze_a_parameter() -> None:
    def loss(model: Any, batch: Tensor) -> Any:
        model.bias.requires_grad_(False)
        return model(batch).mean()

    model = nn.Linear(2, 1)
    before = copy.deepcopy(model)
    fit(model=model, loss=loss, steps=2)
    assert torch.equal(model.bias, before.bias) and not torch.equal(model.weight, before.weight)


def test_on_end_may_freeze_the_model() -> None:
    model = nn.Linear(2, 1)
    fit(model=model, steps=1, on_end=lambda: model.requires_grad_(False))


def test_a_hook_that_a_forward_pass_installs_once_does_not_pile_up(capsys: Any) -> None:
    def loss(model: Any, batch: Tensor) -> Any:
        if not hasattr(model, "is_hooked"):
            model.is_hooked = True
            model.register_forward_hook(lambda module, inputs, output: output * 2)
        return model(batch).mean()

    fit(loss=loss)
    assert "hidden state" not in capsys.readouterr().err


def test_hidden_state_is_reported(capsys: Any) -> None:
    calls = itertools.count()
    fit(loss=lambda model, batch: model(batch).mean() * next(calls))
    assert "hidden state" in capsys.readouterr().err


def test_several_optimizers_follow_a_plain_loop() -> None:
    model = nn.Linear(2, 2)
    plain = copy.deepcopy(model)

    def setup(model: nn.Linear) -> dict[str, Any]:
        both = [torch.optim.SGD([model.weight], 0.1, 0.9), torch.optim.AdamW([model.bias], 0.1)]
        schedulers = [torch.optim.lr_scheduler.StepLR(one, 3, 0.5) for one in both]
        return {"optimizer": both, "scheduler": schedulers}

    fit(model=model, loss=lambda model, batch: model(batch).square().mean(), **setup(model))
    parts = setup(plain)
    for _ in range(20):
        plain.zero_grad()
        plain(torch.ones(1, 2)).square().mean().backward()
        for part in parts["optimizer"] + parts["scheduler"]:
            part.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_code_without_its_usual_effect_is_named(capsys: Any) -> None:
    model = nn.Linear(2, 1)
    fit(model=model, optimizer=torch.optim.SGD([model.bias]))
    fit(data=Counter(50, 1), collate_fn=lambda rows: torch.ones(2), global_batch_size=16, steps=1)
    warnings = capsys.readouterr().err
    assert "1 shards for 8 micro-batches" in warnings
    assert "no optimizer of fit has weight" in warnings


def batches_of(**changes: Any) -> list[list[Any]]:
    """The rows of each step, with a random number from each forward pass."""
    steps: list[list[Any]] = []
    rows: list[Any] = []

    def loss(model: nn.Module, batch: list[Any]) -> Any:
        rows.extend((row, torch.rand(()).item()) for row in batch)
        return model(torch.ones(2)).mean()

    def on_step(info: Any) -> None:
        steps.append(rows[-info.tokens :])

    fit(**{"loss": loss, "collate_fn": list, "on_step": on_step} | changes)
    return steps


def rows_of(steps: list[list[Any]]) -> list[Any]:
    return [row for step in steps for row, _ in step]


def test_each_epoch_starts_a_step_and_has_each_sample_once() -> None:
    steps = batches_of(data=range(13), steps=None, epochs=2)
    assert list(map(len, steps)) == [6, 6, 1] * 2
    first, second = rows_of(steps[:3]), rows_of(steps[3:])
    assert sorted(first) == sorted(second) == list(range(13)) and first != second
    ordered = batches_of(data=range(13), epochs=2, shuffle=False, drop_last=True)
    assert rows_of(ordered) == list(range(12)) * 2


@pytest.mark.filterwarnings("ignore:`torch.jit")
@pytest.mark.parametrize("shard", [False, True])
@pytest.mark.parametrize("is_traced", [False, True])
def test_a_torchscript_submodule_is_refused_by_name(shard: bool, is_traced: bool) -> None:
    inner = nn.Linear(2, 2).requires_grad_(False)
    inner = torch.jit.trace(inner, torch.ones(2)) if is_traced else torch.jit.script(inner)
    model = nn.Sequential(nn.Linear(2, 2))
    model.add_module("features", inner)
    with pytest.raises(TypeError, match="the submodule 'features' of the model is TorchScript"):
        fit(model=model, shard=shard)


def test_an_optimizer_with_its_own_form_of_state_dict_is_refused_by_name() -> None:
    class Lookahead(torch.optim.SGD):
        def state_dict(self) -> Any:
            return {"inner": super().state_dict()}

    model = nn.Linear(2, 1)
    with pytest.raises(TypeError, match=r"Lookahead.state_dict\(\) lacks"):
        fit(model=model, optimizer=Lookahead(model.parameters()))


def test_the_seed_changes_the_run_and_loader_workers_do_not() -> None:
    def collate(rows: list[int]) -> list[Any]:
        return [(row, random.random(), torch.rand(()).item(), os.getpid()) for row in rows]

    def run(**changes: Any) -> tuple[list[Any], set[int]]:
        steps = batches_of(data=range(13), collate_fn=collate, steps=5, **changes)
        rows = [row for step in steps for row in step]
        return [(row[:3], noise) for row, noise in rows], {row[3] for row, _ in rows}

    (alone, _), (ahead, loaders) = run(seed=1), run(seed=1, num_workers=2)
    assert alone == ahead and len(loaders - {os.getpid()}) == 2 == len(loaders)
    assert [row[0] for row, _ in alone] != [row[0] for row, _ in run(seed=2)[0]]


@pytest.mark.parametrize("shards", [1, 2, 7])
def test_a_stream_gives_each_sample_once_an_epoch(shards: int) -> None:
    alone = batches_of(data=Counter(50, shards), steps=99, epochs=2, shuffle=4)
    assert alone == batches_of(
        data=Counter(50, shards), steps=99, epochs=2, shuffle=4, num_workers=1
    )
    rows = rows_of(alone)
    assert sorted(rows[:50]) == sorted(rows[50:]) == list(range(50)) and rows[:50] != rows[50:]
    assert len(alone) <= 2 * 11


def test_campaign_streams_of_the_datasets_library() -> None:
    import datasets

    rows = datasets.Dataset.from_dict({"id": list(range(300))}).to_iterable_dataset(5)
    steps = batches_of(data=rows.map(dict), steps=999, epochs=2, shuffle=16, num_workers=2)
    ids = [row["id"] for row in rows_of(steps)]
    assert sorted(ids[:300]) == sorted(ids[300:]) == list(range(300))
    with pytest.raises(ValueError, match="remove .shuffle"):
        batches_of(data=rows.shuffle(seed=0, buffer_size=10), shuffle=16)


def test_a_callback_ends_training_at_its_step() -> None:
    import elastic

    seen: list[Any] = []

    def after_validation(info: elastic.ValidationInfo) -> None:
        if info.step == 6:
            elastic.stop()

    fit(
        validation=torch.ones(3, 2),
        validation_freq=3,
        after_validation=after_validation,
        on_start=lambda steps: seen.append(("start", steps)),
        on_step=lambda info: seen.append(info.step),
        on_validation=lambda info: seen.append(("validation", info.step)),
        on_end=lambda: seen.append("end"),
    )
    assert seen == [("start", 0), 1, 2, 3, ("validation", 3), 4, 5, 6, ("validation", 6), "end"]
    with pytest.raises(SystemExit, match="0"):
        fit(on_step=lambda info: sys.exit(0), on_end=lambda: seen.append("skipped"))
    assert "skipped" not in seen


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"data": iter([1])}, "map-style"),
        ({"validation": []}, "validation is empty"),
        ({"steps": None}, "needs steps or epochs"),
        ({"epochs": 0}, "epochs must be a positive number"),
        ({"drop_last": True}, "drop_last needs epochs"),
        ({"on_validation": print}, "no validation data"),
        ({"loss": lambda model, batch: __import__("elastic").stop()}, "in a callback of fit"),
        ({"steps": 1e3}, "steps must be a positive integer"),
        ({"global_batch_size": 5}, "not a multiple"),
        ({"max_norm": -1}, "max_norm"),
        ({"model": nn.DataParallel(nn.Linear(2, 1))}, "without DataParallel"),
        ({"model": nn.LazyLinear(1)}, "not initialized"),
        ({"model": nn.Linear(2, 1, device="meta")}, "is on meta"),
        ({"optimizer": torch.optim.LBFGS([torch.ones(1)])}, "LBFGS"),
        ({"optimizer": torch.optim.SGD([torch.ones(1)])}, "the model lacks"),
        ({"loss": lambda model, batch: model(batch)}, "scalar tensor"),
        ({"loss": lambda model, batch: (model(batch).mean(), 0.5)}, "must be a count"),
        ({"loss": lambda model, batch: model(batch).mean() / 0}, "diverged"),
        ({"after_update": lambda step: int("the user's own")}, "the user's own"),
    ],
)
def test_bad_input_is_named(changes: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError, RuntimeError), match=message):
        fit(**changes)
