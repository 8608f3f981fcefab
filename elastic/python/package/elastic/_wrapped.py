"""Under DDP, a script finds its model in the `module` of a wrapper."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from torch import nn

# Python looks for these in an object's class.
SPECIAL = """
    __call__ __setattr__ __delattr__ __getitem__ __iter__ __len__ __eq__ __hash__ __repr__ __dir__
""".split()


@contextmanager
def as_wrapper(model: nn.Module) -> Iterator[None]:
    """Gives the model a wrapper's attributes. Code that ignores them works on the model itself."""
    stock_state = model.__getstate__

    def state() -> dict[str, Any]:
        """Copies of the model do not get them."""
        return {name: value for name, value in stock_state().items() if name not in added}  # type: ignore[no-untyped-call]

    added: dict[str, Any] = {}
    if not hasattr(model, "module"):
        added = {"module": unwrapped(model), "__getstate__": state}
        added |= {} if hasattr(model, "no_sync") else {"no_sync": nullcontext}
    vars(model).update(added)
    try:
        yield
    finally:
        for name in added:
            vars(model).pop(name, None)


def unwrapped(model: nn.Module) -> Any:
    """Acts as the model, also for `isinstance`, but has no `module`. Scripts unwrap in a loop."""

    def get(_: object, name: str) -> Any:
        if name == "module":
            raise AttributeError(f"{type(model).__name__!r} object has no attribute 'module'")
        return getattr(model, name)

    methods = {name: staticmethod(getattr(model, name)) for name in SPECIAL if hasattr(model, name)}
    return type(type(model).__name__, (), methods | {"__getattribute__": get})()
