"""Sends the padded, packed and sliding-window attention of transformers' models to FlashAttention.

With a mask, SDPA takes the memory-efficient kernel, whose deterministic backward pass has only one
thread block for each head of each sequence. FlashAttention's fills the GPU.
"""

import ctypes
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from itertools import product
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from .._process import warn
from . import choices
from .documents import layout_of
from .varlen import attend

DTYPES = (torch.bfloat16, torch.float16)
# Some GPUs have no backward kernel for the head widths in between.
WIDTHS = (*range(8, 193, 8), 256)
# The self-check's error limit, relative to the largest element. bfloat16 rounds by up to 0.004.
TOLERANCE = 0.03

Attention = Callable[..., tuple[Tensor, None]]

# The devices, dtypes and head widths that have passed the self-check.
checked: set[tuple[torch.device, torch.dtype, int]] = set()


def has_flash_attention(device: torch.device) -> bool:
    return not torch.version.hip and torch.cuda.get_device_capability(device) >= (8, 0)


def use_varlen_attention(model: nn.Module, device: torch.device) -> None:
    """Does nothing unless the model has causal attention that calls transformers' own SDPA."""
    interface = getattr(sys.modules.get("transformers.modeling_utils"), "AttentionInterface", None)
    functions = getattr(interface, "_global_mapping", {})
    widths = {head_width(module) for module in model.modules()}.intersection(WIDTHS)
    if not widths or "sdpa" not in functions:
        return
    source = sys.modules.get("transformers.integrations.sdpa_attention")
    plain = getattr(source, "sdpa_attention_forward", None)
    # Another library's replacement stays. Once `checked` has entries, ours has been installed.
    if plain is None or not (functions["sdpa"] is plain or checked):
        return
    for dtype, width in product(DTYPES, sorted(widths)):
        if problem := self_check(plain, device, dtype, width):
            warn(
                f"variable-length FlashAttention failed its check on {device} for heads of "
                f"{width} in {dtype} ({problem}), so they use PyTorch's slower masked attention"
            )
            continue
        checked.add((device, dtype, width))
        choices.in_effect.add(f"{choices.VARLEN_ATTENTION} {dtype} {width}")
    if checked and functions["sdpa"] is plain:
        functions["sdpa"] = with_varlen(plain)


def head_width(module: nn.Module) -> int:
    """The head width of a causal attention module that uses SDPA, or 0 for any other module."""
    attributes = vars(module)
    kernel = getattr(attributes.get("config"), "_attn_implementation", None)
    width = attributes.get("head_dim", attributes.get("head_size"))
    is_causal = attributes.get("is_causal") is True
    return width if is_causal and kernel == "sdpa" and isinstance(width, int) else 0


def with_varlen(plain: Attention) -> Attention:
    @wraps(plain)
    def attention(*arguments: Any, **options: Any) -> tuple[Tensor, None]:
        if not torch.compiler.is_compiling() and len(arguments) == 5:
            module, *inputs, mask = arguments
            dtype = compute_dtype(inputs)
            if dtype and can_use(module, inputs, mask, dtype) and has_plain_options(options):
                if layout := layout_of(mask):
                    inputs = [one.to(dtype) for one in inputs]
                    return attend(inputs, layout, options.get("scaling")), None
        return plain(*arguments, **options)

    return attention


def compute_dtype(inputs: list[Tensor]) -> torch.dtype | None:
    """The dtype in which SDPA would compute. Autocast does not cover the FlashAttention call."""
    dtypes = {one.dtype for one in inputs}
    kind = inputs[0].device.type
    if kind != "meta" and torch.is_autocast_enabled(kind) and torch.float64 not in dtypes:
        return torch.get_autocast_dtype(kind)
    return dtypes.pop() if len(dtypes) == 1 else None


