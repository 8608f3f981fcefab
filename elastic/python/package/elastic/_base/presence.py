"""Tells a process that is starting whether others train its job already.

Each rank locks one byte of a file in the job's shared folder, and its exit releases the lock.
"""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from _elastic import launch

# The descriptor that holds this process's lock.
held: int | None = None


def lock_file(run: launch.Launch) -> Path:
    return (run.checkpoint_folder() or Path(run.home, run["job.dump_folder"])) / ".ranks"


def announce() -> None:
    global held
    if launch.current and held is None:
        held = -1
        # Without locks, every process counts as the first.
        with suppress(OSError):
            held = os.open(lock_file(launch.current), os.O_CREAT | os.O_RDWR, 0o666)
            os.lseek(held, secrets.randbits(30), os.SEEK_SET)
            os.lockf(held, os.F_TLOCK, 1)


def is_late() -> bool:
    """Whether this process has yet to train, and another one does."""
    if launch.current and held is None:
        with suppress(OSError), open(lock_file(launch.current), "r+b") as file:
            try:
                os.lockf(file.fileno(), os.F_TEST, 0)
            except (BlockingIOError, PermissionError):
                return True
    return False
