"""The script's optimizer as settings for Rust's kernels, which update shards and peer copies."""

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from _elastic.native import OPTIMIZER_STATE

from ._optimizers import members

# Options that the kernels do not have.
OPTIONS = ("amsgrad", "maximize", "nesterov", "dampening", "differentiable")


class Settings(NamedTuple):
    optimizer: str
    lr: float
    weight_decay: float
    betas: tuple[float, float]
    eps: float
    momentum: float


class Plan(NamedTuple):
    groups: list[Settings]
    # For each trained parameter, its group and the number of its update. 0 skips it.
    parameters: list[tuple[int, int]]


def settings(optimizer: Optimizer, group: dict[str, Any]) -> Settings:
    if option := next((name for name in OPTIONS if group.get(name)), None):
        raise ValueError(f"shard=True does not support {option} in {type(optimizer).__name__}")
    name = "AdamW" if group.get("decoupled_weight_decay") else type(optimizer).__name__
    beta1, beta2 = map(float, group.get("betas", (0, 0)))
    lr, decay = float(group["lr"]), float(group["weight_decay"])
    eps, momentum = float(group.get("eps", 0)), float(group.get("momentum", 0))
    return Settings(name, lr, decay, (beta1, beta2), eps, momentum)


def check_optimizer(optimizer: Optimizer) -> None:
    for one in members(optimizer):
        name = type(one).__name__
        if name not in OPTIMIZER_STATE or type(one) is not getattr(torch.optim, name):
            *others, last = OPTIMIZER_STATE
            choices = f"{', '.join(others)} or {last}"
            raise TypeError(f"shard=True needs {choices} of torch.optim, not {name}")
        if any(one.state.values()):
            raise ValueError(f"{name} has state already, which shard=True cannot take over")
        if one._optimizer_step_pre_hooks or one._optimizer_step_post_hooks:
            raise ValueError(f"{name} has step hooks, but shard=True never calls its step()")
        for group in one.param_groups:
            settings(one, group)


class Updates:
    """Counts each parameter's updates, as the optimizer's own `step` would."""

    def __init__(self, optimizer: Optimizer, parameters: list[Tensor]) -> None:
        self.members, self.parameters = members(optimizer), parameters
        self.counts = [0] * len(parameters)
        self.slots = max((OPTIMIZER_STATE[type(one).__name__] for one in self.members), key=len)
        for one in self.members:
            # Otherwise a scheduler warns that it was stepped first.
            one._opt_called = True

    def plan(self, used: int) -> Plan:
        """`used` has a bit for each parameter that has a gradient."""
        groups = [(one, group) for one in self.members for group in one.param_groups]
        numbers = {p: at for at, (_, group) in enumerate(groups) for p in group["params"]}
        plan = Plan([settings(*group) for group in groups], [])
        for at, parameter in enumerate(self.parameters):
            is_used = used >> at & 1
            self.counts[at] += is_used
            plan.parameters.append((numbers[parameter], self.counts[at] * is_used))
        return plan

    def state_dict(self) -> dict[str, Any]:
        return {"counts": list(self.counts)}

    def load_state_dict(self, state_dict: dict[str, Any], /) -> None:
        self.counts = list(state_dict["counts"])
