"""Tells the tracker which variables last for all epochs, and which each epoch's start assigns."""

from types import FrameType

from .._process import warn
from .._state.local import is_reading
from .._state.nodes import ABSENT
from .._state.tracker import Tracker
from .._state.views import Locals, Variables
from .._state.walk import Change, Path


class Scopes:
    def __init__(self, tracker: Tracker, frame: FrameType) -> None:
        """`frame` iterates over the epochs."""
        self.tracker = tracker
        tracker.add_variables(frame)
        roots = tracker.roots.items()
        # For each scope, the variables that the loop over epochs carries between iterations.
        self.lasting = {name: root.live for name, root in roots if isinstance(root, Variables)}

    def integers(self) -> dict[Path, int]:
        """The integers and flags that this epoch's start has assigned, and that its loop reads."""
        return {
            (scope, name): value
            for scope, root in self.tracker.roots.items()
            if isinstance(root, Variables)
            for name, value in root.read().items()
            if type(value) in (int, bool) and name in root.live
            if name not in self.lasting.get(scope, ())
        }

    def compare(self, first: dict[Path, int]) -> None:
        """Warns where `integers` differ. They may depend on the rank, so no rank receives them."""
        for path, value in self.integers().items():
            if first.get(path, value) != value and path not in self.tracker.saved:
                warn(
                    f"{path[1]} was {first[path]} at the start of this epoch, and is {value} in a "
                    "rank that has joined or restarted. If it should be kept, make it an attribute "
                    "of an object that exists before the loop"
                )

    def begin_epoch(self) -> None:
        """Saves what the epoch's start has changed, except what a joining rank can recompute."""
        tracker = self.tracker
        began = tracker.walk.time
        known = tracker.walk.paths

        def is_recomputed(change: Change) -> bool:
            """A rank that joins runs the epoch's start too, but with later weights."""
            root, *names = change.path
            is_variable = isinstance(tracker.roots[root], Variables) and len(names) == 1
            is_new_variable = is_variable and change.old is ABSENT
            if not is_new_variable or names[0] in self.lasting.get(root, ()):
                return False
            if type(change.new) is float:
                return is_reading(change.new, began)  # Whether it is a recent clock reading.
            return id(change.new) in known or not tracker.walk.has_tensors(change.new)

        tracker.next_check = 0.0  # This makes it compare large values too.
        tracker.record(is_recomputed)

    def end_epoch(self) -> None:
        for name, root in list(self.tracker.roots.items()):
            if isinstance(root, Locals) and root.frame() is None:
                del self.tracker.roots[name]
                self.tracker.end_scope((name,))
            elif name in self.lasting and isinstance(root, Variables):
                root.live = self.lasting[name]
