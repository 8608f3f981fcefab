"""Says which variables a process gets from the job, and leaves out those that it should not get."""

import os
import pathlib
import pickletools
import re
import textwrap
from collections.abc import Iterable
from contextlib import suppress

from _elastic import console, launch

from .._base.exceptions import is_out_of_memory
from .._process import note, warn
from . import local
from .entries import Entry
from .guards import own_source
from .nodes import ABSENT, MAX_ITEMS
from .walk import Path, Walk

# The longest list of names in a message, and the longest string whose initial value is stored.
MAX_TEXT = 256
# The names of the variables that each process keeps to itself.
excluded: set[str] = set()


def per_process(*variables: str) -> None:
    """Keeps variables out of the training state, so a rank that joins starts them anew.

    Use it for what describes one process or machine, such as a list of files on the local disk.
    Call it before training. The ranks' values then differ, so the weights must not depend on them.

    Args:
        *variables: The names, as elastic prints them. Only the last part counts, so `"self.kept"`
            covers each variable, attribute and key that is named `kept`, with all that it holds.

    Example:
        ```python
        exports = []
        elastic.per_process("exports")
        ```
    """
    for variable in variables:
        if not (isinstance(variable, str) and (words := re.findall(r"[^][.'\"]+", variable))):
            raise TypeError(
                f'per_process takes one name in each argument, as in "kept", not {variable!r:.60}'
            )
        excluded.add(words[-1])


def warn_of_unknown_names() -> None:
    for name in sorted(excluded - own_source().used) if excluded else ():
        warn(f"per_process names {name!r}, but the script has no such variable: is it misspelt?")


def is_excluded(path: Path) -> bool:
    return not excluded.isdisjoint(path[1:])


class Restored:
    def __init__(self) -> None:
        # The values that may come from another process, and their names in messages.
        self.entries: dict[Path, Entry] = {}
        self.names: set[str] = set()
        # The first value of each changed scalar: in this process, and in the job.
        self.own: dict[Path, object] = {}
        self.initial: dict[Path, object] = {}
        # The names that the job has stopped saving, and this node's file of them.
        self.stale: set[str] = set()
        self.file: pathlib.Path | None = None

    def read_stale(self, stored: Iterable[str] = ()) -> None:
        """Adds the names from a stored state, and from the nodes that share the dump folder."""
        self.stale.update(stored)
        for file in self.file.parents[1].glob(f"*/{self.file.name}") if self.file else ():
            with suppress(OSError):
                self.stale.update(file.read_text().split())
        excluded.update(self.stale)

    def remember(self, path: Path, value: object) -> None:
        if path not in self.own and len(self.own) < MAX_ITEMS:
            self.own[path] = value if is_argument(value) else ABSENT
            if self.own[path] is not ABSENT:
                self.initial.setdefault(path, value)

    def compare(self, path: Path, walk: Walk) -> None:
        """Notes that a saved value overrides the script's, if the job began with another one."""
        own = self.own.get(path, ABSENT)
        if own is not ABSENT and own != (first := self.initial[path]):
            name = walk.label(path)
            note(
                f"the script sets {name} to {own!r}, and an earlier run to {first!r}. Training "
                f"has changed it since, so the saved value overrides {own!r}. To use the new "
                "value, compute the variable from the step, or start over with --fresh"
            )

    def listed(self) -> str:
        names = sorted(self.names, key=lambda name: (name.count("."), name))
        return textwrap.shorten(", ".join(names), MAX_TEXT, placeholder=" …")

    def announce(self) -> None:
        stale = f". No longer saved: {', '.join(sorted(self.stale))}" if self.stale else ""
        if self.names or stale:
            note(f"restored the script's variables: {self.listed() or 'none'}{stale}")

    def advise(self, error: BaseException) -> str | None:
        if not self.names or is_out_of_memory(error):
            return None
        return (
            f"This process has restored {self.listed()} from the job. If one describes a single "
            "process or machine, pass its name to elastic.per_process before training"
        )

    def restart_if_stale(self, error: BaseException | None) -> None:
        """If a restored value names the missing file, the next worker goes on without the value."""
        file = error.filename if isinstance(error, FileNotFoundError) else None
        worker = launch.current and launch.current.worker
        if not (worker and self.file and isinstance(file, str | os.PathLike)):
            return
        absolute = pathlib.Path(os.path.abspath(file))
        missing = [one for one in (absolute, *absolute.parents) if not os.path.lexists(one)]
        paths = (path for path, entry in self.entries.items() if mentions(path, entry, missing))
        found = {name for path in paths for name in list(filter(is_name, path[1:]))[-1:]}
        with suppress(OSError):
            if names := sorted(found - excluded):
                self.file.write_text("\n".join([*self.stale, *names]))
                reason = f"this node lacks {file}, which is in the restored {' and '.join(names)}"
                warn(
                    f"{reason}. The worker restarts with that variable's initial value, and no "
                    "longer saves it. To avoid the restart, call "
                    f"elastic.per_process({', '.join(map(repr, names))})"
                )
                worker.record_exit_reason(reason)
                os._exit(1)


def is_argument(value: object) -> bool:
    """Whether a command line could have given the value. NaN and clock readings never repeat."""
    is_plain = type(value) in (bool, int, float, type(None)) and value == value
    is_plain |= type(value) is str and len(value) <= MAX_TEXT and console.mask(value) == value
    return is_plain and not local.is_reading(value, local.STARTED - local.STARTUP_SECONDS)


def is_name(part: object) -> bool:
    return isinstance(part, str) and part.isidentifier() and not part.startswith("__")


def mentions(path: Path, entry: Entry, missing: list[pathlib.Path]) -> bool:
    """Whether the value or its key is the missing file's name, or the path of it or its folder."""
    texts = [text for _, text, _ in pickletools.genops(entry.data)] if entry.data else []
    texts += [] if is_name(path[-1]) else [path[-1]]
    paths = (os.path.abspath(text) for text in texts if isinstance(text, str) and "/" in text)
    return any(one.name in texts for one in missing[:1]) or bool({*paths} & {*map(str, missing)})
