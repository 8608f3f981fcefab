"""Tensors that stand in for a sharded weight while this rank does not hold it.

Each operation on one fetches the weight's current values, or raises. A view of such a tensor is a
stand-in too, so it follows the weight as it would without sharding.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from .._base.tensors import tensors_in

ABSENT = (
    "with shard=True the weights exist only while the model runs their unit, and after training. "
    "A loop over elastic.steps or a TrainerCallback can also read them, and an Accelerator's loop "
    "can after optimizer.step(). For any other use, pass shard=False"
)
READ_ONLY = (
    "the weights of a sharded model are read-only between steps: change a copy, or pass shard=False"
)

# Operations that need no values.
METADATA = set(
    """
    size dim ndimension numel nelement element_size get_device
    is_floating_point is_complex is_signed is_inference is_shared is_pinned requires_grad_
    retain_grad register_hook register_post_accumulate_grad_hook __len__ __hash__ __dir__
    _has_compatible_shallow_copy_type new_empty new_zeros new_ones new_full new_tensor empty_like
    zeros_like ones_like full_like rand_like randn_like randint_like new new_empty_strided
    """.split()
)
LAYOUT = {"stride", "storage_offset", "is_contiguous"}
# The only attributes that need values.
VALUE_ATTRIBUTES = {"data", "T", "mT", "H", "mH", "real", "imag", "__cuda_array_interface__"}
# Operations that need only the values of their first argument.
LIKE_OTHER = {"to", "type_as", "view_as", "reshape_as", "expand_as"}
# Operations whose result does not keep the memory alive.
POINTERS = {"data_ptr", "untyped_storage", "_typed_storage", "storage", "__cuda_array_interface__"}

# In this context, a stand-in is an ordinary tensor without values, and its metadata is cheap.
unguarded: Any = torch._C.DisableTorchFunctionSubclass


@cache
def hole(dtype: torch.dtype, device: torch.device) -> Tensor:
    """The memory of every stand-in, for C++ code that does not call `__torch_function__`."""
    with torch.inference_mode(False):
        fill = math.nan if dtype.is_floating_point else 0
        value = torch.full((), fill, dtype=dtype, device=device)
    # Only CUDA builds of PyTorch can forbid the access. Elsewhere, such C++ code reads NaN.
    if forbid := getattr(torch._C, "_set_storage_data_ptr_access_error_msg", None):
        forbid(storage_id(value), ABSENT)
    return value


def storage_id(tensor: Tensor) -> int:
    return int(tensor.untyped_storage()._cdata) if tensor.layout == torch.strided else 0


class Source(Protocol):
    """Where a stand-in gets its values."""

    def read(self) -> Tensor:
        """The whole weight, contiguous and at the start of its storage."""

    def track(self, alias: "Alias") -> None: ...

    def pin(self, values: Tensor) -> None:
        """Keeps what `read` gave until the loop body ends."""

    def forget(self) -> None:
        """Drops what `read` gave, which the script may have changed."""

    def is_offloaded(self) -> bool:
        """Whether the values are a copy on the CPU, so that `.cpu()` gives a snapshot."""


class Layout(NamedTuple):
    """The arguments of `as_strided`."""

    size: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    @classmethod
    def of(cls, view: Tensor, start: int = 0) -> "Layout":
        return cls(tuple(view.shape), view.stride(), int(view.storage_offset()) - start)


class StandIn:
    source: Source
    # The view's position within the weight, or `None` for the whole weight.
    place: Layout | None = None

    @classmethod
    def __torch_function__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        is_assigned = name == "__set__"
        if is_attribute := name in ("__get__", "__set__", "__delete__"):
            name = getattr(func.__self__, "__name__", None) or func.__self__.fget.__name__
        with unguarded():
            is_query = name == "type" and len(args) == 1 and not kwargs
            if name in METADATA or is_query or (is_attribute and name not in VALUE_ATTRIBUTES):
                return func(*args, **kwargs)
            if name in LAYOUT:
                blank = torch.empty(args[0].shape, device="meta")
                place = args[0].place or Layout.of(blank)
                return func(blank.as_strided(*place), *args[1:], **kwargs)
            if is_assigned:
                # `Module.to` assigns each parameter, also if nothing has changed.
                if args[1] is not args[0]:
                    raise RuntimeError(READ_ONLY)
                return None
            if name in ("data", "detach") and args:
                return make_alias(func(*args, **kwargs), args[0].source, args[0].place)
            return call(func, name, args, kwargs)


class Absent(StandIn, nn.Parameter):
    """The base of a parameter's class while this rank does not hold its values."""

    def __deepcopy__(self, memo: dict[int, Any]) -> nn.Parameter:
        return memo.setdefault(id(self), nn.Parameter(self.data.clone(), self.requires_grad))  # type: ignore[no-any-return]

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        return repr(self.__deepcopy__({}))


