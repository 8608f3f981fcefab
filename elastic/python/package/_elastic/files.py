"""Flushes the script's files in workers that never exit normally, and reports file overwrites."""

import gc
import io
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import IO, Any

from _elastic.imports import when_imported

# The file types whose `flush` leaves a complete file. A compressed file must be closed instead.
PLAIN = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO)
IN_MEMORY = (io.BytesIO, io.StringIO)
# The events that `watch_writes` reports, each with the index of its path argument. They are audit
# events, two wrapped functions, "create" for a new path, and "move" for the source of a rename.
PATH_ARGUMENT = {"create": 0, "open": 0, "os.remove": 0, "os.rename": 1, "shutil.rmtree": 0}
PATH_ARGUMENT |= {"_open_zipfile_writer": 0, "serialize_file": 1, "move": 0, "os.truncate": 0}
WATCHED = {*PATH_ARGUMENT, "os.mkdir", "tempfile.mkdtemp", "tempfile.mkstemp"}


def writable() -> list[IO[Any]]:
    """All files that are open for writing. The order is text, compressed, plain binary."""
    everything = gc.get_objects()
    # `isinstance` would wake up lazy objects.
    kinds = {kind for kind in set(map(type, everything)) if issubclass(kind, io.IOBase)}
    found = []
    for file in everything:
        try:
            if type(file) in kinds and not isinstance(file, IN_MEMORY) and file.writable():
                found.append(file)
        except (ValueError, AttributeError):
            pass  # Closed, or never opened.
    # A wrapper must be flushed before the file that it writes into.
    return sorted(found, key=lambda file: (type(file) is not io.TextIOWrapper, type(file) in PLAIN))


def is_open(file: IO[Any]) -> bool:
    try:
        return not file.closed
    except ValueError:
        return False  # Detached.


def flush(files: Iterable[IO[Any]]) -> None:
    for file in files:
        if isinstance(file, PLAIN) and is_open(file):
            file.flush()


def complete() -> None:
    """Flushes or closes all writable files, as the interpreter would at its exit."""
    for file in writable():
        if file is sys.stdout or file is sys.stderr or isinstance(file, PLAIN):
            flush([file])
        else:
            file.close()


def watch_writes(report: Callable[[str, Path], object]) -> None:
    """Reports the event and the path before a file is written anew, replaced or removed.

    It leaves out hidden folders, such as caches, and what `tempfile` has made.
    """
    home = Path.cwd()
    ignored = {Path("/dev"), Path("/proc"), Path(sys.prefix), Path(sys.pycache_prefix or "/dev")}

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in WATCHED:  # Each call of `id` is an event too.
            return
        if event in ("tempfile.mkdtemp", "tempfile.mkstemp"):
            ignored.add(Path(os.fsdecode(arguments[0])))
        if event == "os.rename":
            hook("move", arguments)
        open_flags = arguments[2] if event == "open" else 0
        if event == "os.mkdir" or (event == "open" and open_flags & os.O_EXCL):
            event = "" if os.path.exists(arguments[0]) else "create"  # The empty event is ignored.
        if event not in PATH_ARGUMENT or (event == "open" and not open_flags & os.O_TRUNC):
            return
        if event == "os.remove" and arguments[1] != -1:
            return  # The path is relative to a `dir_fd`, which `rmtree` has opened.
        if isinstance(name := arguments[PATH_ARGUMENT[event]], str | bytes | os.PathLike):
            path = Path(os.path.abspath(os.fsdecode(name)))
            short = path.relative_to(home) if path.is_relative_to(home) else path
            is_hidden = any(part.startswith((".", "__pycache__")) for part in short.parts)
            # `tempfile` opens its folder, with an opener that makes a file in it.
            is_temporary = event == "open" and path.is_dir()
            if not (is_hidden or is_temporary) and ignored.isdisjoint([short, *short.parents]):
                report(event, path)

    def wrap(module: object, name: str) -> None:
        def call(*args: Any, **kwargs: Any) -> Any:
            hook(name, args)
            return original(*args, **kwargs)

        original = getattr(module, name)
        setattr(module, name, call)

    sys.addaudithook(hook)
    # These write from native code, which raises no audit event.
    when_imported("torch.serialization", lambda module: wrap(module, "_open_zipfile_writer"))
    when_imported("safetensors.torch", lambda module: wrap(module, "serialize_file"))
