"""What the script's own callbacks and trainer keep in attributes.

Small plain values become training state. The owner of any other value that changes is named,
because a joining rank does not get it.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn
from transformers.trainer_callback import ExportableState

from .._base.tensors import survey
from .._base.wire import decode, encode
from .._inspection.source import LIBRARIES, names_in, names_of, package
from .._inspection.variables import own_tensors, summarize
from .._model.attributes import SCALARS
from .._process import warn
from .._training.checks import listing
from .._training.script import Script
from . import allowed

# Of one attribute. It is encoded at each step.
MAX_BYTES, MAX_ITEMS = 256 << 10, 10_000
# Code that uses one of these computes numbers that belong to its own process.
LOCAL = """
    time time_ns monotonic perf_counter now getpid process_index local_process_index local_rank
    get_rank
""".split()


class Owner:
    def __init__(self, name: str, target: object, script: Script, hidden: set[str]) -> None:
        """`hidden` are the attributes that belong to a library."""
        self.name, self.target, self.script, self.hidden = name, target, script, hidden
        self.is_local = not names_of(target).isdisjoint(LOCAL)
        # As constructed, and after `on_train_begin`, which each process gets.
        self.initial = self.begun = self.describe()
        # The attributes that have become training state.
        self.shared: set[str] = set()
        self.is_named = False

    def values(self) -> dict[str, Any]:
        own = getattr(self.target, "__dict__", {})
        return {name: value for name, value in own.items() if name not in self.hidden}

    def describe(self) -> dict[str, object]:
        """Bytes for each value that can be sent, and otherwise something that changes with it."""
        return {
            name: self.encode(value) or (id(value), summarize(value, self.script))
            for name, value in self.values().items()
        }

    def encode(self, value: object) -> bytes | None:
        tensors, is_small = survey(value, MAX_ITEMS)
        if not is_small or sum(tensor.nbytes for tensor in tensors) > MAX_BYTES:
            return None
        # A copy of a weight would not follow it.
        if tensors and len(own_tensors(tensors, self.script)) < len(tensors):
            return None
        try:
            encoded = encode(value, is_exact=True)
        except (TypeError, RuntimeError):
            return None
        return encoded if len(encoded) <= MAX_BYTES else None

    def begin(self) -> None:
        """Follows `on_train_begin`, which a process gets again when it becomes the main one."""
        kept = {name: old for name, old in self.begun.items() if name in self.shared}
        self.begun = self.describe() | kept

    def changes(self) -> dict[str, bytes]:
        """All or none. A flag or a name may stand for a file or a tracker of this process."""
        if self.is_named:
            return {}
        values, found, lost = self.values(), {}, []
        for name, now in self.describe().items():
            value, is_from_begin = values[name], now == self.begun.get(name)
            is_from_begin &= name not in self.shared
            if is_from_begin and now == self.initial.get(name):
                continue
            if not isinstance(now, bytes) or isinstance(value, bool | str):
                if not is_from_begin or own_tensors(value, self.script):
                    lost.append(f"{self.name}.{name}")
            elif not (is_from_begin and self.is_local and type(value) in (int, float)):
                found[name] = now
        if lost:
            self.is_named = True
            warn(
                f"{listing(lost)} changes during training, and is a flag, a string, too large or "
                f"not plain data. So a rank that joins or restarts gets a new {self.name}: if it "
                "steers training, make it an ExportableState"
            )
            return {}
        self.shared |= found.keys()
        return found

    def load(self, changes: dict[str, bytes]) -> None:
        """Containers and tensors change in place, since the script may refer to them elsewhere."""
        own, later = vars(self.target), self.changes().keys() - changes.keys()
        self.shared |= changes.keys()
        # The state is from before their first change.
        first = {name: was for name in later if isinstance(was := self.begun.get(name), bytes)}
        for name, encoded in (first | changes).items():
            old: Any = own.get(name)
            new: Any = decode(encoded)
            if type(old) is type(new) and isinstance(old, list | dict | set):
                old.clear()
                old.extend(new) if isinstance(old, list) else old.update(new)
            elif isinstance(old, Tensor) and isinstance(new, Tensor) and same_kind(old, new):
                old.data.copy_(new)
            else:
                own[name] = new


def same_kind(old: Tensor, new: Tensor) -> bool:
    return (old.shape, old.dtype) == (new.shape, new.dtype)


class Owners:
    def __init__(self, trainer: Any, script: Script) -> None:
        self.all: dict[str, Owner] = {}
        counts = Counter[str]()
        for target, hidden in targets(trainer):
            name = type(target).__name__
            counts[name] += 1
            self.all[f"{name}.{counts[name]}"] = Owner(name, target, script, hidden)
        # What was loaded before `on_train_begin`, which expects a new object.
        self.pending: dict[str, dict[str, bytes]] | None = {}

    def begin(self) -> None:
        """Follows `on_train_begin`."""
        for owner in self.all.values():
            owner.begin()
        pending, self.pending = self.pending, None
        self.load_state_dict(pending or {})

    def state_dict(self) -> dict[str, dict[str, bytes]]:
        if self.pending is not None:
            return self.pending
        return {key: owner.changes() for key, owner in self.all.items()}

    def load_state_dict(self, state: dict[str, dict[str, bytes]]) -> None:
        if self.pending is not None:
            self.pending = state
        for key in () if self.pending is not None else state.keys() & self.all.keys():
            self.all[key].load(state[key])


def targets(trainer: Any) -> Iterator[tuple[object, set[str]]]:
    for callback in trainer.callback_handler.callbacks:
        kind = type(callback)
        is_known = package(kind) in LIBRARIES and not allowed.has_state_in_trl(callback)
        if not is_known and not isinstance(callback, ExportableState):
            yield callback, set() if package(kind) == "trl" else library_names(callback)
    yield trainer, library_names(trainer)


def library_names(target: object) -> set[str]:
    """The names that the methods of its library's classes use."""
    kinds = [kind for kind in type(target).__mro__ if package(kind) in LIBRARIES]
    members = (getattr(one, "__wrapped__", one) for kind in kinds for one in vars(kind).values())
    names = {name for one in members for name in names_in(getattr(one, "__code__", None))}
    return names | {name for kind in kinds for name in vars(kind)}


