"""`elastic.fit` in one process."""

import copy
import itertools
from typing import Any

import pytest
import torch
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
    fit(model=model, data=range(40), loss=loss, max_norm=0.5, on_step=steps.append, **setup(model))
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


def test_hidden_state_is_reported(capsys: Any) -> None:
    calls = itertools.count()
    fit(loss=lambda model, batch: model(batch).mean() * next(calls))
    assert "hidden state" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"data": iter([1])}, "map-style"),
        ({"validation": []}, "validation is empty"),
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
