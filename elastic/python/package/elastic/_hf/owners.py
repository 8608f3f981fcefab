"""Registers the script's callbacks and trainer with the `Tracker`, which saves their changes."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from transformers.trainer_callback import ExportableState

from .._base.source import LIBRARIES, names_in, names_of, package
from .._state import entries, nodes
from .._state.tracker import Tracker, is_public_scalar
from .._state.views import SomeAttributes
from .._state.walk import Change
from . import allowed
from .tiled_loss import Collator

# Code that uses one of these computes numbers that belong to its own process.
PROCESS_LOCAL = """
    time time_ns monotonic perf_counter now getpid process_index local_process_index local_rank
    get_rank
""".split()


class Owners:
    def __init__(self, trainer: Any, tracker: Tracker) -> None:
        self.tracker = tracker
        # The roots whose numbers from `on_train_begin` are the same in every process.
        self.shared: set[str] = set()
        counts = Counter[str]()
        for target, hidden in targets(trainer):
            name = type(target).__name__
            counts[name] += 1
            key = f"{name}.{counts[name]}"
            tracker.roots[key] = visible(target, hidden)
            self.shared |= {key} if names_of(target).isdisjoint(PROCESS_LOCAL) else set()
        callbacks = trainer.callback_handler.callbacks
        classes = (base for one in (trainer, *callbacks) for base in type(one).__mro__)
        tracker.roots |= {one.__name__: one for one in classes if nodes.is_own(one.__module__)}
        for name in ("compute_loss_func", "compute_metrics", "compute_loss", "training_step"):
            tracker.roots[name] = vars(trainer).get(name)
        tracker.add_settings("args", trainer.args)
        collator = trainer.data_collator
        tracker.add_settings("collator", collator.own if type(collator) is Collator else collator)
        tracker.add_settings("trainer", trainer, is_trainer_setting)
        tracker.exclude(trainer, trainer.state, trainer.control, *callbacks)
        tracker.keeps_numbers = True
        # Load only settings until `on_train_begin` has run: it expects freshly made objects.
        tracker.is_waiting = True
        tracker.reports.advice = "keep it in a callback that implements ExportableState"
        tracker.reports.where_to_change = "in a callback's on_step_begin or on_step_end"
        tracker.reports.logging = (
            "To log a value of all micro-batches, pass it to self.log() in compute_loss: every "
            "rank's log() then gets the values of all ranks"
        )

    def is_local(self, change: Change) -> bool:
        """Whether each process gets its own value from `on_train_begin`."""
        if self.tracker.is_setting(change) or self.tracker.walk.has_tensors(change.new):
            return False
        if type(change.new) in nodes.NUMBERS:
            return change.path[0] not in self.shared
        is_container = type(change.new) in (list, dict, set, tuple)
        return not (is_container and entries.entry_of(self.tracker.walk, change))


def is_trainer_setting(name: str, value: object) -> bool:
    """Whether an attribute is a public scalar that the steps themselves do not change."""
    changes_each_step = name in ("current_flos", "current_gradient_accumulation_steps")
    return is_public_scalar(name, value) and not changes_each_step


def visible(target: object, hidden: set[str]) -> SomeAttributes:
    return SomeAttributes(target, f"{type(target).__name__}.", lambda name, _: name not in hidden)


def targets(trainer: Any) -> Iterator[tuple[object, set[str]]]:
    """Yields each object to track, with the names of the attributes to leave out."""
    for callback in trainer.callback_handler.callbacks:
        kind = type(callback)
        is_known = package(kind) in LIBRARIES and not allowed.has_state_in_trl(callback)
        if not is_known and not isinstance(callback, ExportableState):
            yield callback, set() if package(kind) == "trl" else library_names(callback)
    yield trainer, library_names(trainer)


def library_names(target: object) -> set[str]:
    """The names that the library base classes of `target` define or use. They are not tracked."""
    kinds = [kind for kind in type(target).__mro__ if package(kind) in LIBRARIES]
    members = (getattr(one, "__wrapped__", one) for kind in kinds for one in vars(kind).values())
    names = {name for one in members for name in names_in(getattr(one, "__code__", None))}
    return names | {name for kind in kinds for name in vars(kind)}