def can_use(module: nn.Module, inputs: list[Tensor], mask: Any, dtype: torch.dtype) -> bool:
    """Ignores grad mode, because a recomputation or reference model must round as training does."""
    query, key, value = inputs
    if any(type(one) is not Tensor or one.ndim != 4 for one in (mask, *inputs)):
        return False
    batch, heads, time, width = query.shape
    groups = getattr(module, "num_key_value_groups", 1)
    return (
        (query.device, dtype, width) in checked
        and getattr(module, "is_causal", False)
        and key.shape == value.shape == (batch, heads / groups, time, width)
        and (mask.shape, mask.dtype, mask.device)
        == ((batch, 1, time, time), torch.bool, key.device)
        and query.numel() > 0
        # The script may have chosen its kernels with `sdpa_kernel`.
        and torch.backends.cuda.flash_sdp_enabled()  # type: ignore[no-untyped-call]
        and can_read(mask)
    )


def can_read(mask: Tensor) -> bool:
    """Whether code may branch on the mask's values, and its version counter tracks changes."""
    return not (
        mask.is_inference()
        or torch.jit.is_tracing()  # type: ignore[attr-defined,no-untyped-call]
        or torch._C._are_functorch_transforms_active()
        or (mask.is_cuda and torch.cuda.is_current_stream_capturing())
    )


def has_plain_options(options: dict[str, Any]) -> bool:
    """Position biases, sinks and head masks are floating-point tensors under various names.

    Scalars are not among them: the model passes on the loss's `num_items_in_batch`.
    """
    tensors = (one for one in options.values() if isinstance(one, Tensor))
    if any(one.is_floating_point() and one.ndim > 0 for one in tensors):
        return False
    return not any(options.get(name) for name in ("dropout", "softcap", "output_attentions"))


def self_check(
    plain: Attention, device: torch.device, dtype: torch.dtype, width: int
) -> str | None:
    """Compares outputs and gradients with those of `plain` on the CPU. Returns what is wrong."""
    generator = torch.Generator("cpu").manual_seed(0)
    module = SimpleNamespace(num_key_value_groups=2, is_causal=True)
    scale = 1.5 / width**0.5

    def random(*shape: int) -> Tensor:
        return torch.randn(*shape, generator=generator, dtype=torch.float32, device="cpu").to(dtype)

    def results(output: Tensor, inputs: list[Tensor], gradient: Tensor) -> list[Tensor]:
        gradients = torch.autograd.grad(output, inputs, gradient.to(output.device, output.dtype))
        return [one.detach().cpu().float() for one in (output, *gradients)]

    try:
        for name, mask in sample_masks():
            batch, _, time, _ = mask.shape
            values = [random(batch, heads, time, width) for heads in (4, 2, 2)]
            gradient = random(batch, time, 4, width)
            if (layout := layout_of(mask.to(device))) is None:
                return f"a {name} batch was not recognized"
            with torch.enable_grad(), torch.autocast(device.type, enabled=False):
                inputs = [one.to(device, copy=True).requires_grad_() for one in values]
                found = results(attend(inputs, layout, scale), inputs, gradient)
                inputs = [one.float().requires_grad_() for one in values]
                with sdpa_kernel(SDPBackend.MATH):
                    output, _ = plain(module, *inputs, mask, scaling=scale)
                expected = results(output, inputs, gradient)
            for own, reference in zip(found, expected, strict=True):
                error = (own if is_double_of_zeros(device) else own - reference).abs().max()
                # The negation also catches NaN.
                if ~(error <= TOLERANCE * reference.abs().max()):
                    return f"a {name} batch gave other values"
    except Exception as error:
        return f"{type(error).__name__}: {error}".splitlines()[0]
    return None


def is_double_of_zeros(device: torch.device) -> bool:
    """Whether the driver is a test double that computes nothing. NVIDIA's lacks this function."""
    ask = device.type == "cuda" and getattr(ctypes.CDLL(None), "elasticDoubleGivesZeros", None)
    return callable(ask) and ask() == 0


def sample_masks() -> Iterator[tuple[str, Tensor]]:
    """Named masks for the self-check. Each has two rows that span several kernel tiles."""
    keys = torch.arange(300, device="cpu")
    queries = keys[:, None]
    causal = keys <= queries
    packed = torch.stack([causal & (keys // size == queries // size) for size in (37, 299)])
    padded = torch.stack([causal & (keys < 70), causal & (keys >= 21) & (keys < 290)])
    for name, mask in (("packed", packed), ("padded", padded)):
        yield name, mask[:, None]
        yield f"{name} sliding-window", (mask & (keys > queries - 100))[:, None]
