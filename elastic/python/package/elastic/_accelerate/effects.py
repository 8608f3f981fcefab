"""What each iteration does to the script's own state.

An iteration that Accelerate would not run is undone. A slot is named if two iterations of one step
leave different values in it, because each rank runs only some of them.
"""

import math
from collections import defaultdict
from dataclasses import replace
from typing import Any

from .._state import entries, local, nodes
from .._state.nodes import ABSENT, SCALARS
from .._state.reports import Reason
from .._state.tracker import Tracker
from .._state.views import Locals
from .._state.walk import GENERATORS, Path, Walk

# A checksum of each changed slot, by its name.
Digests = dict[str, object]


class Effects:
    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        # The tracker's walk that this step began with.
        self.base: Walk | None = None
        # The changes of the last step's counted iterations, to compare with its last iteration.
        self.earlier: list[Digests] = []
        # When the previous and the current iteration began.
        self.began = [local.STARTED, local.STARTED]
        self.named = tracker.reports.of_one_rank

    def look(self) -> Walk:
        """Walks without the model's layers, which `Isolation` restores. Returns the last walk."""
        tracker = self.tracker
        if self.base is not tracker.walk:
            self.base = self.walk = tracker.walk
            self.roots: dict[Any, object] = {
                name: root for name, root in tracker.roots.items() if name not in tracker.settings
            }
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
        """Names what the data loader has changed since the last walk, and returns its nodes."""
        previous = self.look()
        for change in self.walk.changes_since(previous):
            if self.tracker.is_unshared(change, self.tracker.walk, previous.time):
                self.tracker.reports.add(Reason.UNSHARED, self.tracker.walk, change.path)
        return {
            key: one for key, one in self.walk.nodes.items() if previous.nodes.get(key) is not one
        }

    def begin(self) -> None:
        self.check_loading()
        self.start = self.walk
        self.began = [self.began[1], self.start.time]
        self.resources = local.resources()
        for root in self.roots.values():
            if isinstance(root, Locals):
                root.release()

    def after_loading(self) -> None:
        """The next batch is loaded within `backward`, and that must not be undone."""
        self.start.nodes |= self.check_loading()

    def digests(self, loss: float | None, since: Walk | None = None) -> Digests:
        """Of the slots that the script has changed since a walk, by default the last one."""
        last = self.look()
        previous = since or last
        base = self.tracker.walk
        found: Digests = {}
        for change in self.walk.changes_since(previous):
            # A loss of 2.5 may look like the seconds of an iteration.
            is_loss = loss is not None and math.isclose(local.increase(change), loss)
            if self.tracker.is_unshared(change, base, self.walk.time if is_loss else self.began[0]):
                found[base.label(change.path)] = self.walk.checksum(change.new)
        return found

    def differing(self, iterations: list[Digests], must_all_change: bool = False) -> list[str]:
        """The slots that these iterations disagree on, and that have not been named yet."""
        values = defaultdict(list)
        for digests in iterations:
            for name, value in digests.items():
                values[name].append(value)
        names = [
            name
            for name, seen in values.items()
            if len(set(seen)) > 1 or (must_all_change and len(seen) < len(iterations))
            if name not in self.named
        ]
        self.named.update(names)
        return names

    def scalars_at_start(self) -> dict[Path, Any]:
        """Of those that this iteration has changed."""
        self.after_backward = self.look()
        changes = self.walk.changes_since(self.start)
        return {path: old for path, old, _ in changes if type(old) in SCALARS}

    def write(self, values: dict[Path, Any]) -> None:
        for path, value in values.items():
            entries.put(self.tracker.walk, path, value)
        self.look()

    def undo(self) -> None:
        """Leaves what the iteration has set up for this process, with the flags that say so."""
        self.look()
        changes = list(self.walk.changes_since(self.start))
        is_set_up = local.resources() - self.resources or any(map(local.is_opened, changes))
        for path, old, new in changes:
            # Otherwise several micro-batches of one device would get the same random numbers.
            if isinstance(old, GENERATORS) and self.tracker.walk.label(path) in self.named:
                self.start.nodes.pop(id(new), None)

        def keeps(old: object, new: object) -> bool:
            return bool(is_set_up) and (old is None or old is ABSENT or type(new) is bool)

        self.start.restore(keeps)
        self.look()
