"""Makes flash-attention deterministic where it can be. It ignores PyTorch's setting."""

import os
import re

from torch import nn

# transformers passes this to the kernel. Older versions read it when they are imported.
VARIABLE = "FLASH_ATTENTION_DETERMINISTIC"
# FlashAttention 3 has no deterministic backward pass for larger heads.
MAX_HEAD_DIM = 192

is_our_default = False


def set_default() -> None:
    global is_our_default
    if VARIABLE not in os.environ:
        os.environ[VARIABLE] = "1"
        is_our_default = True


def withdraw_default(model: nn.Module) -> str | None:
    """Undoes `set_default` if the model's kernel might refuse it, and then returns a warning."""
    if not is_our_default:
        return None
    for module in model.modules():
        kernel = str(getattr(getattr(module, "config", None), "_attn_implementation", ""))
        if may_refuse(kernel, getattr(module, "head_dim", None)):
            os.environ.pop(VARIABLE, None)
            return (
                f"{kernel} may have no deterministic backward pass for this model, so results can "
                f"differ between runs. Use flash_attention_2 or sdpa, or set {VARIABLE}=1 to try it"
            )
    return None


def may_refuse(kernel: str, head_dim: object) -> bool:
    """FlashAttention 4 has a deterministic backward pass only on some GPUs."""
    version = re.search(r"flash[-_]att(?:ention_|n)([34])", kernel)
    if version is None:
        return False
    return version[1] == "4" or (isinstance(head_dim, int) and head_dim > MAX_HEAD_DIM)
