"""Warns once of each variable or attribute of the script whose changes elastic does not keep."""

from collections import defaultdict
from enum import Enum

from _elastic import launch

from .._process import warn
from . import nodes
from .walk import Path, Walk

STATEFUL = "put it in a module or another object with state_dict() and load_state_dict()"
# transformers and Accelerate set these themselves, in each process alike or whenever they save.
DERIVED = ("config.problem_type", "config.dtype", "config.architectures", "project.iteration")


class Reason(Enum):
    NOT_SAVED = (
        "training changes {names}, which elastic cannot save: it is not plain data, or has a "
        f"secret, or more than {nodes.MAX_VALUE_BYTES >> 10} KiB or {nodes.MAX_ITEMS:,} items. "
        "A rank that joins or restarts has only the initial value. {advice}"
    )
    NOT_INSPECTED = (
        "elastic cannot tell whether training changes {names}: it is an iterator, or too large to "
        "inspect. If it changes, a rank that joins or restarts has only the initial value. {advice}"
    )
    LOCAL = (
        "training sets {names} along with something that only this process has, such as a file, a "
        "folder or a hook, so elastic does not save it. A rank that joins or restarts has the "
        "initial value, and gets other weights if training depends on it. {advice}"
    )
    MAYBE_LOCAL = (
        "elastic saves {names}, which training sets along with something that only this process "
        "has, such as a file, a folder or a hook. A rank that joins or restarts gets the value "
        "without that set-up. Only if it records the set-up, pass its name to elastic.per_process"
    )
    UNSHARED = (
        "{names} changes in code that only some ranks run, such as a micro-batch, a reward "
        "function or the data loader, so it depends on the number of nodes and on failures. Change "
        "it {where}. {logging}"
    )
    MAIN_LOST = (
        "the main rank was lost, so {names} may lack a change, unless that code is repeated. Only "
        "that rank changes it. To lose none, change it on every rank"
    )
    UNDONE = (
        "elastic undoes the change of {names}, because only some ranks make it. To keep it, use a "
        "buffer (register_buffer), or set it {where}"
    )


class Reports:
    def __init__(self) -> None:
        # The warnings' advice for `fit`. `steps`, `hf` and `Accelerator` put in their own.
        self.advice = f'{STATEFUL}, and pass state={{"name": that_object}}'
        self.where_to_change = "in after_update"
        self.logging = "If it is only for logging, pass its name to elastic.per_process"
        run = launch.current
        # Each node's first worker prints, until `Loop.set_rank` chooses the main rank instead.
        self.is_main = not (run and run.worker and run.worker.slot)
        self.named: set[str] = set()
        # The names that depend on the rank, as a log may. `Tracker.digests` leaves them out.
        self.rank_dependent: set[str] = set()
        self.pending = defaultdict[Reason, list[str]](list)

    def add(self, reason: Reason, walk: Walk, path: Path) -> None:
        name = walk.label(path)
        # A slot that is saved may need another warning later.
        key = f"{name} is saved" if reason is Reason.MAYBE_LOCAL else name
        if not (key in self.named or name.endswith(DERIVED)) and len(self.named) < nodes.MAX_ITEMS:
            self.named.add(key)
            self.rank_dependent |= {name} if reason is Reason.UNSHARED else set()
            self.pending[reason].append(name)

    def flush(self) -> None:
        """Prints the pending warnings. Plain Python has no restarts, so only UNDONE applies."""
        advice = f"If that matters, {self.advice}. If not, pass its name to elastic.per_process"
        while self.pending and self.is_main:
            reason, names = self.pending.popitem()
            if launch.current or reason is Reason.UNDONE:
                parts = {"advice": advice, "where": self.where_to_change, "logging": self.logging}
                warn(reason.value.format(names=", ".join(names), **parts))
