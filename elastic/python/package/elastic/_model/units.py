"""A sharded model's parameters, in units whose weights are gathered together.

A parameter keeps its identity, shape and device, but has values only while its unit runs.
"""

import mmap
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate

import torch
from torch import Tensor, nn

from .._base.tensors import Memory, memory_of
from .absent import hole
from .blocks import Part, resizable, tensor_of
from .state import uncompiled

HUGE_PAGE = 2 << 20
COMPUTE_DTYPES = (torch.float32, torch.bfloat16)


@dataclass(eq=False)
class Weight:
    # A tied weight has several names.
    names: list[str]
    parameter: nn.Parameter
    unit: int
    is_trained: bool
    # The dtype in which the model computes.
    dtype: torch.dtype
    # The index among the trained or the frozen weights, and the byte offset in the unit's buffer.
    index: int = 0
    offset: int = 0
    # The parameter's class while it has no values. Its data is then a hole: one shared element.
    absent: type[nn.Parameter] = nn.Parameter

    def __post_init__(self) -> None:
        self.name, self.shape = self.names[0], self.parameter.shape
        self.strides = torch.empty(self.shape, device="meta").stride()
        self.own_dtype = self.parameter.dtype
        self.nbytes = self.parameter.numel() * self.dtype.itemsize

    def take(self, device: torch.device) -> Tensor | None:
        """Empties the parameter. Returns its values, unless it was on the meta device."""
        dtypes = self.dtype, self.own_dtype
        self.holes = {dtype: hole(dtype, device).expand(self.shape) for dtype in dtypes}
        values, self.parameter.grad = self.parameter.data, None
        if not values.is_meta:
            self.parameter.data = self.holes[self.own_dtype]
            return values
        blank = nn.Parameter(self.holes[self.own_dtype], self.parameter.requires_grad)
        vars(blank).update(vars(self.parameter))
        torch.utils.swap_tensors(self.parameter, blank)  # type: ignore[no-untyped-call]
        return None

    def show(self, values: Tensor) -> None:
        self.parameter.__class__ = nn.Parameter
        self.parameter.data = values

    def hide(self, dtype: torch.dtype) -> None:
        self.show(self.holes[dtype])
        self.parameter.__class__ = self.absent

    def within(self, memory: Tensor) -> Tensor:
        """This weight's view of `memory`, the buffer of its unit's trained or frozen weights."""
        return memory[self.offset : self.offset + self.nbytes].view(self.dtype).view(self.shape)


