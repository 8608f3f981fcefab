"""Finds which of many containers have changed, with one native call."""

import copy
from typing import Any

import numpy as np

from _elastic import native


def restore(table: dict[Any, Any], saved: dict[Any, Any]) -> bool:
    """Resets a dict to its saved copy. Returns whether it had changed."""
    if has_changed := native.identities([table]) != native.identities([saved]):
        table.clear()
        table.update(saved)
    return has_changed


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
        now = np.frombuffer(native.identities(self.tables), "u8")
        return np.flatnonzero(now != np.frombuffer(self.identities, "u8")).tolist()

    def renewed(self, changed: list[int]) -> "Copies":
        """A current snapshot, which shares the other tables' copies with this one."""
        new = copy.copy(self)
        if changed:
            new.saved, new.identities = list(self.saved), native.identities(self.tables)
        for at in changed:
            new.saved[at] = shallow(self.tables[at])
        return new

    def restore(self) -> bool:
        """Resets the dicts to the snapshot. Returns whether any had changed."""
        return sum(restore(self.tables[at], self.saved[at]) for at in self.changed()) > 0
