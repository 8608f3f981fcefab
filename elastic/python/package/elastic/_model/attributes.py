"""Keeps the settings that a loop body assigns, such as a dropout rate, as training state."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import nn

from .absent import unguarded
from .isolation import Copies
from .state import uncompiled

# The name of an object, and of its attribute.
Key = tuple[str, str]
SCALARS = {type(None), bool, int, float, str, np.float64, np.float32, np.int64, np.bool_}
ABSENT = object()


def scalars_of(tables: Mapping[str, dict[str, Any]]) -> dict[Key, Any]:
    return {
        (owner, name): value
        for owner, table in tables.items()
        for name, value in table.items()
        if type(value) in SCALARS and name[0] != "_"
    }


class Attributes:
    """Public scalar attributes of the model's modules and of `others`, and `requires_grad`."""

    def __init__(self, model: nn.Module, others: Mapping[str, object]) -> None:
        modules = {uncompiled(f"model.{name}."): one for name, one in model.named_modules()}
        owners = {"config": getattr(model, "config", None), **others}
        self.of_modules = {name: vars(module) for name, module in modules.items()}
        self.of_others = {name: getattr(owner, "__dict__", {}) for name, owner in owners.items()}
        self.tables = self.of_modules | self.of_others
        # There are many modules, and a body rarely changes one.
        self.copies = Copies(list(self.of_modules.values()))
        self.module_scalars = scalars_of(self.of_modules)
        self.parameters = {uncompiled(name): one for name, one in model.named_parameters()}
        self.ignored: set[Key] = set()
        self.changed: dict[Key, Any] = {}
        self.original: dict[Key, Any] = {}
        self.start()

    def start(self) -> None:
        """Earlier changes are not the body's."""
        if not self.copies.is_current():
            self.copies = Copies(self.copies.tables)
            self.module_scalars = scalars_of(self.of_modules)
        self.seen: dict[Key, Any] = self.module_scalars | scalars_of(self.of_others)
        with unguarded():
            self.seen |= {("", name): one.requires_grad for name, one in self.parameters.items()}

    def record(self) -> None:
        before = self.seen
        self.start()
        for key, value in self.seen.items():
            if value != before.get(key, ABSENT) and key not in self.ignored:
                self.original.setdefault(key, before.get(key, ABSENT))
                self.changed[key] = value

    def load(self, changed: dict[Key, Any]) -> None:
        self.start()
        for key, value in (self.original | changed).items():
            owner, name = key
            self.original.setdefault(key, self.seen.get(key, ABSENT))
            if not owner:
                self.parameters[name].requires_grad_(value)
            elif value is not ABSENT:
                self.tables.get(owner, {})[name] = value
            elif key in self.seen:
                del self.tables[owner][name]
        self.changed = changed
        self.start()
