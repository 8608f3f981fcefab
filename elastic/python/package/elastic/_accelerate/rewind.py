"""Undoes an iteration's changes to models, the optimizer, schedulers and registered objects.

Ranks make different numbers of iterations, so only the one that ends a step may change the state.
`mark` records the state, `dropping_writes` skips in-place operations, and `undo` restores the rest.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from .._base.copies import restore
from .._base.source import place_of, script_frame
from .._base.tensors import NUMBERS, sample, tensors_in
from .._model.absent import storage_id, unguarded
from .._model.isolation import eager_modules
from .._model.state import LOOP, Snapshot, Stateful, clone, map_leaves
from .._sharding.sharded import Sharded
from .._state.tracker import SLOTS
from .._training.script import Script
from .parts import SMALL_STATE_BYTES, OtherModel, settings_of

# The key of `Position` in the state.
POSITION = "train_state.user.position"
# After each iteration, at most this many tensors of an object are compared.
COMPARED = 32


class DroppingWrites(TorchDispatchMode):
    """Skips in-place operations on the training state, whose tensors may be too large to copy."""

    def __init__(self, names: dict[int, str], is_judging: bool) -> None:
        """`names` has the name of each protected storage's owner."""
        super().__init__()  # type: ignore[no-untyped-call]
        self.names = names
        self.is_judging = is_judging
        # If it judges: the first owner that a write would have changed, and the script's line.
        self.places: dict[str, str] = {}

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Otherwise a compiled function that is called once in this mode stays eager for good."""
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        schema = func._schema
        if schema.is_mutable:
            given = dict(zip((one.name for one in schema.arguments), args, strict=False)) | kwargs
            written = [given.get(one.name) for one in schema.arguments if one.is_write]
            with unguarded():  # This bypasses tensor subclasses' `__torch_function__`.
                storages = self.names.keys() & set(map(storage_id, tensors_in(written)))
            if storages:
                if self.is_judging and not self.places and has_effect(func, args, kwargs, written):
                    self.places[self.names[min(storages)]] = place_of(script_frame())
                results = written[: len(schema.returns)]  # It would return what it has written.
                return tuple(results) if len(results) > 1 else next(iter(results), None)
        return func(*args, **kwargs)


def has_effect(func: Any, args: Any, kwargs: Any, written: list[Any]) -> bool:
    """Tries a write on copies. One that repeats the last step's, such as a clamp, has none."""
    with unguarded(), torch.no_grad():
        copies = {id(one): one.clone() for one in tensors_in(written)}
        args, kwargs = tree_map_only(Tensor, lambda one: copies.get(id(one), one), (args, kwargs))
        func(*args, **kwargs)
        return any(differs(copies[id(one)], one) for one in tensors_in(written))


def differs(new: Tensor | None, old: Tensor | None) -> bool:
    """Apart from the rounding of one operation, as when a normalized weight is normalized again."""
    if new is None or old is None or new.shape != old.shape:
        return new is not old
    rounding = 2 * torch.finfo(torch.float32).eps
    return not torch.allclose(new.to(old), old, rounding, 0, equal_nan=True)


def marks_used(operation: Callable[[float, Any], Any]) -> Any:
    def method(rate: "Rate", other: object) -> Any:
        rate.is_used = True
        return operation(rate, other)

    return method


class Rate(float):
    """A setting such as `lr`, which records whether the script does arithmetic with it."""

    is_used = False
    __add__ = __radd__ = marks_used(float.__add__)
    __mul__ = __rmul__ = marks_used(float.__mul__)
    __sub__ = marks_used(float.__sub__)
    __truediv__ = marks_used(float.__truediv__)


class Summary(NamedTuple):
    """A cheap fingerprint of a state dict, and the storages of its tensors."""

    values: tuple[str, bytes]
    storages: list[int]
    items: int
    without_logs: tuple[str, bytes]

    @classmethod
    def of(cls, tree: Any) -> "Summary":
        tensors = list(tensors_in(tree))
        values = repr(outline(tree)), sample_of(tensors)
        rest = repr(outline(without_logs(tree))), values[1]
        return cls(values, list(map(storage_id, tensors)), items_in(tree), rest)


