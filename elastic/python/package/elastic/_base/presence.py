"""Decides whether a starting process runs the set-up that the script keeps for the main process.

Any process may become the main one, so each runs the set-up. But a process that joins a running job
skips it if it has a known hazard: an action that could destroy that job's files.

Each rank locks one byte of a file in the job's shared folder, and its exit releases the lock.
The file is empty, or says why joining processes skip the set-up. `setup_files` knows which files
a joining process may overwrite.
"""

import atexit
import os
import secrets
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from traceback import walk_stack

from _elastic import files, launch

from .._process import warn
from . import rehearsal
from .setup_files import SetupFiles
from .source import INSTALLED

# The descriptor that holds this process's lock.
held: int | None = None
# What this process has done in its set-up that a joining process must not repeat.
hazards: list[str] = []
setup_files: list[SetupFiles] = []


def lock_file(run: launch.Launch) -> Path:
    return (run.checkpoint_folder() or Path(run.home, run["job.dump_folder"])) / ".ranks"


def end_setup() -> None:
    if launch.current and setup_files:
        setup_files.pop().publish(is_late(launch.current))


def announce() -> None:
    """Takes this process's lock, once, so that later processes see that the job is training."""
    global held
    if launch.current and held is None:
        held = -1
        publish_hazard(launch.current)
        # Without locks, every process counts as the first.
        with suppress(OSError):
            held = os.open(lock_file(launch.current), os.O_CREAT | os.O_RDWR, 0o666)
            os.lseek(held, secrets.randbits(30), os.SEEK_SET)
            os.lockf(held, os.F_TLOCK, 1)


def publish_hazard(run: launch.Launch) -> None:
    with suppress(OSError), open(lock_file(run), "a") as file:
        if hazards and not file.tell():
            file.write(ascii(hazards[0]))
            warn(
                f"the script {hazards[0]} before training, so a process that joins later skips the "
                "code under is_main_process there, and lacks what that sets up when it becomes the "
                "main one. Do that outside the script, or set up the rest in every process"
            )


def is_late(run: launch.Launch) -> bool:
    """Whether another process trains the job already."""
    with suppress(OSError), open(lock_file(run), "r+b") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except (BlockingIOError, PermissionError):
            return True
        return rehearsal.is_late()  # `elastic chaos` can make a process act as a late one.
    return False


@cache
def skips_setup() -> bool:
    run = launch.current
    if run is None:
        return False
    is_joining = is_late(run)
    if is_joining and (not run.worker or lock_file(run).stat().st_size):
        return True
    if run.worker:
        guard_setup(run, is_joining)
    else:
        # The script may have changed since the job last ran.
        with suppress(OSError):
            os.truncate(lock_file(run), 0)
    return False


def guard_setup(run: launch.Launch, is_joining: bool) -> None:
    """A joining worker exits before a hazard takes effect, and its successor skips the set-up."""
    setup_files.append(own := SetupFiles(lock_file(run).with_name(".setup")))

    def note(hazard: str) -> None:
        if run.replica is None:  # Training has not begun.
            hazards.append(hazard)
            if is_joining or is_late(run):
                publish_hazard(run)
                os._exit(1)

    def on_write(event: str, path: Path) -> None:
        if run.replica is None and path not in own.paths and not path.is_symlink():
            is_overwritten = path.is_file() and path.stat().st_size and (is_joining or is_late(run))
            if event in ("shutil.rmtree", "move") or (is_overwritten and not own.is_shared(path)):
                note(f"overwrites or removes {path}")
            own.add(path)

    def on_command(event: str, _: object) -> None:
        if event in ("os.system", "subprocess.Popen"):
            callers = (frame.f_code.co_filename for frame, _ in walk_stack(sys._getframe(1)))
            caller = next((name for name in callers if name != subprocess.__file__), "")
            if not any(part in caller for part in INSTALLED):
                note("runs a command that may overwrite files")

    files.watch_writes(on_write)
    sys.addaudithook(on_command)
    atexit.register(note, "has failed in a joining process")
