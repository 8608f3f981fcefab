"""Keeps libraries off the GPUs of this node's other workers.

A worker sees all GPUs of its node, and has no launcher's variables. Libraries take it for the only
process, so they load onto the first GPU, or spread a model over all. Hiding the other GPUs would
change what released scripts get from `torch.cuda.device_count()` and `cuda:N`.
"""

from collections.abc import Callable
from functools import cache, wraps
from itertools import chain
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from _elastic.imports import when_imported

from ._base.patching import replace_function
from ._base.tensors import tensors_in
from ._process import device, setting, warn


def foreign_gpus() -> set[int]:
    """The indices of the GPUs that belong to this node's other workers."""
    own = device()
    if own.type != "cuda":
        return set()
    return set(range(setting("elastic.nproc_per_node", 1))) - {own.index}


def confine_libraries() -> None:
    if foreign_gpus():
        when_imported("accelerate.utils.modeling", wrap_max_memory)
        when_imported("safetensors.torch", wrap_load_file)
        when_imported("transformers.modeling_utils", wrap_from_pretrained)
        when_imported("transformers.pipelines.base", wrap_pipeline)


def warn_of_foreign_memory() -> None:
    for gpu in sorted(foreign_gpus()):
        if held := torch.cuda.memory_allocated(gpu):
            warn(
                f"the worker of {device()} holds {held:,} bytes on cuda:{gpu}, which is another "
                "worker's GPU: load onto elastic.device()"
            )


def redirect(place: Any) -> Any:
    """Replaces another worker's GPU by this one's, in the same notation.

    It also replaces "cuda", which libraries and new threads take for the first GPU.
    """
    foreign = foreign_gpus()
    if isinstance(place, int):
        return device().index if place in foreign else place
    if foreign and str(place) in ("cuda", *(f"cuda:{gpu}" for gpu in foreign)):
        return str(device()) if isinstance(place, str) else device()
    return place


def redirect_request(place: Any) -> Any:
    """Like `redirect`, but warns if the script has named another worker's GPU."""
    own = redirect(place)
    if own != place and str(place) != "cuda":
        warn_of_redirection()
    return own


@cache
def warn_of_redirection() -> None:
    warn(
        f"the script loads a model onto a GPU that this worker does not own, so it goes to "
        f"{device()}. Its modules take inputs on either, but its weights are on elastic.device()"
    )


def wrap_max_memory(module: ModuleType) -> None:
    """Every library's `device_map="auto"` takes its GPUs from this function."""
    stock = module.get_max_memory

    @wraps(stock)
    def get_max_memory(max_memory: dict[Any, Any] | None = None) -> Any:
        if max_memory is None:
            return stock(free_memory())
        budgets = stock(max_memory)
        # transformers reads the script's dictionary again, so that changes too.
        max_memory.clear()
        for place, budget in budgets.items():
            own = redirect(place)
            if own in max_memory:
                budget = min(max_memory[own] + budget, free_memory()[own])
            max_memory[own] = budget
        return stock(max_memory)

    replace_function(module, "get_max_memory", get_max_memory)


def free_memory() -> dict[int | str, int]:
    """The free bytes of this GPU and the host. Querying another GPU would make a context on it."""
    # psutil is installed with Accelerate.
    import psutil

    own = device().index
    return {own: torch.cuda.mem_get_info(own)[0], "cpu": psutil.virtual_memory().available}


def wrap_load_file(module: ModuleType) -> None:
    """Redirects safetensors' `load_file`, with which PEFT loads adapters."""
    stock = module.load_file

    @wraps(stock)
    def load_file(filename: Any, device: Any = "cpu", **options: Any) -> Any:
        return stock(filename, redirect(device), **options)

    replace_function(module, "load_file", load_file)


def wrap_from_pretrained(module: ModuleType) -> None:
    stock = module.PreTrainedModel.from_pretrained.__func__

    @wraps(stock)
    def from_pretrained(kind: type, /, *arguments: Any, **options: Any) -> Any:
        given = options.get("device_map")
        if given is None:
            return stock(kind, *arguments, **options)
        if isinstance(given, dict):
            options["device_map"] = {name: redirect_request(to) for name, to in given.items()}
        else:
            options["device_map"] = redirect_request(given)
        loaded = stock(kind, *arguments, **options)
        # With `output_loading_info`, the result is a pair.
        model = loaded[0] if isinstance(loaded, tuple) else loaded
        for part in model.modules():
            if device_of(part) is not None:
                ForeignInputs(part)
        return loaded

    module.PreTrainedModel.from_pretrained = classmethod(from_pretrained)


def wrap_pipeline(module: ModuleType) -> None:
    stock: Callable[..., None] = module.Pipeline.__init__

    @wraps(stock)
    def construct(pipeline: Any, model: Any, *arguments: Any, **options: Any) -> None:
        if options.get("device") is not None:
            options["device"] = redirect_request(options["device"])
        elif getattr(model, "hf_device_map", None) is None:
            options["device"] = device()
        stock(pipeline, model, *arguments, **options)

    module.Pipeline.__init__ = construct


def device_of(module: nn.Module) -> torch.device | None:
    return next((tensor.device for tensor in chain(module.parameters(), module.buffers())), None)


class ForeignInputs:
    """Hooks that move a module's inputs from another worker's GPU, and its outputs back there."""

    def __init__(self, model: nn.Module) -> None:
        self.own = device()
        self.foreign = [torch.device("cuda", gpu) for gpu in foreign_gpus()]
        # Where the inputs of the current call were.
        self.origin: torch.device | None = None
        model.register_forward_pre_hook(self.fetch_inputs, with_kwargs=True)
        model.register_forward_hook(self.return_outputs)

    def fetch_inputs(self, model: nn.Module, args: Any, kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return None
        self.origin = None
        places = [tensor.device for tensor in tensors_in((args, kwargs))]
        if not places or places[0] not in self.foreign:
            return None
        # The script may have moved the model since.
        if device_of(model) != self.own:
            return None
        self.origin = places[0]
        return move((args, kwargs), self.origin, self.own)

    def return_outputs(self, model: nn.Module, args: Any, outputs: Any) -> Any:
        if torch.compiler.is_compiling() or self.origin is None:
            return None
        return move(outputs, self.own, self.origin)


def move(values: Any, source: torch.device, target: torch.device) -> Any:
    def move_one(tensor: Tensor) -> Tensor:
        return tensor.to(target) if tensor.device == source else tensor

    return tree_map_only(Tensor, move_one, values)