def without_logs(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: without_logs(item) for key, item in value.items()}
    return None if isinstance(value, list | deque) else value


def items_in(value: Any) -> int:
    if isinstance(value, dict):
        return len(value) + sum(map(items_in, value.values()))
    return len(value) if isinstance(value, list | tuple) else 0


def outline(value: Any) -> Any:
    """The value without its tensors. A long list keeps its length, its ends and a numeric hash."""
    if isinstance(value, dict):
        return {key: outline(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        ends = [*value[:COMPARED], *value[COMPARED:][-COMPARED:]]
        numbers = hash(tuple(value)) if NUMBERS.issuperset(map(type, value)) else None
        return len(value), numbers, list(map(outline, ends))
    return None if isinstance(value, Tensor) else value


def sample_of(tensors: list[Tensor]) -> bytes:
    return sample(tensors[:: len(tensors) // COMPARED + 1])


@dataclass
class Undone:
    """The names of the objects that had changed."""

    state: list[str] = field(default_factory=list)
    # Registered logs that have grown, and tensors of the script that may be scratch buffers.
    others: list[str] = field(default_factory=list)
    # Those that could not be restored.
    lost: list[str] = field(default_factory=list)


class Parameters:
    """The tensors of a model, which the script may change in place or by assigning to `data`."""

    def __init__(self, name: str, tensors: list[Tensor], may_copy: bool) -> None:
        self.name = name
        self.tensors = tensors
        self.data = [tensor.data for tensor in tensors]
        self.sample = sample_of(self.data)
        is_small = may_copy and sum(tensor.nbytes for tensor in tensors) <= SMALL_STATE_BYTES
        self.copies = [data.clone() for data in self.data] if is_small else None

    def undo(self, undone: Undone) -> None:
        for tensor, data in zip(self.tensors, self.data, strict=True):
            is_moved = (tensor.device, tensor.dtype) != (data.device, data.dtype)
            if storage_id(tensor) != storage_id(data) and not is_moved:
                undone.state += [self.name] if differs(tensor.data, data) else []
                tensor.data = data
        if sample_of(self.data) != self.sample:
            is_model = isinstance(self.tensors[0], torch.nn.Parameter)
            (undone.state if is_model else undone.others).append(self.name)
            if self.copies:
                torch._foreach_copy_(self.data, self.copies)
            else:
                undone.lost.append(self.name)


class Rewind:
    def __init__(self, script: Script) -> None:
        self.state, self.tracker = script.state, script.tracker
        is_sharded = isinstance(script, Sharded)
        self.weights: list[Tensor] = [] if is_sharded else list(script.model.parameters())
        others = {"", "optimizer", LOOP, POSITION, SLOTS}  # The empty key is the model.
        parts = {key: part for key, part in self.state.parts.items() if key not in others}
        self.other_models = [part for part in parts.values() if isinstance(part, OtherModel)]
        self.parts = {key: part for key, part in parts.items() if not isinstance(part, OtherModel)}
        # The settings that an undone iteration has changed, by their group and name.
        self.suspected: set[tuple[int, str]] = set()
        # The suspected settings, until the script assigns one without using its old value.
        self.rates: dict[tuple[int, str], Rate] = {}

    def watch_rates(self) -> None:
        """Setting a rate for each batch is harmless, unless the new value depends on the old."""
        for index, name in self.rates:
            group = self.state.optimizer.param_groups[index]
            group[name] = self.rates[index, name] = Rate(group[name])

    def unwatch_rates(self) -> None:
        for (index, name), rate in self.rates.items():
            if (group := self.state.optimizer.param_groups[index])[name] is rate:
                group[name] = float(rate)

    def mark(self) -> Snapshot:
        """Records the state that `undo` returns to."""
        self.snapshot = self.state.snapshot()
        size = sum(tensor.nbytes for tensor in self.snapshot.shared)
        self.has_copies = 0 < size <= SMALL_STATE_BYTES
        self.summaries = {key: Summary.of(self.snapshot.trees[key]) for key in self.parts}
        if self.has_copies:
            self.snapshot = self.snapshot.copied()
        self.settings = settings_of(self.state.optimizer)
        # A stop may save the weights before an iteration is undone, so copies would not help.
        self.models = [Parameters("the weights", self.weights, may_copy=False)]
        for other in self.other_models:
            tensors = list(other.tensors().values())
            self.models.append(Parameters(name_of(other), tensors, may_copy=True))
        uncopied = list(self.tracker.weights.uncopied())
        may_copy = sum(tensor.nbytes for tensor in tensors_in(uncopied)) <= SMALL_STATE_BYTES
        self.models += [Parameters(name, tensors, may_copy) for name, tensors in uncopied]
        # A script may also replace a buffer.
        self.tables = [
            (name_of(other), module, dict(module._buffers))
            for other in self.other_models
            for module in eager_modules(other.model).values()
            if module._buffers
        ]
        self.storages = {storage_id(data): one.name for one in self.models for data in one.data}
        moments = tensors_in(list(self.state.optimizer.state.values()))
        self.storages |= dict.fromkeys(map(storage_id, moments), "the optimizer's state")
        return self.snapshot._replace(shared=[])

    @contextmanager
    def dropping_writes(self, is_judging: bool = False) -> Iterator[DroppingWrites]:
        names = dict(self.storages)
        for key, part in self.parts.items():
            names |= dict.fromkeys(self.summaries[key].storages, name_of(part))
        names.pop(0, None)  # 0 is the `storage_id` of all sparse tensors.
        # A compiled kernel writes without the dispatcher. Older versions of torch have no stances.
        set_stance = getattr(torch.compiler, "set_stance", nullcontext)
        with set_stance("force_eager"), DroppingWrites(names, is_judging) as mode:
            yield mode

    def undo(self) -> Undone:
        undone = Undone()
        for name, module, saved in self.tables:
            now = dict(module._buffers)
            if restore(module._buffers, saved):
                keys = saved.keys() - module._non_persistent_buffers_set  # The others are caches.
                undone.state += [name for key in keys if differs(now.get(key), saved[key])]
        for model in self.models:
            model.undo(undone)
        self.undo_settings(undone)
        for key, part in self.parts.items():
            before = self.summaries[key]
            after = Summary.of(part.state_dict())
            if after == before:
                continue
            if after.values != before.values:
                is_log = after.items > before.items or after.without_logs == before.without_logs
                (undone.others if is_log else undone.state).append(name_of(part))
            # `load_state_dict` may keep the given tensors, and the script may then change them.
            convert = clone if self.has_copies else lambda _, leaf: leaf
            part.load_state_dict(map_leaves(self.snapshot.trees[key], "", convert))
            self.summaries[key] = Summary.of(part.state_dict())
            undone.lost += [name_of(part)] if self.summaries[key].values != before.values else []
        return undone

    def undo_settings(self, undone: Undone) -> None:
        """Restores the optimizer's settings. A float's first change only makes it watched."""
        optimizer = self.state.optimizer
        self.unwatch_rates()
        if (settings := settings_of(optimizer)) == self.settings:
            return
        for index, (new, old) in enumerate(zip(settings, self.snapshot.groups, strict=False)):
            for name in old:
                if new.get(name) == old[name]:
                    continue
                rate = self.rates.get((index, name))
                is_counter = type(old[name]) is type(new.get(name)) is int
                if isinstance(old[name], float) and (index, name) not in self.suspected:
                    self.suspected.add((index, name))
                    self.rates[index, name] = Rate()
                elif is_counter or (rate is not None and rate.is_used):
                    undone.state.append("the learning rate or another setting of the optimizer")
                else:
                    self.rates.pop((index, name), None)
        for group, saved in zip(optimizer.param_groups, self.snapshot.groups, strict=False):
            group.update(map_leaves(saved, "", clone))


def name_of(part: Stateful) -> str:
    inner = getattr(part, "scheduler", part.model if isinstance(part, OtherModel) else part)
    return f"a {type(inner).__name__}"
