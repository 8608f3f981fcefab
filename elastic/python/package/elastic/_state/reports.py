"""Names each slot that is not kept, once."""

from collections import defaultdict
from enum import Enum

from _elastic import launch

from .._process import warn
from . import nodes
from .walk import Path, Walk

STATEFUL = "put it in a module or another object with state_dict() and load_state_dict()"


class Reason(Enum):
    NOT_SAVED = (
        "training changes {names}, which elastic cannot save: it is not plain data, or has more "
        f"than {nodes.MAX_VALUE_BYTES >> 10} KiB or {nodes.MAX_ITEMS:,} items. "
        "A rank that joins or restarts has only the initial value. {advice}"
    )
    NOT_INSPECTED = (
        "elastic cannot tell whether training changes {names}: it is an iterator, or too large to "
        "inspect. If it changes, a rank that joins or restarts has only the initial value. {advice}"
    )
    LOCAL = (
        "training sets {names} along with something that only this process has, such as a file, a "
        "folder or a hook. So a rank that joins or restarts keeps the initial value, and can set "
        "that up again. {advice}"
    )
    UNSHARED = (
        "{names} changes in code that only some ranks run, such as a micro-batch, a reward "
        "function or the data loader, so it depends on the number of nodes and on failures. Unless "
        "it is only for logging, change it {body}"
    )
    MAIN_LOST = (
        "the main rank was lost, so {names} may lack a change, unless that code is repeated. Only "
        "that rank changes it. To lose none, change it on every rank"
    )
    UNDONE = (
        "elastic undoes the change of {names}, because only some ranks make it. To keep it, use a "
        "buffer (register_buffer), or set it {body}"
    )


class Reports:
    def __init__(self) -> None:
        # How the script registers an object, and where all of its ranks run the same code.
        self.advice = f'{STATEFUL}, and pass state={{"name": that_object}}'
        self.body = "in after_update"
        run = launch.current
        self.is_main = not (run and run.worker and run.worker.slot)
        self.named: set[str] = set()
        # Those that were said to depend on the rank, which a script may accept for its logs.
        self.of_one_rank: set[str] = set()
        self.pending = defaultdict[Reason, list[str]](list)

    def add(self, reason: Reason, walk: Walk, path: Path) -> None:
        name = walk.label(path)
        if name not in self.named and len(self.named) < nodes.MAX_ITEMS:
            self.named.add(name)
            self.of_one_rank |= {name} if reason is Reason.UNSHARED else set()
            self.pending[reason].append(name)

    def flush(self) -> None:
        """Under plain Python no rank joins or restarts."""
        advice = f"If that matters, {self.advice}"
        while self.pending and self.is_main:
            reason, names = self.pending.popitem()
            if launch.current or reason is Reason.UNDONE:
                warn(reason.value.format(names=", ".join(names), advice=advice, body=self.body))
