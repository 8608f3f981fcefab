"""Refuses changes to the trained parameters, since gradients and shards are laid out once.

Freezing a parameter is allowed: it then has no gradient, as one that the loss does not use.
"""

from collections.abc import Iterator
from operator import attrgetter, itemgetter
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from _elastic import native

from .._base.copies import Copies
from .state import uncompiled

ADVICE = (
    "fit cannot change which parameters it trains. To train a layer for part of a run, pass it to "
    "fit with requires_grad=True in a parameter group of its own, and schedule that group's "
    "learning rate to be 0 for the other steps"
)
PLAIN_TRAIN = ("torch.nn.modules.module", "transformers.modeling_utils")


class Trainable:
    """The trainable parameters and the optimizer's groups, as `fit` received them."""

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self.model, self.optimizer = model, optimizer
        self.parameters: dict[str, Tensor] = dict(model.named_parameters())
        self.requires_grad = {p for p in model.parameters() if p.requires_grad}
        self.places = self.current_places()
        frozen = self.places.keys() - self.requires_grad
        self.frozen = {name: p for name, p in self.parameters.items() if p in frozen}
        self.accept_structure()

    def accept_structure(self) -> None:
        """Takes a snapshot, so that `check` is cheap until the model or the groups change."""
        self.modules = list(self.model.modules())
        self.namespaces = list(map(vars, self.modules))
        self.structure = Copies(self.current_tables())
        # Whether `model.train()` does nothing but set the modules' flags.
        self.has_plain_train = all(
            getattr(one.train, "__module__", "") in PLAIN_TRAIN
            and not vars(one).get("_use_kernels")
            for one in self.modules
        )

    def current_tables(self, is_quick: bool = False) -> list[Any]:
        """Deleting from a `ModuleList` gives it a new dict, so the tables are looked up anew."""
        if not is_quick:
            self.module_tables = [
                *map(itemgetter("_modules"), self.namespaces),
                *map(itemgetter("_parameters"), self.namespaces),
            ]
        return [*self.module_tables, *map(itemgetter("params"), self.optimizer.param_groups)]

    def is_training(self) -> bool:
        return all(map(attrgetter("training"), self.modules))

    def current_places(self) -> dict[Tensor, tuple[int, int]]:
        """Each of the optimizer's parameters with its group and its index there."""
        groups = enumerate(self.optimizer.param_groups)
        return {p: (at, index) for at, group in groups for index, p in enumerate(group["params"])}

    def check(self, is_quick: bool = False) -> None:
        """A quick check misses a module's table that was replaced and not changed."""
        for name, change in self.changes(is_quick):
            raise RuntimeError(f"{uncompiled(name)} was {change} during training, but {ADVICE}")

    def changes(self, is_quick: bool) -> Iterator[tuple[str, str]]:
        yield from ((name, "unfrozen") for name, p in self.frozen.items() if p.requires_grad)
        if native.identities(self.current_tables(is_quick)) == self.structure.identities:
            return
        names: dict[Tensor, str] = {p: name for name, p in self.model.named_parameters()}
        places = self.current_places()
        for name, p in self.parameters.items():
            if p not in self.places or p not in self.requires_grad:
                continue
            if p not in names:
                yield name, "replaced" if name in names.values() else "removed from the model"
            elif p not in places:
                yield name, "removed from the optimizer"
        for p, place in places.items():
            if place != self.places.get(p):
                change = "moved in" if p in self.places else "added to"
                yield names.get(p, "a parameter"), f"{change} the optimizer's groups"
        self.accept_structure()
