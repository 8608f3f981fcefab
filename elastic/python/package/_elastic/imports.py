"""Runs code when a module is imported, without importing it earlier than the script would."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType


def when_imported(name: str, action: Callable[[ModuleType], object]) -> None:
    """Calls `action` once `name`, a module inside a package, is imported, or now if it was."""
    if name in sys.modules:
        action(sys.modules[name])
    else:
        sys.meta_path.insert(0, Finder(name, action))


@dataclass
class Finder:
    name: str
    action: Callable[[ModuleType], object]

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == self.name else None
        if spec and spec.loader:
            execute = spec.loader.exec_module

            def execute_and_act(module: ModuleType) -> None:
                execute(module)
                # Only the first finder of a module is asked.
                for finder in reversed(sys.meta_path):
                    if isinstance(finder, Finder) and finder.name == name:
                        finder.action(module)

            spec.loader.exec_module = execute_and_act  # type: ignore[method-assign]
        return spec
