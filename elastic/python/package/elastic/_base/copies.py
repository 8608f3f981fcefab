"""Finds which of many containers have changed, with one native call."""

import copy
from typing import Any

import numpy as np

from _elastic import native


def restore(tables: list[dict[Any, Any]], saved: list[dict[Any, Any]]) -> bool:
    """Resets each dict in `tables` to its saved copy. Returns whether any had changed."""
    changed = differing(native.identities(tables), native.identities(saved))
    for at in changed:
        tables[at].clear()
        tables[at].update(saved[at])
    return bool(changed)


def differing(one: bytes, other: bytes) -> list[int]:
    """The positions at which two results of `native.identities` differ."""
    return np.flatnonzero(np.frombuffer(one, "u8") != np.frombuffer(other, "u8")).tolist()


def shallow(table: Any) -> Any:
    return dict(table) if isinstance(table, dict) else tuple(table)


class Copies:
    """A snapshot of some dicts, lists or sets. It compares their items by identity."""

    def __init__(self, tables: list[Any]) -> None:
        self.tables = list(tables)
        # These copies also keep the items alive, so that no new item gets the address of one.
        self.saved = list(map(shallow, tables))
        self.identities = native.identities(self.tables)

    def changed(self) -> list[int]:
        return differing(native.identities(self.tables), self.identities)

    def renewed(self) -> "Copies":
        """A current snapshot, which shares the unchanged copies with this one."""
        now = native.identities(self.tables)
        new = copy.copy(self)
        new.saved, new.identities = list(self.saved), now
        for at in differing(now, self.identities):
            new.saved[at] = shallow(self.tables[at])
        return new

    def restore(self) -> bool:
        """Resets the dicts to the snapshot. Returns whether any had changed."""
        changed = self.changed()
        return restore([self.tables[at] for at in changed], [self.saved[at] for at in changed])
