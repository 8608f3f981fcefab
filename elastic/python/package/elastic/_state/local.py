"""Heuristics for `Tracker`: which values are a process's own timers, caches or resource flags."""

import logging
import math
import os
import sys
import threading
import time
from collections import Counter
from functools import cache
from typing import Any

from torch import nn

from .._model.absent import unguarded
from .nodes import ABSENT, SCALARS, is_number, is_own
from .walk import Change, is_handle

STARTED = time.monotonic()
# How long a process may have run before it imported this module.
STARTUP_SECONDS = 600
# Any save makes a folder, so this event only marks booleans as local, and not names or counts.
MINOR = "os.mkdir"
# Audit events whose effects last, and which another process would lack.
EVENTS = {MINOR, "tempfile.mkdtemp", "tempfile.mkstemp", "socket.connect", "subprocess.Popen"}
# `os.environ` calls these too, but it is compared directly, so that a brief change counts as none.
ENVIRONMENT_EVENTS = {"os.putenv", "os.unsetenv"}


@cache
def event_counts() -> Counter[str]:
    thread, counts = threading.get_ident(), Counter[str]()

    def count(event: str, arguments: tuple[Any, ...]) -> None:
        if event in EVENTS and threading.get_ident() == thread:
            counts[event] += event != MINOR or not os.path.exists(arguments[0])
        elif event in ENVIRONMENT_EVENTS and threading.get_ident() == thread:
            counts[event] += sys._getframe(1).f_globals is not vars(os)

    sys.addaudithook(count)
    return counts


def resources() -> Counter[str]:
    """Counts what this process has set up so far. Each state of the environment counts as one."""
    environment = str(hash(frozenset(os.environb.items())))
    return event_counts() + Counter({environment: 1, "handlers": len(logging._handlerList)})  # type: ignore[attr-defined]


def backward_hooks(model: nn.Module) -> int:
    """Counts the backward hooks that the script's own code has registered."""
    owners: list[Any] = [*model.modules(), *model.parameters()]
    with unguarded():
        tables = [owner._backward_hooks or {} for owner in owners]
    hooks = (getattr(hook, "func", hook) for table in tables for hook in table.values())
    return sum(is_own(getattr(hook, "__module__", "torch")) for hook in hooks)


def is_reading(value: object, since: float) -> bool:
    """Whether a clock has shown this value (an int is in ns) after the monotonic time `since`."""
    if type(value) is not float and type(value) is not int:
        return False
    seconds = value / 1e9 if type(value) is int else value
    now = time.monotonic()
    is_recent = max(since, 1) <= seconds <= now or 0 <= time.time() - seconds <= now - since + 1
    return is_recent and seconds != round(seconds, 2)


def is_clock(change: Change, since: float) -> bool:
    return is_reading(change.new, since) and is_reading(change.old, STARTED - STARTUP_SECONDS)


def increase(change: Change) -> float:
    are_numbers = type(change.new) is float and type(change.old) in (int, float)
    return change.new - change.old if are_numbers else 0.0


def is_duration(seconds: object, since: float) -> bool:
    """Whether `seconds` can be the difference of two clock readings: a whole number of ticks."""
    if type(seconds) is not float or not 0 < seconds <= time.monotonic() - since:
        return False
    if not seconds % math.ulp(time.time()):
        # A multiple of 1/256, such as 0.5, is more likely a constant of the script.
        return bool(seconds * 256 % 1)
    tolerance = 4 * math.ulp(time.monotonic())
    # A constant of the script has few digits.
    is_constant = math.isclose(seconds, float(f"{seconds:.2g}"), rel_tol=1e-10)
    return abs(math.remainder(seconds, 1e-9)) <= tolerance and not is_constant


def is_timer(change: Change, since: float) -> bool:
    """Whether the change stores a clock reading, stores a duration or adds a duration."""
    durations = (change.new, increase(change))
    return is_reading(change.new, since) or any(is_duration(one, since) for one in durations)


def is_opened(change: Change) -> bool:
    return is_handle(change.new) and not is_handle(change.old)


def is_cache(change: Change) -> bool:
    """Whether a missing value or `None` has become an object, but no log: a list of floats."""
    is_empty, new = change.old is ABSENT or change.old is None, change.new
    is_log = type(new) is list and set(map(type, new)) == {float}
    return is_empty and not (type(new) in SCALARS or is_number(new) or is_log)
