"""Finds and undoes an iteration's changes to the script's variables, by comparing `Walk`s of them.

A `Walk` is a snapshot of all that some roots reach. A change is "unshared" if other ranks lack it
and it is no cache, timer or temporary value.

`begin` records the values, and `undo` restores them after an iteration that Accelerate would not
run. For the other iterations, `digests` and `differing` find the variables that depend on a rank.
"""

import math
from collections import defaultdict
from dataclasses import replace
from typing import Any

from torch import nn

from .._state import entries, local, nodes
from .._state.nodes import ABSENT, SCALARS
from .._state.reports import Reason
from .._state.tracker import Tracker
from .._state.views import Locals
from .._state.walk import GENERATORS, Path, Walk

# A checksum of each changed variable, by name.
Digests = dict[str, object]


class Effects:
    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        # The tracker's walk that this step began with.
        self.base: Walk | None = None
        # The changes of the last step's counted iterations, to compare with its last iteration.
        self.earlier: list[Digests] = []
        # When the previous and the current iteration began, to recognize the script's timers.
        self.previous_began = local.STARTED
        self.began = local.STARTED
        # The parameters among the changes that `digests` has last found.
        self.weights: list[str] = []
        self.reported = tracker.reports.rank_dependent

    def rescan(self) -> Walk:
        """Walks all but the model's layers, which `Isolation` restores. Returns the walk before."""
        tracker = self.tracker
        if self.base is not tracker.walk:
            self.base = tracker.walk
            self.walk = tracker.walk
            self.roots: dict[Any, object] = {
                name: root for name, root in tracker.roots.items() if name not in tracker.settings
            }
            # The objects that the layers hold become roots, since the walk skips the layers.
            for key in tracker.bounds.layers:
                if type(self.walk.nodes[key].value).__module__.startswith("peft."):
                    continue
                for child_key, _, child in self.walk.nodes[key].children:
                    if child_key in self.walk.nodes and child_key not in tracker.bounds.layers:
                        self.roots[self.walk.paths[child_key]] = child
            excluded = tracker.bounds.excluded | dict.fromkeys(tracker.bounds.layers)
            self.bounds = replace(tracker.bounds, excluded=excluded)
        previous = self.walk
        self.walk = Walk(self.roots, self.bounds, previous)
        return previous

    def check_loading(self) -> dict[int, nodes.Node]:
        """Warns of what the data loader has changed since the last walk. Returns the new nodes."""
        previous = self.rescan()
        for change in self.walk.changes_since(previous):
            if self.tracker.is_unshared(change, self.tracker.walk, previous.time):
                self.tracker.reports.add(Reason.UNSHARED, self.tracker.walk, change.path)
        current = self.walk.nodes.items()
        return {key: one for key, one in current if previous.nodes.get(key) is not one}

    def begin(self) -> None:
        self.check_loading()
        self.start = self.walk
        self.previous_began = self.began
        self.began = self.start.time
        self.resources = local.resources()
        for root in self.roots.values():
            if isinstance(root, Locals):
                root.release()  # The frame's copy of its locals would keep tensors alive.

    def after_loading(self) -> None:
        """Exempts from `undo` the loading of the next batch, which happens within `backward`."""
        self.start.nodes |= self.check_loading()

    def digests(self, loss: float | None, since: Walk | None = None) -> Digests:
        """Checksums of the variables that have changed since a walk, by default the last one."""
        last = self.rescan()
        previous = since or last
        base = self.tracker.walk
        found: Digests = {}
        self.weights = []
        for change in self.walk.changes_since(previous):
            # A loss of 2.5 may look like the seconds of an iteration.
            is_loss = loss is not None and math.isclose(local.increase(change), loss)
            timer_start = self.walk.time if is_loss else self.previous_began
            if self.tracker.is_unshared(change, base, timer_start):
                found[base.label(change.path)] = self.walk.checksum(change.new)
                self.weights += [base.label(change.path)] * isinstance(change.new, nn.Parameter)
        return found

    def differing(self, iterations: list[Digests], must_all_change: bool = False) -> list[str]:
        """The variables that these iterations disagree on, and that no warning has named yet."""
        values = defaultdict(list)
        for digests in iterations:
            for name, value in digests.items():
                values[name].append(value)
        names = [
            name
            for name, seen in values.items()
            if len(set(seen)) > 1 or (must_all_change and len(seen) < len(iterations))
            if name not in self.reported
        ]
        self.reported.update(names)
        return names

    def scalars_at_start(self) -> dict[Path, Any]:
        """The old values of the scalars that this iteration has changed."""
        self.after_backward = self.rescan()
        changes = self.walk.changes_since(self.start)
        return {path: old for path, old, _ in changes if type(old) in SCALARS}

    def write(self, values: dict[Path, Any]) -> None:
        for path, value in values.items():
            entries.put(self.tracker.walk, path, value)
        self.rescan()

    def undo(self) -> None:
        """Restores the variables, but keeps a new resource, such as a file, and its flags."""
        self.rescan()
        changes = list(self.walk.changes_since(self.start))
        new_resources = local.resources() - self.resources or any(map(local.is_opened, changes))
        for path, old, new in changes:
            # A restored generator would give several micro-batches the same random numbers.
            if isinstance(old, GENERATORS) and self.tracker.walk.label(path) in self.reported:
                self.start.nodes.pop(id(new), None)

        def keeps(old: object, new: object) -> bool:
            return bool(new_resources) and (old is None or old is ABSENT or type(new) is bool)

        self.start.restore(keeps)
        self.rescan()
