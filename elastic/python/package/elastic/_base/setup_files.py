"""Tells the files that only set-ups have written, such as `args.json`, from training's files.

At the end of its set-up, each process appends the checksums of its files to a shared list. Until
then it locks one byte of the list for each file, since several processes may start at once.
"""

import os
import time
import zlib
from contextlib import suppress
from pathlib import Path

# A larger file gets no checksum, so a joining process does not overwrite it.
MAX_BYTES = 64 << 20
# If a file changes later than this after a joining process has opened it, training has written it.
WRITING_SECONDS = 2


def checksum(path: Path) -> bytes:
    is_small = path.stat().st_size <= MAX_BYTES
    return b"%08x\n" % zlib.crc32(path.read_bytes(), zlib.crc32(bytes(path))) if is_small else b""


class SetupFiles:
    def __init__(self, shared_list: Path) -> None:
        self.paths: dict[Path, float] = {}  # When this process began to write each.
        # Closing any descriptor of the list would release the locks. With -1, each call fails.
        self.list = -1
        with suppress(OSError):
            self.list = os.open(shared_list, os.O_CREAT | os.O_RDWR | os.O_APPEND, 0o666)

    def is_locked(self, path: Path, command: int) -> bool:
        try:
            os.lseek(self.list, (1 << 32) + zlib.crc32(bytes(path)), os.SEEK_SET)
            os.lockf(self.list, command, 1)
        except OSError as error:
            return isinstance(error, BlockingIOError | PermissionError)
        return False

    def is_shared(self, path: Path) -> bool:
        """Whether another set-up is writing the file, or has left it as it is now."""
        with suppress(OSError):
            return self.is_locked(path, os.F_TEST) or checksum(path) in self.known()
        return False

    def known(self) -> list[bytes]:
        return os.pread(self.list, os.fstat(self.list).st_size, 0).splitlines(keepends=True)

    def add(self, path: Path) -> None:
        self.paths[path] = time.time()
        self.is_locked(path, os.F_TLOCK)

    def publish(self, is_late: bool) -> None:
        with suppress(OSError, ValueError), open(self.list, "ab") as file:
            known = set(self.known())
            for path in filter(Path.is_file, self.paths):
                if not is_late or path.stat().st_mtime < self.paths[path] + WRITING_SECONDS:
                    file.writelines({checksum(path)} - known)
