"""Output streams that never fail or stall the script. Like the agent's, they drop text instead."""

import io
import select
import sys
from contextlib import suppress
from typing import Any

# How long a write waits for a reader that has stopped reading, once for each such stall.
PATIENCE_MS = 1000


class Lossy(io.FileIO):
    is_stalled = False

    def write(self, data: Any, /) -> int:
        rest = whole = memoryview(data).cast("B")
        poll = select.poll()
        poll.register(self, select.POLLOUT)
        with suppress(OSError):
            while rest and poll.poll(0 if self.is_stalled else PATIENCE_MS):
                # A pipe that is ready takes only this much without blocking.
                rest = rest[super().write(rest[: select.PIPE_BUF]) or 0 :]
        self.is_stalled = bool(rest)
        return len(whole)


def open_stream(descriptor: int, errors: str = "replace") -> io.TextIOWrapper:
    raw = Lossy(descriptor, "w", closefd=False)
    stream = io.TextIOWrapper(raw, sys.stdout.encoding, errors, line_buffering=True)
    vars(stream)["mode"] = "w"  # As `open` does.
    return stream


def protect_standard_streams() -> None:
    for name in ("stdout", "stderr"):
        old = getattr(sys, name)
        new = open_stream(old.fileno(), old.errors)
        vars(new.buffer)["name"] = f"<{name}>"
        new.reconfigure(write_through=old.write_through)
        vars(sys).update({name: new, f"__{name}__": new})
