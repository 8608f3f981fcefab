"""Finds out whether a micro-batch's gradient depends on what other devices would have sent.

A `Tape` records the operations on the results of collectives. If they lead to the loss, they are
repeated with other values for the other devices, and the gradients are compared. To "mark" a
tensor is to make it a `Received`. Under `unguarded()`, operations on it are not recorded.
"""

from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from .._base.patching import patched
from .._base.tensors import tensors_in
from .._model.absent import ABSENT, StandIn, unguarded
from .._process import device

# The largest change of a gradient, relative to its norm, that counts as no change.
TOLERANCE = 1e-3
BACKWARD = (Tensor.backward, torch.autograd.backward)
TO_NUMBER = (Tensor.item, Tensor.__float__, Tensor.__int__, Tensor.__bool__)
ONE_BATCH = (
    "but each micro-batch runs on its own. For a loss over several devices' samples, raise the "
    "batch size per device and pass devices=1, or use `elastic torchrun`"
)


class Dependent(RuntimeError):
    """The loss needs other devices' samples."""


class Received(Tensor):
    """In a micro-batch, the class of each tensor that comes from a collective."""

    tape: ClassVar["Tape | None"] = None

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not all(issubclass(cls, kind) for kind in types):
            return NotImplemented
        kwargs = kwargs or {}
        assert cls.tape
        if func in BACKWARD:
            for tensor in tensors_in((args, kwargs)):
                cls.tape.check(tensor)
            return func(*args, **kwargs)
        with unguarded():
            if func in TO_NUMBER:
                return func(cls.tape.own_number(args[0]))
            result = func(*args, **kwargs)
            cls.tape.record(func, args, kwargs, result)
        return result

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return self.detach().clone()

    def __format__(self, spec: str) -> str:
        assert self.tape
        with unguarded():
            return format(self.tape.own_number(self) if spec else self.detach(), spec)

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        with unguarded():
            return repr(self.detach())

    def __reduce_ex__(self, protocol: Any) -> Any:
        with unguarded():
            return self.detach().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]


class Source(NamedTuple):
    """The result of a collective: `tensor` has one copy of `value` for each sender."""

    tensor: Tensor
    value: Tensor
    is_own: list[bool]
    # Whether `tensor` lacks the other devices' parts, so that even a count is wrong.
    is_incomplete: bool = False


class Operation(NamedTuple):
    function: Callable[..., Any]
    arguments: Any
    results: list[Tensor]
    has_grad: bool
    autocast: Any


class Tape:
    def __init__(self, kept: Any, devices: int, warn: Callable[[str], None]) -> None:
        """`kept` has the script's tensors that hold received values, such as a queue of samples."""
        self.kept, self.entries = kept, list[Source | Operation]()
        self.devices, self.warn = devices, warn
        # By `id`: each tensor that is marked, and the collective that it comes from.
        self.marked: dict[int, tuple[Tensor, str]] = {}
        # The warnings that are due at the end of the micro-batch, each with the gathered value.
        self.pending: dict[str, Tensor] = {}

    def __enter__(self) -> "Tape":
        self.patch = patched(Received, tape=self)
        self.patch.__enter__()
        for tensor, site in list(self.kept.items()):
            self.add_source(Source(tensor, tensor, [False]), site)
        return self

    def __exit__(self, *_: object) -> None:
        for tensor, _site in self.marked.values():
            tensor.__class__ = Tensor
        for warning in self.pending:
            self.warn(warning)
        self.marked.clear()
        self.entries.clear()
        self.patch.__exit__(None, None, None)

    def own_number(self, tensor: Tensor) -> Tensor:
        """Takes the first of one number per device: a single-process script expects a scalar."""
        return tensor.detach().flatten()[0] if tensor.numel() == self.devices else tensor.detach()

    def mark(self, tensor: Tensor, site: str) -> None:
        if type(tensor) in (Tensor, Received):
            tensor.__class__, self.marked[id(tensor)] = Received, (tensor, site)

    def add_source(self, source: Source, site: str) -> None:
        with unguarded():
            self.entries.append(source._replace(value=source.value.detach().clone()))
            self.mark(source.tensor, site)
            # The script may gather into the parts of one tensor.
            if (whole := source.tensor._base) is not None and type(whole) is Tensor:
                self.entries.append(Source(whole, whole.detach(), [False]))
                self.mark(whole, site)

    def record(self, function: Any, args: Any, kwargs: dict[str, Any], result: object) -> None:
        name = getattr(function, "__name__", "")
        operands = list(tensors_in((args, kwargs)))
        results = [args[0]] if name == "__setitem__" else list(tensors_in(result))
        sites = [self.marked[id(one)][1] for one in operands if id(one) in self.marked]
        if not (results and sites):
            return
        if name in ("__setitem__", "copy_") and not args[0].requires_grad:
            self.kept[args[0] if args[0]._base is None else args[0]._base] = sites[0]
        kind = device().type
        autocast = kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)
        # The script may change a list of tensors later.
        arguments = tree_map_only(Tensor, lambda tensor: tensor, (args, kwargs))
        operation = Operation(function, arguments, results, torch.is_grad_enabled(), autocast)
        self.entries.append(operation)
        for tensor in results:
            self.mark(tensor, sites[0])

    def check(self, loss: Tensor) -> None:
        """Raises if the gradient depends on other devices' values. Otherwise unmarks the loss."""
        if id(loss) not in self.marked:
            return
        site = self.marked[id(loss)][1]
        with unguarded():
            is_dependent = self.is_dependent(loss)
        if is_dependent:
            raise Dependent(f"the loss depends on {site}, {ONE_BATCH}")
        if is_dependent is None:
            self.warn(
                f"the loss uses {site} in operations that cannot be repeated. If its gradient "
                "depends on other devices' values, the result is not that of DDP"
            )
        loss.__class__ = Tensor

    def is_dependent(self, loss: Tensor) -> bool | None:
        """Whether other devices' values change the gradient, or `None` if a replay cannot tell."""
        if not loss.requires_grad:
            # The loss consists of received values alone.
            return True
        replay = Replay(self, is_varied=False)
        try:
            same = replay.gradients(loss)
            other = Replay(self, is_varied=True).gradients(loss)
        except (RuntimeError, IndexError, TypeError, ValueError):
            return None
        if not all(map(is_close, same, other)):
            return True
        return False if replay.is_complete else None