class InSteps:
    """Names what a micro-batch changes. Each rank runs other micro-batches, so it is not shared."""

    # The first ones of a process are watched.
    WATCHED = 3

    def __init__(self, trainer: Any) -> None:
        modules = [one for one in trainer.model.modules() if package(type(one)) not in LIBRARIES]
        self.targets: list[tuple[object, set[str]]] = [(one, {"training"}) for one in modules]
        self.targets += [
            (trainer, library_names(trainer)),
            (trainer.compute_loss_func, {"training"}),
        ]
        self.left, self.named = self.WATCHED, set[str]()

    def summary(self) -> dict[tuple[int, str], object]:
        return {
            (at, name): repr(value) if type(value) in SCALARS else sizes(value)
            for at, (target, hidden) in enumerate(self.targets if self.left else ())
            for name, value in getattr(target, "__dict__", {}).items()
            if name not in hidden and not name.startswith("_forward")
        }

    def compare(self, before: dict[tuple[int, str], object]) -> None:
        after, self.left = self.summary(), max(0, self.left - 1)
        for at, name in (key for key in before.keys() & after.keys() if before[key] != after[key]):
            target = self.targets[at][0]
            # A module's cache is rebuilt, and a new value is no state.
            is_counter = type(getattr(target, name)) in (int, float) and before[at, name] != "None"
            if is_counter or (not isinstance(target, nn.Module) and sizes(getattr(target, name))):
                if (owner := f"{type(target).__name__}.{name}") not in self.named:
                    self.named.add(owner)
                    warn(
                        f"{owner} changes in a micro-batch. Each rank runs only some of them, so "
                        "it will not have the stock trainer's value: use it only for logging"
                    )


def sizes(value: object, depth: int = 2) -> int:
    """The items of a container, and of those in it."""
    if isinstance(value, dict):
        return len(value) + sum(sizes(item, depth - 1) for item in value.values() if depth)
    return len(value) if isinstance(value, list | set) else 0
