"""Output streams that never fail the script, and never hold up a step or a save.

Before and after training they wait for their reader, as Python's own do. During training they drop
what it does not take, and say how much that was. They mask the secrets of the script's arguments.
"""

import io
import select
import sys
from collections import Counter
from typing import Any, TextIO

from _elastic import native

# How long a write during training waits for a reader that has stopped, once for each such stall.
PATIENCE_MS = 1000

# Whether a write waits for as long as the reader takes. It does while no step or save is at stake.
waits = False
# The lines and the bytes that were dropped since the last report, by stream and cause.
dropped_lines = Counter[tuple[str, str]]()
dropped_bytes = Counter[tuple[str, str]]()
# The stderr of the user's command. Under `--standalone`, an agent's own goes to the launcher.
user_stderr: TextIO = sys.stderr
secrets: list[str] = []


def mask(text: str) -> str:
    for secret in secrets:
        text = text.replace(secret, "***")
    return text


class Stream(io.FileIO):
    is_stalled = False
    has_dropped = False

    def write(self, data: Any, /) -> int:
        whole = memoryview(data).cast("B")
        shown = whole
        for secret in secrets:
            shown = memoryview(bytes(shown).replace(secret.encode(), b"***"))
        rest, cause = self.send(shown)
        if rest:
            self.has_dropped = True
            key = str(self.name).strip("<>"), cause
            dropped_lines[key] += rest.tobytes().count(b"\n")
            dropped_bytes[key] += len(rest)
        elif self.has_dropped and bytes(whole[-1:]) == b"\n":  # A report must not split a line.
            self.has_dropped = False
            report_dropped()
        return len(whole)

    def send(self, rest: memoryview) -> tuple[memoryview, str]:
        """Writes as much as it may. Returns the rest, and why that was not written."""
        poll = select.poll()
        poll.register(self, select.POLLOUT)
        try:
            while rest:
                if waits and not poll.poll(0):
                    native.report_progress()  # A slow reader is no hang of the script.
                if poll.poll(0 if self.is_stalled and not waits else PATIENCE_MS):
                    # A pipe that is ready takes only this much without blocking.
                    rest = rest[super().write(rest[: select.PIPE_BUF]) or 0 :]
                elif not waits:
                    break
        except BrokenPipeError:
            return rest[:0], ""  # The reader wants no more, as with `| head`.
        except OSError as error:
            return rest, f"it could not be written ({error.strerror})"
        self.is_stalled = bool(rest)
        return rest, "its reader had stopped during training"


def report_dropped() -> None:
    """Says how much was dropped since the last report. If that fails too, the counts remain."""
    for key, size in list(dropped_bytes.items()):
        stream: Any = user_stderr.buffer
        name, cause = key
        lines = f"{dropped_lines[key]:,} line{'' if dropped_lines[key] == 1 else 's'}"
        text = f"elastic: warning: dropped {lines} ({size:,} bytes) of the script's {name}"
        if not stream.send(memoryview(f"{text}, because {cause}\n".encode()))[0]:
            del dropped_lines[key], dropped_bytes[key]


def open_stream(descriptor: int, name: str, errors: str = "replace") -> io.TextIOWrapper:
    raw = Stream(descriptor, "w", closefd=False)
    vars(raw)["name"] = f"<{name}>"
    stream = io.TextIOWrapper(raw, sys.stdout.encoding, errors, line_buffering=True)
    vars(stream)["mode"] = "w"  # As `open` does.
    return stream


def protect_standard_streams(user_stderr_fd: int) -> None:
    global user_stderr
    user_stderr = open_stream(user_stderr_fd, "stderr")
    for name in ("stdout", "stderr"):
        old = getattr(sys, name)
        new = open_stream(old.fileno(), name, old.errors)
        new.reconfigure(write_through=old.write_through)
        vars(sys).update({name: new, f"__{name}__": new})