class Room:
    """A buffer that can be freed and refilled. It keeps its storage, which autograd's views use."""

    def __init__(self, nbytes: int, device: torch.device) -> None:
        self.nbytes, self.pages = nbytes, None
        if device.type != "cpu" or nbytes < HUGE_PAGE // 4:
            self.tensor = resizable(nbytes, device)
            return
        # On the heap, a forward pass's autograd nodes would keep freed buffers from merging.
        self.pages = mmap.mmap(-1, nbytes + HUGE_PAGE, mmap.MAP_PRIVATE)
        whole = torch.frombuffer(self.pages, dtype=torch.uint8)
        start = -whole.data_ptr() % HUGE_PAGE
        self.tensor = whole[start : start + nbytes]
        with suppress(OSError):
            self.pages.madvise(mmap.MADV_HUGEPAGE, start, nbytes // HUGE_PAGE * HUGE_PAGE)

    def allocate(self) -> None:
        if self.tensor.untyped_storage().nbytes() == 0:
            self.tensor.untyped_storage().resize_(self.nbytes)

    def free(self) -> None:
        if self.pages is None:
            self.tensor.untyped_storage().resize_(0)
        else:
            self.pages.madvise(mmap.MADV_DONTNEED)


@dataclass(eq=False)
class Unit:
    module: nn.Module
    weights: list[Weight] = field(default_factory=list)
    # The bytes of the trained and of the frozen weights, with padding.
    sizes: tuple[int, int] = (0, 0)
    # The buffers of the trained (`True`) and the frozen (`False`) weights.
    rooms: dict[bool, Room] = field(default_factory=dict)
    views: dict[Weight, Tensor] = field(default_factory=dict)
    # Whether the frozen weights have memory, and whether that is the rank's own shard.
    has_frozen: bool = False
    is_borrowed: bool = False
    # An embedding with `max_norm` rewrites its frozen weights, so each step needs a new copy.
    rewrites_frozen: bool = False
    is_shown: bool = False

    @cached_property
    def parameter_ids(self) -> set[int]:
        """Each call of `id` runs the worker's audit hooks."""
        return {id(weight.parameter) for weight in self.weights}

    @cached_property
    def trained(self) -> list[Weight]:
        return [weight for weight in self.weights if weight.is_trained]

    @cached_property
    def is_dense(self) -> bool:
        """Whether the trained weights fill their buffer in this order, without padding."""
        starts = [0, *accumulate(weight.nbytes for weight in self.trained)]
        return starts == [*(weight.offset for weight in self.trained), self.sizes[0]]

    def allocate(self, device: torch.device) -> tuple[Memory | None, Memory | None]:
        """Returns the memory that has yet to be filled with trained and with frozen weights."""
        trained = self.allocate_room(device, is_trained=True)
        frozen = None if self.has_frozen else self.allocate_room(device, is_trained=False)
        self.has_frozen = True
        return trained, frozen

    def allocate_room(self, device: torch.device, is_trained: bool) -> Memory | None:
        if not (nbytes := self.sizes[not is_trained]):
            return None
        if is_trained not in self.rooms:
            with torch.inference_mode(False):
                self.rooms[is_trained] = Room(nbytes, device)
                self.place(self.rooms[is_trained].tensor, is_trained)
        self.rooms[is_trained].allocate()
        return memory_of(self.rooms[is_trained].tensor)

    def place(self, memory: Tensor, is_trained: bool) -> None:
        self.views |= {w: w.within(memory) for w in self.weights if w.is_trained == is_trained}

    def borrow(self, frozen: Part) -> None:
        """Uses the rank's shard, which is aligned like a `Room`, as the frozen weights."""
        self.rooms.pop(False, None)
        with torch.inference_mode(False):
            self.place(tensor_of(frozen).view(torch.uint8), is_trained=False)
        self.has_frozen = self.is_borrowed = True

    def give_back(self) -> None:
        """Lets go of borrowed weights, so that a new shard can take their memory."""
        if self.is_borrowed:
            self.views = {weight: view for weight, view in self.views.items() if weight.is_trained}
            self.has_frozen = self.is_borrowed = False

    def free(self, keeps_frozen: bool = False) -> None:
        self.hide()
        keeps_frozen &= not self.rewrites_frozen
        for is_trained, room in self.rooms.items():
            if is_trained or not keeps_frozen:
                room.free()
        self.has_frozen &= keeps_frozen or self.is_borrowed

    def show(self) -> None:
        if not self.is_shown:
            self.is_shown = True
            for weight, view in self.views.items():
                weight.show(view)

    def hide(self) -> None:
        if self.is_shown:
            self.is_shown = False
            for weight in self.weights:
                weight.hide(weight.dtype)


def count(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def find_layers(module: nn.Module, total: int) -> list[nn.Module]:
    """The members of the outermost module lists. Tries to split any over a third of `total`."""
    children = list(module.children())
    is_uniform = isinstance(module, nn.ModuleDict) and len(set(map(type, children))) == 1
    is_list = is_uniform or isinstance(module, nn.ModuleList | nn.Sequential)
    layers: list[nn.Module] = []
    for child in children:
        is_layer = is_list and len(children) > 1 and type(child).forward is not nn.Module.forward
        inner = [] if is_layer and 3 * count(child) <= total else find_layers(child, total)
        layers += [child] if is_layer and not inner else inner
    return layers


def divide(
    model: nn.Module,
    layers: Iterable[nn.Module] | None,
    trained: set[Tensor],
    dtype: torch.dtype | None,
) -> list[Unit]:
    """Groups weights into units. Unit 0, the root, has those in no layer or in several layers."""
    if dtype is not None and dtype not in COMPUTE_DTYPES:
        raise ValueError(f"dtype must be torch.bfloat16 or torch.float32, not {dtype!r}")
    chosen = list(find_layers(model, count(model)) if layers is None else layers)
    modules = set(model.modules()) - {model}
    for layer in chosen:
        if not isinstance(layer, nn.Module) or layer not in modules:
            raise ValueError(f"units must be submodules of the model, not {type(layer).__name__}")
    names: dict[nn.Parameter, list[str]] = {}
    homes: dict[nn.Parameter, nn.Module] = {}

    def visit(module: nn.Module, path: str, home: nn.Module, layers: set[nn.Module]) -> None:
        if module in layers and home is not model:
            raise ValueError(f"units must not contain each other, as one does {path[:-1]}")
        home = module if module in layers else home
        if home is model and layers.intersection(module.modules()) and is_compiled(module):
            raise TypeError("shard=True cannot compile across units: call compile() on each layer")
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            names.setdefault(parameter, []).append(uncompiled(path + name))
            homes[parameter] = home if homes.get(parameter, home) is home else model
        for name, child in module._modules.items():
            if child is not None:
                visit(child, f"{path}{name}.", home, layers)

    visit(model, "", model, set(chosen))
    homes = {parameter: home for parameter, home in homes.items() if parameter.numel()}
    numbers = {home: at for at, home in enumerate(dict.fromkeys([model, *homes.values()]))}
    units = [Unit(module) for module in numbers]
    for parameter, home in homes.items():
        if type(parameter) is not nn.Parameter or parameter.layout != torch.strided:
            kind = type(parameter).__name__
            raise TypeError(f"{names[parameter][0]} is a {kind}: shard=True needs plain parameters")
        computed = dtype if dtype and parameter.is_floating_point() else parameter.dtype
        weight = Weight(names[parameter], parameter, numbers[home], parameter in trained, computed)
        units[weight.unit].weights.append(weight)
    embeddings = (one for one in model.modules() if isinstance(one, nn.Embedding | nn.EmbeddingBag))
    rewritten = {p for one in embeddings if one.max_norm is not None for p in one.parameters()}
    for unit in units:
        unit.rewrites_frozen = any(w.parameter in rewritten for w in unit.weights)
    dtypes = {w.dtype for unit in units for w in unit.weights if w.is_trained}
    if len(dtypes) != 1 or not dtypes <= set(COMPUTE_DTYPES):
        found = " and ".join(sorted(map(str, dtypes)))
        raise TypeError(
            f"the trained parameters are {found}, but shard=True computes all of them in "
            "bfloat16 or all in float32: choose one with dtype="
        )
    return units


def is_compiled(module: nn.Module) -> bool:
    return "_orig_mod" in module._modules or module._compiled_call_impl is not None
