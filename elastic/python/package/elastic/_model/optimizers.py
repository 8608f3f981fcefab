"""Several optimizers or schedulers behind the interface of one."""

from collections import ChainMap
from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from .state import Scheduler


class JointState(ChainMap[Tensor, Any]):
    def __getitem__(self, parameter: Tensor) -> Any:
        # An optimizer's state is a defaultdict, so a plain lookup would insert the key.
        return next((state[parameter] for state in self.maps if parameter in state), {})

    def clear(self) -> None:
        for state in self.maps:
            state.clear()


class Optimizers(Optimizer):
    """Its state dict is that of one optimizer with all the parameter groups."""

    def __init__(self, members: Sequence[Optimizer]) -> None:
        self.members = list(members)

    # These are properties, because loading replaces the members' groups and state.
    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for member in self.members for group in member.param_groups]

    @property
    def state(self) -> JointState:  # type: ignore[override]
        return JointState(*(member.state for member in self.members))

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for member in self.members:
            member.step()

    def state_dict(self) -> dict[str, Any]:
        state: dict[int, Any] = {}
        groups: list[dict[str, Any]] = []
        for member in self.members:
            own, first = member.state_dict(), sum(len(group["params"]) for group in groups)
            shared = {key for key in own["state"] if type(key) is not int}
            if extra := own.keys() - {"state", "param_groups"} | shared:
                name = type(member).__name__
                raise TypeError(f"{name} cannot be one of several optimizers: it saves {extra}")
            state |= {first + index: value for index, value in own["state"].items()}
            for group in own["param_groups"]:
                groups.append(group | {"params": [first + index for index in group["params"]]})
        return {"state": state, "param_groups": groups}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        groups = iter(state_dict["param_groups"])
        for member in self.members:
            own = [next(groups) for _ in member.param_groups]
            indices = {index for group in own for index in group["params"]}
            saved = state_dict["state"]
            state = {index: value for index, value in saved.items() if index in indices}
            member.load_state_dict({"state": state, "param_groups": own})


class Schedulers:
    def __init__(self, members: Sequence[Scheduler]) -> None:
        self.members = list(members)

    def step(self) -> None:
        for member in self.members:
            member.step()

    def state_dict(self) -> dict[str, Any]:
        return {str(index): member.state_dict() for index, member in enumerate(self.members)}

    def load_state_dict(self, state_dict: dict[str, Any], /) -> None:
        for index, member in enumerate(self.members):
            member.load_state_dict(state_dict[str(index)])


def members(one: object) -> list[Any]:
    return one.members if isinstance(one, Optimizers | Schedulers) else [one]


def join_optimizers(given: Optimizer | Sequence[Optimizer]) -> Optimizer:
    if not isinstance(given, Sequence):
        return given
    if not given:
        raise ValueError("the list of optimizers is empty")
    owned = [{p for group in one.param_groups for p in group["params"]} for one in given]
    if sum(map(len, owned)) != len(set().union(*owned)):
        raise ValueError("a parameter is in two optimizers: give each to one")
    return given[0] if len(given) == 1 else Optimizers(given)


def join_schedulers(given: Scheduler | Sequence[Scheduler] | None) -> Scheduler | None:
    if not isinstance(given, Sequence):
        return given
    return Schedulers(given) if len(given) > 1 else next(iter(given), None)