class Alias(StandIn, Tensor):
    """A view of an absent weight."""

    def plain(self) -> Tensor:
        with unguarded():
            return values_of(self, self.source.read())

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return memo.setdefault(id(self), self.plain().clone())  # type: ignore[no-any-return]

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.plain().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        return repr(self.plain())

    def __dlpack__(self, *args: Any, **kwargs: Any) -> Any:
        return self.plain().__dlpack__(*args, **kwargs)

    def settle(self) -> None:
        """Turns this alias into an ordinary view, once the weight is whole again."""
        values = self.plain()
        self.__class__ = Tensor  # type: ignore[assignment]
        self.data = values
        del self.source, self.place


def make_alias(view: Any, source: Source, place: Layout | None) -> Any:
    """Turns `view` into an `Alias` in place, so that it stays in the autograd graph."""
    hollow(view)
    view.__class__, view.source, view.place = Alias, source, place
    source.track(view)
    return view


def hollow(tensor: Tensor) -> None:
    tensor.data = hole(tensor.dtype, tensor.device).expand(tensor.shape)


def values_of(stand_in: Any, whole: Tensor) -> Tensor:
    if stand_in.place is None:
        return whole
    with torch.inference_mode(False):
        return whole.view(-1).view(stand_in.dtype).as_strided(*stand_in.place)


@contextmanager
def filled(stand_in: Any, whole: Tensor) -> Iterator[None]:
    empty, stand_in.data = stand_in.data, values_of(stand_in, whole)
    try:
        yield
    finally:
        # Offloaded values can stay, since the source keeps that copy on the CPU anyway.
        if not stand_in.source.is_offloaded():
            stand_in.data = empty


def call(func: Callable[..., Any], name: str, args: Any, kwargs: dict[str, Any]) -> Any:
    """Runs an operation on its stand-ins' values. Writes raise, and new views become aliases."""
    operands = tensors_in(args[:1] if name in LIKE_OTHER else (args, kwargs))
    given: list[Any] = [*{id(one): one for one in operands if isinstance(one, StandIn)}.values()]
    # Reading may run the trainer, which must find every parameter empty.
    sources = [one.source for one in given]
    wholes = [source.read() for source in sources]
    versions = [one._version for one in given]
    with ExitStack() as stack:
        for one, whole in zip(given, wholes, strict=True):
            stack.enter_context(filled(one, whole))
        result = func(*args, **kwargs)
    if versions != [one._version for one in given]:
        for source in sources:
            source.forget()
        raise RuntimeError(READ_ONLY)
    for one, source, whole in zip(given, sources, wholes, strict=True):
        if name in POINTERS:
            source.pin(whole)
        elif name in ("cpu", "to") and result is one and source.is_offloaded():
            source.forget()
            return values_of(one, whole)
    if isinstance(result, np.ndarray) and not result.flags.owndata:
        result.flags.writeable = False
    if not given:
        return result
    by_storage = dict(zip(map(storage_id, wholes), sources, strict=True))
    for view in tensors_in(result):
        if not isinstance(view, StandIn) and (found := by_storage.get(storage_id(view))):
            make_alias(view, found, Layout.of(view))
    return result
