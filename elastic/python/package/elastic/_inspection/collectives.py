"""Emulates `torch.distributed` for a script that was written for `devices` processes.

Micro-batches run at different times on different ranks, so they cannot exchange anything. Each
collective answers as if every device had passed the caller's values. That is exact for what all
devices agree on, and a mean over devices is the caller's own value.

A script that asks whether there is a process group learns that there is none, unless its loss needs
one. Its code for one process is then consistent, and does not look for a launcher's variables.
"""

import copy
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, wraps
from types import FrameType, ModuleType
from typing import Any, Protocol

import accelerate.utils
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d

from .._base.patching import patched
from .._base.source import LIBRARIES, conditions, expects_error, is_library, script_frame
from .._process import device
from .dependence import Source, Tape


class World(Protocol):
    """What the script is told about its processes. `Processes` implements it."""

    # Records the uses of collectives' results. It is set only during a micro-batch.
    tape: Tape | None

    def size(self) -> int: ...
    def index(self) -> int: ...
    def note(self, caller: FrameType, name: str) -> str: ...
    def between_steps(self, name: str, caller: FrameType, result: Any, reduction: Any) -> Any: ...
    def note_rank(self, caller: FrameType) -> None: ...
    def has_group(self, caller: FrameType) -> bool: ...


class Done:
    """The handle of an asynchronous collective."""

    def wait(self, timeout: object = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True


class Group:
    """Its methods replace the functions of `torch.distributed` that have their names."""

    def __init__(self, world: World) -> None:
        self.world = world
        # The name and source location of the current collective, for messages.
        self.site = ""
        # What this process has last scattered to itself. Other devices would send the same.
        self.scattered: Tensor | None = None

    def get_world_size(self, *_: Any, **__: Any) -> int:
        return self.world.size()

    def get_rank(self, *_: Any, **__: Any) -> int:
        return self.world.index()

    def get_backend(self, *_: Any, **__: Any) -> str:
        return dist.Backend.NCCL if device().type == "cuda" else dist.Backend.GLOO

    def new_group(self, *_: Any, **__: Any) -> None:
        """`None` stands for the default group."""

    def destroy_process_group(self, *_: Any, **__: Any) -> None: ...

    def barrier(self, *_: Any, **__: Any) -> Done:
        return Done()

    monitored_barrier = broadcast = broadcast_object_list = barrier

    def all_reduce(self, tensor: Tensor, op: Any = dist.ReduceOp.SUM, *_: Any, **__: Any) -> Done:
        # Autograd does not see a collective.
        if op == dist.ReduceOp.SUM and tensor.dtype != torch.bool:
            tensor.data.mul_(self.world.size())
        elif op == dist.ReduceOp.PRODUCT and tensor.dtype != torch.bool:
            tensor.data.pow_(self.world.size())
        return Done()

    def reduce(self, tensor: Tensor, dst: Any = None, *rest: Any, **options: Any) -> Done:
        return self.all_reduce(tensor, *rest, **options)

    def all_gather(self, tensor_list: list[Tensor], tensor: Tensor, *_: Any, **__: Any) -> Done:
        for index, output in enumerate(tensor_list):
            self.receive(output, tensor, [index == self.world.index()])
        return Done()

    def all_gather_into_tensor(
        self, output_tensor: Tensor, input_tensor: Tensor, *_: Any, **__: Any
    ) -> Done:
        count = output_tensor.numel() // max(1, input_tensor.numel())
        self.receive(output_tensor, input_tensor, own_slots(self.world, count))
        return Done()

    _all_gather_base = all_gather_into_tensor

    def gather(self, tensor: Tensor, gather_list: Any = None, *_: Any, **__: Any) -> Done:
        return self.all_gather(gather_list or [], tensor)

    def all_gather_object(self, object_list: list[Any], obj: Any, *_: Any, **__: Any) -> None:
        object_list[:] = [copy.deepcopy(obj) for _ in object_list]

    def gather_object(self, obj: Any, object_gather_list: Any = None, *_: Any, **__: Any) -> None:
        self.all_gather_object(object_gather_list or [], obj)

    def scatter(self, tensor: Tensor, scatter_list: Any = None, *_: Any, **__: Any) -> Done:
        if scatter_list:
            self.scattered = scatter_list[self.world.index()].detach()
        if self.scattered is not None and self.scattered.shape == tensor.shape:
            self.receive(tensor, self.scattered, [bool(scatter_list)])
        return Done()

    def reduce_scatter(self, output: Tensor, input_list: Any, *rest: Any, **options: Any) -> Done:
        self.all_reduce(own := input_list[self.world.index()].detach().clone(), *rest, **options)
        self.receive(output, own, [False])
        return Done()

    def reduce_scatter_tensor(self, output: Tensor, input: Tensor, *rest: Any, **more: Any) -> Done:
        return self.reduce_scatter(output, input.chunk(self.world.size()), *rest, **more)

    _reduce_scatter_base = reduce_scatter_tensor

    def all_to_all(
        self, output_tensor_list: list[Tensor], input_tensor_list: list[Tensor], *_: Any, **__: Any
    ) -> Done:
        return self.all_gather(output_tensor_list, input_tensor_list[self.world.index()])

    def all_to_all_single(
        self,
        output: Tensor,
        input: Tensor,
        output_split_sizes: Any = None,
        input_split_sizes: Any = None,
        *_: Any,
        **__: Any,
    ) -> Done:
        sizes = input_split_sizes or [len(input) // self.world.size()] * self.world.size()
        return self.all_gather_into_tensor(output, torch.split(input, sizes)[self.world.index()])

    def receive(self, output: Tensor, value: Tensor, is_own: list[bool]) -> None:
        """Fills `output` with one copy of `value` for each sender."""
        output.data.copy_(value.data.reshape(-1).repeat(len(is_own)).view(output.shape))
        if self.world.tape:
            self.world.tape.add_source(Source(output, value, is_own), self.site)


def own_slots(world: World, count: int) -> list[bool]:
    """For each of `count` senders, whether it is this process."""
    return [index == world.index() for index in range(count)]


# These functions transfer no values, so they need no warning.
QUIET = """
    get_world_size get_rank get_backend new_group destroy_process_group barrier monitored_barrier
""".split()

# The emulated group of the script's latest trainer or accelerator.
current: Group | None = None


def answer_for(world: World | None) -> None:
    """Emulates the collectives for `world`. With `None`, calls reach the original functions."""
    global current
    current = Group(world) if world else None
    if current:
        rebind(replacements())


# Stands for `id`, whose every call would run the audit hooks.
identity = object.__hash__


@cache
def replacements() -> dict[int, Callable[..., Any]]:
    """Maps the `identity` of each original function to its replacement."""
    names = [name for name in vars(Group) if not name.startswith("__") and hasattr(dist, name)]
    found = {identity(getattr(dist, name)): emulated(name, getattr(dist, name)) for name in names}
    for name in ("gather", "gather_object", "reduce"):
        stock = getattr(accelerate.utils, name)
        found[identity(stock)] = with_warnings(f"accelerate.utils.{name}", stock)
    return found


def rebind(functions: dict[int, Callable[..., Any]]) -> None:
    """Installs the replacements, also in modules that have imported the originals by name."""
    for name, module in list(sys.modules.items()):
        is_wanted = name.partition(".")[0] not in LIBRARIES or module in (dist, accelerate.utils)
        if is_wanted and issubclass(type(module), ModuleType):
            namespace = object.__getattribute__(module, "__dict__")
            if not functions.keys().isdisjoint(map(identity, namespace.values())):
                for key, value in list(namespace.items()):
                    if identity(value) in functions:
                        namespace[key] = functions[identity(value)]


def emulated(name: str, stock: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(stock)
    def call(*args: Any, **kwargs: Any) -> Any:
        # The script may have made a process group of its own.
        if current is None or dist.is_initialized():
            return stock(*args, **kwargs)
        caller = sys._getframe(1)
        if is_probe(caller) and not current.world.has_group(caller):
            return stock(*args, **kwargs)
        if name == "get_rank" and not is_library(caller):
            current.world.note_rank(caller)
        if name not in QUIET:
            current.site = current.world.note(script_frame(), f"torch.distributed.{name}")
        return getattr(current, name)(*args, **kwargs)

    return call


def is_probe(caller: FrameType) -> bool:
    """Whether the script tries the call to find out if there is a process group."""
    if not expects_error(caller, ValueError):
        return False
    guards = conditions(caller)
    return "world_size" not in guards and "num_processes" not in guards


def with_warnings(name: str, stock: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(stock)
    def call(*args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe(1)
        result = stock(*args, **kwargs)
        if current is None or is_library(caller):
            return result
        if current.world.tape:
            current.world.note(caller, name)
            return result
        reduction = kwargs.get("reduction", [*args[1:], "mean"][0]) if "reduce" in name else None
        return current.world.between_steps(name, caller, result, reduction)

    return call


@contextmanager
def asking(world: World) -> Iterator[None]:
    """Lets `world` answer the script's `is_initialized()`. Libraries would look for a real group.

    The function itself stays, because `torch.compile` knows it by its identity.
    """
    kind = type(c10d._world)
    stock: Any = vars(kind)["default_pg"]

    def default_group(owner: object) -> object:
        group = stock.fget(owner)
        # Frame 1 is the property `GroupMember.WORLD`, and frame 2 is the function that reads it.
        function = sys._getframe(2)
        caller = function.f_back if function.f_code is c10d.is_initialized.__code__ else None
        if group is None and caller and not is_library(caller) and world.has_group(caller):
            return current
        return group

    with patched(kind, default_pg=stock.getter(default_group)):
        yield
