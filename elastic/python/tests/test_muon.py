"""`elastic.fit` with `shard=True` and `torch.optim.Muon`."""

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from harness import PYTHON, SCRIPTS, Process, chaos, run, weights
from torch import Tensor, nn

pytestmark = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")


def loss(model: nn.Module, batch: Tensor) -> Any:
    return (model(batch) - batch).square().mean()


def fit(model: nn.Module, optimizers: Any, data: Tensor, **options: Any) -> None:
    import elastic

    options |= {"steps": 5, "global_batch_size": 32, "local_batch_size": 16, "shuffle": False}
    elastic.fit(model, optimizers, data, loss, shard=True, **options)


def optimizers(model: Any) -> list[torch.optim.Optimizer]:
    unusual = {"lr": 0.05, "weight_decay": 0.5, "momentum": 0.6, "nesterov": False, "eps": 0.1}
    unusual_iteration = {"ns_coefficients": (2, -1.5, 0.5), "ns_steps": 2}
    groups: list[dict[str, Any]] = [
        {"params": [model[0].weight, model.unused]},
        {
            "params": [model[2].weight],
            "adjust_lr_fn": "match_rms_adamw",
            **unusual,
            **unusual_iteration,
        },
    ]
    biases = [p for p in model.parameters() if p.ndim == 1]
    return [torch.optim.Muon(groups, 0.02), *([torch.optim.AdamW(biases)] if biases else [])]


@pytest.mark.parametrize("bias", [False, True])
def test_muon_and_its_options_follow_a_plain_loop(bias: bool) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 12, bias), nn.Tanh(), nn.Linear(12, 6, bias))
    model.unused = nn.Parameter(torch.randn(3, 3))
    plain, data, ours = copy.deepcopy(model), torch.randn(160, 6), optimizers(model)
    fit(model, ours, data, max_norm=0.1, scheduler=torch.optim.lr_scheduler.StepLR(ours[0], 2, 0.5))
    theirs = optimizers(plain)
    scheduler = torch.optim.lr_scheduler.StepLR(theirs[0], 2, 0.5)
    for batch in data.view(5, 32, 6):
        loss(plain, batch).backward()
        nn.utils.clip_grad_norm_(plain.parameters(), 0.1)
        for optimizer in theirs:
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
    # One different rounding to bfloat16 changes a direction by about 1%.
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-3)


def test_what_muon_cannot_do_is_refused_at_start() -> None:
    model, data = nn.Linear(6, 6), torch.randn(160, 6)
    with pytest.raises(ValueError, match="ns_steps=100"):
        fit(model, torch.optim.Muon([model.weight], ns_steps=100), data)
    muon = torch.optim.Muon([model.weight])
    muon.add_param_group({"params": [model.bias]})
    with pytest.raises(ValueError, match=r"give shape \[6\] to another optimizer"):
        fit(model, muon, data)


def test_campaign_muon_keeps_the_bits_through_a_kill_a_join_and_a_resume() -> None:
    script = SCRIPTS / "muon.py"
    alone = weights(Process(PYTHON, script).finish())
    result, output = chaos("--duration=1h", script, scenario="kill_and_join")
    assert {check["result"] for check in result["checks"]} == {"pass"}
    assert result["recoveries"].keys() == {"live"} and weights(output) == alone
    run(1, "--training.steps=9", script).finish()
    assert Path("outputs/checkpoint/step-9").is_dir()
    assert weights(run(2, "--min-nodes=2", script).finish()) == alone
