"""Replaces attributes of other libraries' objects."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType


@contextmanager
def patched(owner: object, **attributes: object) -> Iterator[None]:
    before = {name: vars(owner)[name] for name in attributes if name in vars(owner)}
    for name, value in attributes.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name in attributes:
            setattr(owner, name, before[name]) if name in before else delattr(owner, name)


def replace_function(owner: ModuleType, name: str, replacement: object) -> None:
    """For good, and also in the modules that have imported it by name already."""
    stock = getattr(owner, name)
    for module in list(sys.modules.values()):
        if isinstance(module, ModuleType):
            # A lazy module would load itself on any other access.
            names = object.__getattribute__(module, "__dict__")
            for alias, value in list(names.items()):
                if value is stock:
                    names[alias] = replacement
