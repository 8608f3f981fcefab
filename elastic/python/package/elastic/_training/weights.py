"""Decides what becomes of a module or tensor that training updates, and that no slot can hold.

It is saved as `large.py` describes, or the job ends.
"""

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np
from torch import Tensor, nn

from _elastic import console, launch

from .._base.exceptions import Unsavable
from .._base.tensors import tensors_in
from .._base.wire import encode
from .._model import large
from .._model.absent import storage_id, unguarded
from .._model.large import LARGE
from .._state import entries, nodes
from .._state.entries import Entry
from .._state.restored import is_excluded
from .._state.walk import Change, Path, Walk

if TYPE_CHECKING:
    from .._state.tracker import Tracker


class Weights:
    def __init__(self, tracker: "Tracker") -> None:
        self.tracker = tracker
        # The job's latest step, and by `large.name_of` the tensors of each `LARGE` slot.
        self.step = 0
        self.trees: dict[str, Any] = {}
        # Of one walk: its time, the holders that it has updated, and its new slots' bytes.
        self.time = 0.0
        self.updated: dict[Path, Entry | None] = {}
        self.new_bytes = 0
        # The saved values whose latest change only a checksum has shown.
        self.unnoticed: set[Path] = set()

    def is_saved(self, path: Path) -> bool:
        return self.tracker.saved.get(path, entries.DELETED).into == LARGE

    def state_dict(self) -> dict[str, Any]:
        names = map(large.name_of, filter(self.is_saved, self.tracker.saved))
        self.trees = {name: self.trees[name] for name in names}
        return {"tensors": dict(self.trees)} if self.trees else {}

    def entry(self, path: Path, value: object, is_replaced: bool) -> Entry | None:
        tree = large.tree_of(value)
        if tree is None or any(map(self.tracker.bounds.is_of_job, tensors_in(tree))):
            return None
        self.trees[large.name_of(path)] = tree
        return Entry(encode(large.outline(tree)), LARGE, is_replaced)

    def update(self, change: Change) -> tuple[Change, Entry] | None:
        """The new entry of the saved value that holds a changed tensor, if there is one."""
        walk, saved = self.tracker.walk, self.tracker.saved
        if self.time != walk.time:
            self.time, self.updated, self.new_bytes = walk.time, {}, 0
        holders = (change.path[:end] for end in range(2, len(change.path)))
        if not isinstance(change.new, Tensor) or not (
            path := next(filter(self.is_saved, holders), ())
        ):
            return None
        value = entries.get(walk, path)
        if path not in self.updated:
            self.updated[path] = self.entry(path, value, saved[path].is_replaced)
        return (Change(path, None, value), entry) if (entry := self.updated[path]) else None

    def choose(self, change: Change, previous: Walk, small: Entry | None) -> Entry | None:
        """The slot's entry, where `small` has its value as bytes, if that is possible."""
        tracker, (path, old, new) = self.tracker, change
        is_saved = self.is_saved(path)
        if small and any(secret.encode() in small.data for secret in console.secrets):
            return None
        if small and (small.alias or not isinstance(new, Tensor) or not new.ndim):
            return small
        if small and not is_saved:
            if path in tracker.saved:
                return small
            # Small tensors leave half of the slots' room to other values.
            used = self.new_bytes + sum(len(one.data) for one in tracker.saved.values())
            if used < nodes.MAX_SAVED_BYTES // 2:
                self.new_bytes += len(small.data)
                return small
        before, now = previous.nodes.get(id(old)), tracker.walk.nodes.get(id(new))
        is_container = isinstance(before, nodes.Items | nodes.Entries)
        contents = before.contents if before and is_container else old
        if not large.is_update(contents, new, self.step < 2):
            # An average of the weights may begin in any step.
            is_first = contents is None or contents is nodes.ABSENT or is_container and not contents
            is_first &= not isinstance(new, np.ndarray)  # That is a copy for a plot.
            if not (is_first and large.is_copy_of(new, tracker.state.parameters)):
                return small
        # Each rank compares checksums in steps of its own.
        self.unnoticed.discard(path)
        if new is old and before and now and before.weights and before.probe == now.probe:
            self.unnoticed |= {path} if before.is_current() else set()
        if not is_saved:
            is_lost = path in tracker.lost and not (new is old and self.may_save_later(change))
            is_lost |= self.name(path) in tracker.reports.rank_dependent
            if is_lost or self.needs_no_saving(change):
                return small
            if path in self.unnoticed and isinstance(new, np.ndarray):
                return small  # Logs are filled like that.
            if path in self.unnoticed:
                return self.refuse(path, "in a way that elastic notices too late")
        if isinstance(new, nn.Module) and type(old) is not type(new):
            # A joining rank runs only the start of a trainer or of an Accelerate loop again.
            if self.step or not tracker.keeps_numbers:
                return self.refuse(path, "into a module that a joining rank would not have")
        is_replaced = new is not old and type(new) is not nn.Parameter
        is_replaced |= is_saved and tracker.saved[path].is_replaced
        if not (entry := self.entry(path, new, is_replaced)) and isinstance(new, nn.Module):
            return self.refuse(path, "whose tensors elastic cannot save by itself")
        return entry or small

    def may_save_later(self, change: Change) -> bool:
        """A tensor that appears late counts as a sample, until training updates it in place."""
        return isinstance(large.as_tensor(change.new), Tensor)

    def needs_no_saving(self, change: Change) -> bool:
        """Whether the slot is a cache or `per_process`, or an object in `state=` covers it."""
        path, _, value = change
        if is_excluded(path) or not self.tracker.caches.isdisjoint([path, path[:-1]]):
            return True
        parts = [part for key, part in self.tracker.state.parts.items() if ".user." in key]
        held = (one for part in parts for one in nodes.attributes_of(part).values())
        if type(value) in nodes.SCALARS or any(value is one for one in held):
            return type(value) not in nodes.SCALARS
        with unguarded():
            own = set(map(storage_id, large.weights_of(value)))
            states = (tensors_in(part.state_dict()) for part in parts if own)
            return any(storage_id(one) in own for state in states for one in state)

    def name(self, path: Path) -> str:
        return self.tracker.walk.label(path)

    def refuse(self, path: Path, how: str, cure: str = "") -> Entry | None:
        """Plain Python has no restarts, and goes on."""
        if not launch.current:
            return None
        raise Unsavable(
            f"training changes {self.name(path)}, {how}, so a failure would change the result: "
            f"{cure or self.tracker.reports.advice}. If the result does not depend on it, pass "
            "its name to elastic.per_process"
        )

    def refuse_unshared(self, path: Path) -> None:
        reports = self.tracker.reports
        cure = f"change it on every rank, {reports.where_to_change}, or {reports.advice}"
        self.refuse(path, "but not on all ranks alike", cure)

    def check_unshared(self, change: Change, previous: Walk) -> None:
        """Judges a change in a micro-batch. Any other tensor may be a scratch buffer or a cache."""
        before, now = (walk.nodes.get(id(change.new)) for walk in (previous, self.tracker.walk))
        is_weights = isinstance(change.new, nn.Module | nn.Parameter)
        if is_weights and before and now and before.probe != now.probe:
            if not (self.is_saved(change.path) or self.needs_no_saving(change)):
                self.refuse_unshared(change.path)

    def recent(self) -> list[tuple[Path, bytes]]:
        """What this step has updated, with the shapes."""
        recent = (item for item in self.tracker.recent.items() if item[0] not in self.unnoticed)
        return sorted(((path, one.data) for path, one in recent if one.into == LARGE), key=repr)

    def check_equal(self, own: list[tuple[Path, bytes]], main: list[tuple[Path, bytes]]) -> None:
        for path, _ in sorted(set(own) ^ set(main), key=repr):
            self.refuse_unshared(path)

    def uncopied(self) -> Iterator[tuple[str, list[Tensor]]]:
        """The name and the tensors of each value that a walk could not restore."""
        walk = self.tracker.walk
        for key, node in walk.nodes.items():
            if node.weights and not (node.is_abandoned or is_excluded(walk.paths[key])):
                buffers = node.value.buffers() if isinstance(node.value, nn.Module) else ()
                yield (
                    self.name(walk.paths[key]),
                    [*filter(large.is_dense, [*node.weights, *buffers])],
                )

    def apply(self, walk: Walk, path: Path, entry: Entry) -> None:
        """Restores any slot, unless the script has yet to create its holder or its module."""
        if entry.into != LARGE:
            return entries.apply(walk, path, entry)
        name, target = large.name_of(path), entries.get(walk, path)
        tree = self.trees[name]
        is_module = isinstance(tree, dict) and large.MODULE in tree
        if (is_module or not entry.is_replaced) and large.fill(target, tree):
            self.trees[name] = large.tree_of(target)
        elif isinstance(target, nn.Module):
            raise ValueError(f"the saved {walk.label(path)} has other tensors than the script's")
        elif not is_module:
            entries.put(walk, path, large.value_of(tree))

    def end_load(self, step: int, saved_before: dict[Path, Entry]) -> None:
        """Restarts the worker if the job has gone back to a value that it has overwritten."""
        self.step = step
        worker = launch.current and launch.current.worker
        for path in saved_before.keys() - self.tracker.saved.keys():
            if worker and saved_before[path].into == LARGE and not self.tracker.originals.get(path):
                worker.record_exit_reason(f"only the script can create the first {self.name(path)}")
                os._exit(1)