class Replay:
    """Repeats a tape on copies, apart from the model's graph."""

    def __init__(self, tape: Tape, is_varied: bool) -> None:
        self.tape, self.is_varied = tape, is_varied
        self.copies: dict[int, Tensor] = {}
        # The values of this micro-batch through which a gradient reaches the model.
        self.leaves: list[Tensor] = []
        # The backward pass of an `autograd.Function` is not recorded, so gradients may be missing.
        self.is_complete = True

    def gradients(self, loss: Tensor) -> list[Tensor]:
        # Each replay draws the same random numbers, and takes none from the micro-batch.
        with torch.random.fork_rng([device()] if device().type == "cuda" else []):
            for entry in self.leading_to(loss):
                self.receive(entry) if isinstance(entry, Source) else self.run(entry)
        total = self.copies[id(loss)].sum()
        return list(torch.autograd.grad(total, self.leaves, materialize_grads=True))

    def leading_to(self, loss: Tensor) -> list[Source | Operation]:
        needed, found = {id(loss)}, list[Source | Operation]()
        for entry in reversed(self.tape.entries):
            results = [entry.tensor] if isinstance(entry, Source) else entry.results
            if any(id(one) in needed or id(one._base) in needed for one in results):
                found.append(entry)
                if isinstance(entry, Operation):
                    needed.update(map(id, tensors_in(entry.arguments)))
        return found[::-1]

    def copy(self, value: Tensor, requires_grad: bool) -> Tensor:
        if requires_grad:
            self.leaves.append(value.detach().requires_grad_())
        return self.leaves[-1].clone() if requires_grad else value.detach().clone()

    def receive(self, source: Source) -> None:
        own = self.copy(source.value, source.tensor.requires_grad).reshape(-1)
        other = own.detach()
        if self.is_varied:
            other = other + 1 if source.is_incomplete else varied(other)
        parts = [own if is_own else other for is_own in source.is_own]
        self.copies[id(source.tensor)] = torch.cat(parts).view(source.tensor.shape)

    def operand(self, tensor: Tensor) -> Tensor:
        if isinstance(tensor, StandIn):  # A sharded weight whose values are not here.
            raise RuntimeError(ABSENT)
        if id(tensor) not in self.copies:
            self.copies[id(tensor)] = self.copy(tensor, tensor.requires_grad)
        return self.copies[id(tensor)]

    def run(self, operation: Operation) -> None:
        arguments = tree_map_only(torch.Generator, copy_generator, operation.arguments)
        args, kwargs = tree_map_only(Tensor, self.operand, arguments)
        with torch.set_grad_enabled(operation.has_grad), torch.autocast(*operation.autocast):
            result = operation.function(*args, **kwargs)
        values = list(tensors_in(result)) or args[:1]
        for tensor, value in zip(operation.results, values, strict=True):
            if tensor.requires_grad and not value.requires_grad and not operation.has_grad:
                self.is_complete = False
            self.copies[id(tensor)] = value


def copy_generator(generator: torch.Generator) -> torch.Generator:
    return torch.Generator(generator.device).set_state(generator.get_state())


def varied(values: Tensor) -> Tensor:
    """Perturbs fractions. Whole numbers are counts, masks or labels, on which devices may agree."""
    if not values.is_floating_point():
        return values
    factors = torch.linspace(0.5, 0.9, len(values), device=values.device).to(values.dtype)
    return torch.where(values == values.round(), values, values * factors)


def is_close(one: Tensor, other: Tensor) -> bool:
    """Compares two gradients. An overflow in the first proves nothing, so it counts as close."""
    norm = one.float().norm()
    return bool(not norm.isfinite() or (one - other).float().norm() <= TOLERANCE * norm)
