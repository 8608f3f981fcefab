"""Finds what a language model does to its head's output, such as scaling it or a soft cap.

The model runs on a few tokens, with stubs for its layers and its head. So the answer costs no time,
and is the same for any weights, on any node, and under `elastic plan`.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from .._base.patching import patched

# Operations that treat each logit alone, if their other arguments are numbers.
ELEMENTWISE = {"mul", "div", "tanh", "float", "contiguous"}
# The batch size and the length of the probe.
SHAPE = (2, 3)
# Large enough for any cap to show.
LARGEST_LOGIT = 200.0

# Operations, each with its arguments after the logits.
Transform = list[tuple[Callable[..., Tensor], tuple[float, ...]]]


class Unsupported(Exception):
    """The model's logits cannot be computed for some positions alone. The message says why."""


def apply_transform(transform: Transform, logits: Tensor) -> Tensor:
    for operation, arguments in transform:
        logits = operation(logits, *arguments)
    return logits


def find_transform(model: Any) -> Transform:
    """The operations between the model's head and its logits. Raises `Unsupported`."""
    head = model.get_output_embeddings()
    vocabulary = getattr(model.config.get_text_config(), "vocab_size", 0)
    if head is None or not vocabulary:
        raise Unsupported("it names no output head or no vocabulary")
    count = SHAPE[0] * SHAPE[1] * vocabulary
    raw = torch.linspace(-LARGEST_LOGIT, LARGEST_LOGIT, count).view(*SHAPE, vocabulary)
    recorder = Recorder(raw.clone())
    seen = []

    def stub_head(hidden: Tensor) -> Tensor:
        seen.append(hidden.shape[:-1])
        return recorder.latest

    try:
        with patched(head, forward=stub_head), torch.no_grad(), recorder:
            logits = run_without_layers(model).logits
    except Exception as error:  # A model's own code may need anything of its layers.
        raise Unsupported(f"it does not run without its layers ({error!r})") from error
    if seen != [SHAPE]:
        raise Unsupported("it does not call its head once for all tokens")
    # Equal values are not enough: adding a bias of zeros changes them only once it is trained.
    is_recorded = logits is recorder.latest and logits._version == recorder.version
    if not (is_recorded and logits.equal(apply_transform(recorder.transform, raw))):
        raise Unsupported("it does more to its logits than to scale and cap them")
    return recorder.transform


class Recorder(TorchFunctionMode):
    """Follows a tensor through element-wise operations."""

    def __init__(self, start: Tensor) -> None:
        super().__init__()
        self.latest = start
        self.version = start._version
        self.transform: Transform = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if getattr(func, "__name__", "") in ELEMENTWISE and args and args[0] is self.latest:
            if not kwargs and all(isinstance(one, int | float) for one in args[1:]):
                self.transform.append((func, args[1:]))
                self.latest, self.version = result, result._version
        return result


class LayersOutput:
    """A stub of any `ModelOutput` that has only hidden states."""

    def __init__(self, hidden: Tensor) -> None:
        self.last_hidden_state = hidden

    def __getitem__(self, index: int) -> Tensor:
        return [self.last_hidden_state][index]

    def __getattr__(self, name: str) -> None:
        return None


def run_without_layers(model: Any) -> Any:
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    # A model may call any of the nested modules that lead from its tokens to its hidden states.
    contents = ((module, set(module.modules()) - {module}) for module in model.modules())
    bodies = [module for module, inner in contents if embedding in inner and head not in inner]
    if not bodies:
        raise LookupError("it has no base model")
    weight = next(embedding.parameters())
    output = LayersOutput(weight.new_zeros(*SHAPE, model.config.get_text_config().hidden_size))
    with ExitStack() as stack:
        for body in bodies:
            stack.enter_context(patched(body, forward=lambda *_, **__: output))
        return model(input_ids=weight.new_zeros(SHAPE, dtype=torch.long))
