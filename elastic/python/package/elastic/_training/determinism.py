"""Makes kernels deterministic. Errors that this causes get advice on how to turn it off."""

import sys
import traceback

import torch
import torch.utils.deterministic
from torch import nn

from _elastic import launch

from .._base import flash_attention
from .._base.exceptions import add_adviser
from .._kernels import choices
from .._kernels.attention import has_flash_attention, use_varlen_attention
from .._process import setting, warn

HINT = "`elastic run --elastic.reduction=fast` turns that off, and gives up bit-identical results"

# Whether PyTorch's strict mode is on although the script has not asked for it.
is_strict_by_default = False


def require_determinism(model: nn.Module, model_device: torch.device) -> None:
    global is_strict_by_default
    if setting("elastic.reduction", "ordered") == "fast":
        return
    warning = flash_attention.withdraw_default(model)
    if warning and not (launch.current and launch.current.worker):
        warn(warning)
    if model_device.type == "cuda":
        # A script that has enabled deterministic algorithms keeps its own choice of `warn_only`.
        if not torch.are_deterministic_algorithms_enabled():
            torch.use_deterministic_algorithms(True)
            # That mode would also fill every new tensor, which costs a kernel each.
            torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
            is_strict_by_default = True
        torch.backends.cudnn.benchmark = False
        # `varlen_attn` would choose cuDNN's nondeterministic backward pass even in that mode.
        torch.backends.cuda.enable_cudnn_sdp(False)
        if choices.applies(choices.VARLEN_ATTENTION, True) and has_flash_attention(model_device):
            use_varlen_attention(model, model_device)
    if dynamo := sys.modules.get("torch._dynamo"):
        # Otherwise a rank's kernels depend on the shapes that it happened to see before.
        dynamo.config.automatic_dynamic_shapes = False
        # torch 2.6 has the older name.
        limit = "recompile" if hasattr(dynamo.config, "fail_on_recompile_limit_hit") else "cache"
        setattr(dynamo.config, f"fail_on_{limit}_limit_hit", not dynamo.config.suppress_errors)
    add_adviser(advise)


def allows_nondeterminism(model_device: torch.device) -> bool:
    """Whether the script has asked for `warn_only=True`, so that gradients may vary."""
    return (
        model_device.type == "cuda"
        and torch.are_deterministic_algorithms_enabled()
        and torch.is_deterministic_algorithms_warn_only_enabled()
    )


def advise(error: BaseException) -> str | None:
    """Advice for an error caused by determinism. Kernels' errors differ only in their text."""
    # torch 2.6 has the older name.
    if type(error).__name__ in ("FailOnRecompileLimitHit", "FailOnCacheLimitHit"):
        return f"Compile with dynamic=True: elastic makes the recompile limit an error. {HINT}"
    text = str(error).lower()
    if "use_deterministic_algorithms" in text:
        is_ours = is_strict_by_default
    else:
        files = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
        is_in_flash_attention = any("flash" in file for file in files)
        is_ours = (
            "deterministic" in text and is_in_flash_attention and flash_attention.is_our_default
        )
    return f"elastic asks for deterministic kernels. {HINT}" if is_ours else None
