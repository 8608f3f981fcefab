"""Replaces attributes of other libraries' objects."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

MISSING = object()


class Patch:
    def __init__(self, owner: object, attributes: dict[str, object]) -> None:
        self.owner = owner
        # The values that are not in effect now.
        self.other = attributes

    def swap(self) -> None:
        current = {name: vars(self.owner).get(name, MISSING) for name in self.other}
        for name, value in self.other.items():
            if value is MISSING:
                delattr(self.owner, name)
            else:
                setattr(self.owner, name, value)
        self.other = current


class ActivePatches(threading.local):
    def __init__(self) -> None:
        self.stack: list[Patch] = []


active = ActivePatches()


@contextmanager
def patched(owner: object, **attributes: object) -> Iterator[None]:
    patch = Patch(owner, attributes)
    patch.swap()
    stack = active.stack
    stack.append(patch)
    try:
        yield
    finally:
        stack.remove(patch)
        patch.swap()


@contextmanager
def suspended_patches() -> Iterator[None]:
    """Lifts this thread's patches, so that another thread can make and undo its own."""
    for patch in reversed(active.stack):
        patch.swap()
    try:
        yield
    finally:
        for patch in active.stack:
            patch.swap()


def replace_function(owner: ModuleType, name: str, replacement: object) -> None:
    """Replaces a function permanently, also in the modules that have imported it by name."""
    stock = getattr(owner, name)
    for module in list(sys.modules.values()):
        if isinstance(module, ModuleType):
            # A lazy module would load itself on any other access.
            names = object.__getattribute__(module, "__dict__")
            for alias, value in list(names.items()):
                if value is stock:
                    names[alias] = replacement
