"""Says which variables a process has got from the job, and recovers if one names a lost file."""

import os
import pathlib
import pickletools
from collections.abc import Iterable
from contextlib import suppress

from _elastic import launch

from .._base.exceptions import is_out_of_memory
from .._process import note, warn
from . import excluded, local
from .entries import Entry
from .walk import Path, Walk

# How many names a message lists, and the longest string whose initial value is stored.
MAX_LISTED = 8
MAX_ARGUMENT = 256


class Restored:
    def __init__(self) -> None:
        # The values that may come from another process, and their names in messages.
        self.entries: dict[Path, Entry] = {}
        self.names: set[str] = set()
        # The first values that the job's scalars had, and those that this process has compared.
        self.initial: dict[Path, object] = {}
        self.compared: set[Path] = set()
        # The names that the job has stopped saving, and the file that keeps them over a restart.
        self.stale: set[str] = set()
        self.file: pathlib.Path | None = None

    def open(self, folder: os.PathLike[str]) -> None:
        self.file = pathlib.Path(folder, "per-process.txt")
        with suppress(OSError):
            self.add_stale(self.file.read_text().split())

    def add_stale(self, names: Iterable[str]) -> None:
        self.stale.update(names)
        excluded.names.update(names)

    def compare(self, path: Path, own: object, walk: Walk) -> None:
        """Notes that the saved value overrides `own`, if the job began with another value."""
        first = self.initial.get(path, own)
        if path not in self.compared and is_argument(own) and own != first:
            name = walk.label(path)
            note(
                f"the script sets {name} to {own!r}, and the job began with {first!r}. Training "
                f"has changed it since, so the saved value overrides {own!r}. To start it anew in "
                f"each process, call elastic.per_process({name!r}). To start over, add --fresh"
            )

    def listed(self) -> str:
        names = sorted(self.names, key=lambda name: (name.count("."), name))
        more = f" and {len(names) - MAX_LISTED} more" if names[MAX_LISTED:] else ""
        return ", ".join(names[:MAX_LISTED]) + more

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
            if names := sorted(found - excluded.names):
                self.file.write_text("\n".join([*self.stale, *names]))
                reason = f"this node lacks {file}, which is in the restored {' and '.join(names)}"
                warn(
                    f"{reason}. The worker restarts, and the job no longer saves that variable, so "
                    "each process starts with its initial value. To avoid the restart, call "
                    f"elastic.per_process({', '.join(map(repr, names))})"
                )
                worker.record_exit_reason(reason)
                os._exit(1)


def is_argument(value: object) -> bool:
    """Whether a command line could have given the value. NaN and clock readings never repeat."""
    if type(value) is str:
        return len(value) <= MAX_ARGUMENT
    is_plain = type(value) in (bool, int, float, type(None)) and value == value
    return is_plain and not local.is_reading(value, local.STARTED - local.STARTUP_SECONDS)


def is_name(part: object) -> bool:
    return isinstance(part, str) and part.isidentifier() and not part.startswith("__")


def mentions(path: Path, entry: Entry, files: list[pathlib.Path]) -> bool:
    """Whether the value, or its key in a dict, has the path of a file or an end of that path."""
    texts = [text for _, text, _ in pickletools.genops(entry.data)] if entry.data else []
    texts += [] if is_name(path[-1]) else [path[-1]]
    ends = {os.path.normpath(text).split("../")[-1] for text in texts if isinstance(text, str)}
    return any(f"/{file}".endswith(f"/{end}") for file in files for end in ends)
