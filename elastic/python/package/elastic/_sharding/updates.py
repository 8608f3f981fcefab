"""The script's optimizer as settings for Rust's kernels, which update shards and peer copies."""

from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from _elastic.native import OPTIMIZER_STATE

from .._model.blocks import Muon
from .._model.optimizers import members

UNSUPPORTED = ("amsgrad", "maximize", "nesterov", "dampening", "differentiable")
NEWTON_SCHULZ = ("ns_coefficients", "ns_steps", "eps")


class Settings(NamedTuple):
    optimizer: str
    lr: float
    weight_decay: float
    betas: tuple[float, float]
    eps: float
    momentum: float


class Plan(NamedTuple):
    groups: list[Settings]
    # For each trained parameter: its group's index, and its update count or 0 to skip the update.
    parameters: list[tuple[int, int]]
    muon: dict[int, Muon]


def is_muon(optimizer: Optimizer) -> bool:
    return type(optimizer).__name__ == "Muon"


def muon(group: dict[str, Any], shape: torch.Size, is_used: bool) -> Muon:
    # Older versions of torch do not have this module.
    from torch.optim._muon import _adjust_lr, _zeropower_via_newtonschulz

    lr = float(group["lr"])
    return Muon(
        is_used,
        float(group["momentum"]),
        group["nesterov"],
        partial(_zeropower_via_newtonschulz, **{name: group[name] for name in NEWTON_SCHULZ}),
        1 - lr * float(group["weight_decay"]),
        _adjust_lr(lr, group["adjust_lr_fn"], shape),
    )


def settings(optimizer: Optimizer, group: dict[str, Any]) -> Settings:
    if not is_muon(optimizer) and (option := next(filter(group.get, UNSUPPORTED), None)):
        raise ValueError(f"shard=True does not support {option} in {type(optimizer).__name__}")
    name = "AdamW" if group.get("decoupled_weight_decay") else type(optimizer).__name__
    beta1, beta2 = map(float, group.get("betas", (0, 0)))
    lr, decay = float(group["lr"]), float(group["weight_decay"])
    eps, momentum = float(group.get("eps", 0)), float(group.get("momentum", 0))
    return Settings(name, lr, decay, (beta1, beta2), eps, momentum)


def check_muon(group: dict[str, Any]) -> None:
    """PyTorch checks these only in a step, which would fail one node after another."""
    if shapes := [list(p.shape) for p in group["params"] if p.ndim != 2]:
        raise ValueError(f"Muon needs matrices: give shape {shapes[0]} to another optimizer")
    try:
        matrix = torch.ones(1, 1, device="cpu")
        muon(group, matrix.shape, True).orthogonalize(matrix)
    except (TypeError, ValueError) as error:
        given = ", ".join(f"{name}={group[name]}" for name in NEWTON_SCHULZ)
        raise ValueError(f"Muon cannot orthogonalize with {given}: {error}") from error


def check_optimizer(optimizer: Optimizer) -> None:
    for one in members(optimizer):
        name = type(one).__name__
        if name not in OPTIMIZER_STATE or type(one) is not getattr(torch.optim, name, None):
            *others, last = OPTIMIZER_STATE
            package = type(one).__module__.partition(".")[0]
            choices = f"{', '.join(others)} or {last}"
            raise TypeError(f"shard=True needs {choices} of torch.optim, not {name} of {package}")
        if one._optimizer_step_pre_hooks or one._optimizer_step_post_hooks:
            raise ValueError(f"{name} has step hooks, but shard=True never calls its step()")
        for group in one.param_groups:
            settings(one, group)
            if is_muon(one):
                check_muon(group)


class Updates:
    """Counts each parameter's updates, as the optimizer's own `step` would."""

    def __init__(self, optimizer: Optimizer, parameters: list[Tensor]) -> None:
        self.members, self.parameters = members(optimizer), parameters
        self.counts = [0] * len(parameters)
        # The groups of an optimizer as they were when the script stepped it, for the next plan.
        self.stepped: dict[Optimizer, list[dict[str, Any]]] = {}
        self.slots = max((OPTIMIZER_STATE[type(one).__name__] for one in self.members), key=len)
        for one in self.members:
            # Otherwise a scheduler warns that it was stepped first.
            one._opt_called = True

    def plan(self, used: int) -> Plan:
        """`used` has a bit for each parameter that has a gradient."""
        groups = [(one, group) for one in self.members for group in self.groups_of(one)]
        group_index = {p: at for at, (_, group) in enumerate(groups) for p in group["params"]}
        plan = Plan([settings(*group) for group in groups], [], self.plan_muon(used))
        for at, parameter in enumerate(self.parameters):
            is_used = used >> at & 1
            self.counts[at] += is_used
            plan.parameters.append((group_index[parameter], self.counts[at] * is_used))
        return plan

    def groups_of(self, optimizer: Optimizer) -> list[dict[str, Any]]:
        return self.stepped.get(optimizer, optimizer.param_groups)

    def plan_muon(self, used: int) -> dict[int, Muon]:
        """The settings of each Muon parameter, by index. Unlike `plan`, it counts no update."""
        groups = [group for one in filter(is_muon, self.members) for group in self.groups_of(one)]
        own = {p: group for group in groups for p in group["params"]}
        numbered = enumerate(self.parameters)
        return {at: muon(own[p], p.shape, bool(used >> at & 1)) for at, p in numbered if p in own}

    def state_dict(self) -> dict[str, Any]:
        return {"counts": list(self.counts)}

    def load_state_dict(self, state_dict: dict[str, Any], /) -> None:
        self.counts = list(state_dict["counts"])
