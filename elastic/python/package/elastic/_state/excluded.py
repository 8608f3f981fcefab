"""The names of the variables that each process keeps to itself."""

import re
from typing import Any

from .._process import warn
from .guards import own_source

names: set[str] = set()


def per_process(*variables: str) -> None:
    """Keeps variables out of the training state, so a rank that joins starts them anew.

    Use it for what describes one process or machine, such as a list of files on the local disk.
    Call it before training, in every process.

    Args:
        *variables: The names, as elastic prints them. Only the last part counts, so `"self.kept"`
            covers each variable, attribute and key that is named `kept`, with all that it holds.

    Example:
        ```python
        exports = []
        elastic.per_process("exports")
        ```
    """
    for variable in variables:
        if not (isinstance(variable, str) and (words := re.findall(r"[^][.'\"]+", variable))):
            raise TypeError(
                f'per_process takes the names of variables, such as "exports", not {variable!r:.60}'
            )
        names.add(words[-1])


def warn_of_unknown_names() -> None:
    for name in sorted(names - own_source().assigned) if names else ():
        warn(
            f"per_process names {name!r}, but the script assigns no such variable: is it misspelt?"
        )


def is_excluded(path: tuple[Any, ...]) -> bool:
    return not names.isdisjoint(path[1:])
