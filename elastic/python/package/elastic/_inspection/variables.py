"""Names the variables of the script's loop that a joining rank would have to start anew."""

import ast
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from types import FrameType

import torch
from torch import nn

from _elastic import launch

from .._base.tensors import survey, tensors_in
from .._model.absent import StandIn, storage_id
from .._process import warn
from .._training.checks import listing
from .._training.identity import sketch
from .._training.script import Script
from .source import LOOPS, enclosing, in_scope, place_of, variables

# The items of one object that are searched for tensors, and the tensors that are sampled.
SURVEYED, SAMPLED = 1000, 4


class Variables:
    def __init__(
        self,
        script: Script,
        advice: str,
        known: Iterable[object] = (),
        is_kept: Callable[[str, object], bool] = lambda *_: False,
    ) -> None:
        """`known` are further objects whose state is transferred, and `is_kept` finds values."""
        self.script, self.advice, self.is_kept = script, advice, is_kept
        self.known = {id(one) for one in (*known, *script.state.parts.values(), script.data)}
        self.before: dict[str, object] | None = None
        self.calls = 0

    def observe(self, frame: FrameType) -> None:
        """Compares after 1, 2, 4, … iterations, so that it costs next to nothing."""
        loop = self.script.loop
        if not (launch.current and loop and loop.rank == 0):
            return
        self.calls += 1
        if self.calls & (self.calls - 1):
            return
        values = frame.f_globals | frame.f_locals
        owned = getattr(values.get("self"), "__dict__", {})
        attributes = {f"self.{name}": value for name, value in owned.items() if name[0] != "_"}
        values |= attributes
        if self.before is None:
            chain = enclosing(frame.f_code, frame.f_lineno)
            body = next((node for node in chain if isinstance(node, LOOPS)), ast.Pass())
            carried, assigned = carried_variables(body)
            self.warn(frame, [name for name in carried if not self.is_kept(name, values.get(name))])
            names = (variables(body) - assigned) | attributes.keys()
            self.before = {name: self.summarize(name, values.get(name)) for name in names}
        changed = [
            name
            for name, old in self.before.items()
            if self.summarize(name, values.get(name)) != old
        ]
        self.warn(frame, sorted(changed))
        for name in changed:
            del self.before[name]

    def warn(self, frame: FrameType, names: list[str]) -> None:
        if names:
            warn(
                f"{place_of(frame)}: the loop carries {listing(names)} from step to step, but a "
                f"rank that joins or restarts has only the initial value. {self.advice}"
            )

    def summarize(self, name: str, value: object) -> object:
        is_known = id(value) in self.known or self.is_kept(name, value)
        return (None, None) if is_known else summarize(value, self.script)


def summarize(value: object, script: Script) -> object:
    """It changes with the length of a container, and with the tensors that are not the model's."""
    length = len(value) if isinstance(value, list | dict | set | deque) else None
    return length, sketch(own_tensors(value, script)[:SAMPLED]) or None


def own_tensors(value: object, script: Script) -> list[torch.Tensor]:
    """Those of a tensor, container, module or object with a state dict, apart from the job's."""
    if isinstance(value, nn.Module):
        value = list(value.parameters())
    elif hasattr(type(value), "load_state_dict"):
        value = list(getattr(value, "__dict__", {}).values())
    found = survey(value, SURVEYED)[0]
    found = [one for one in found if not isinstance(one, StandIn) and not one.is_meta]
    if not found:
        return []
    states = list(script.state.optimizer.state.values())
    of_job = tensors_in([[*script.model.parameters(), *script.model.buffers()], states])
    shared = {storage_id(one) for one in of_job if not isinstance(one, StandIn)} | {0}
    return [one for one in found if storage_id(one) not in shared]


def carried_variables(loop: ast.AST) -> tuple[list[str], set[str]]:
    """Those that an iteration reads before it assigns them, and all that it assigns."""
    is_read_first: dict[str, bool] = {}
    assigned = set()
    for name, is_read in accesses(loop):
        is_read_first.setdefault(name, is_read)
        assigned |= set() if is_read else {name}
    return [name for name, first in is_read_first.items() if first and name in assigned], assigned


def accesses(loop: ast.AST) -> Iterator[tuple[str, bool]]:
    for node in in_scope(loop):
        if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
            yield node.target.id, True
        elif isinstance(node, ast.Name):
            yield node.id, isinstance(node.ctx, ast.Load)
