"""Computes a language model's head and cross-entropy for one tile of positions at a time.

Each tile's gradients are computed at once, so that its logits are neither kept nor recomputed.
A tile's size follows from the model and the micro-batch: free memory or the mesh would change the
bits between nodes. Changing the sizes here changes how stored jobs round.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

# A smaller tile would take a GPU less time than launching its kernels.
MIN_LOGITS = 1 << 25
# Each tile reads the head's weights, and adds to their whole gradient if they are trained. So tiles
# grow with the head, by one logit for this many weights.
FROZEN_WEIGHTS_PER_LOGIT = 16
TRAINED_WEIGHTS_PER_LOGIT = 4
# They also grow with a micro-batch that has more tiles than this. Its layers take more memory.
TILES = 32
# A tile's positions are a multiple of this, which suits tensor cores.
ALIGNMENT = 64
# For each logit of a tile: its value, its exponential in float32, and what a soft cap keeps.
LOGIT_BYTES = 8
# For each trained weight of the head: its gradients' sum in float32, and a tile's gradient.
GRADIENT_BYTES = 6


def trained_parameters(head: nn.Module) -> list[Tensor]:
    return [parameter for parameter in head.parameters() if parameter.requires_grad]


def tile_size(head: nn.Module, vocabulary: int, tokens: int) -> int:
    """The most positions in a tile, for a micro-batch of so many tokens."""
    ratios = {False: FROZEN_WEIGHTS_PER_LOGIT, True: TRAINED_WEIGHTS_PER_LOGIT}
    logits = max([MIN_LOGITS, *(p.numel() // ratios[p.requires_grad] for p in head.parameters())])
    return max(logits // vocabulary, tokens // TILES, ALIGNMENT) // ALIGNMENT * ALIGNMENT


def tile_bytes(head: nn.Module, vocabulary: int, tokens: int) -> int:
    """The peak memory of a micro-batch's loss, if all its tokens have a label."""
    size = tile_size(head, vocabulary, tokens)
    trained = sum(parameter.numel() for parameter in trained_parameters(head))
    sums = GRADIENT_BYTES * trained if tokens > size else 0
    return LOGIT_BYTES * vocabulary * min(size, tokens) + sums


def tiled_cross_entropy(
    logits_of: Callable[[Tensor], Tensor],
    parameters: list[Tensor],
    hidden: Tensor,
    targets: Tensor,
    divisor: Tensor | int,
    size: int,
) -> Tensor:
    """The sum over the rows of `hidden`, over `divisor`. `logits_of` trains only `parameters`."""
    differentiates = torch.is_grad_enabled()
    hidden_gradient = torch.empty_like(hidden)
    sums: list[Tensor | None] = [None] * len(parameters)

    def run_tile(rows: Tensor, wanted: Tensor, rows_gradient: Tensor) -> Tensor:
        logits = logits_of(rows.requires_grad_(differentiates))
        with torch.autocast(hidden.device.type, enabled=False):
            loss = replace_with_gradient(logits.detach(), wanted, divisor)
            if not differentiates:
                return loss
            inputs = [rows, *parameters]
            gradients = torch.autograd.grad(logits, inputs, logits.detach(), allow_unused=True)
        rows_gradient.copy_(gradients[0])
        for at, (total, gradient) in enumerate(zip(sums, gradients[1:], strict=True)):
            sums[at] = gradient if total is None else total.add_(gradient)
        return loss

    # Without rows there is still one tile, so that every weight gets a gradient of zeros.
    tiles = (torch.split(tensor, size) for tensor in (hidden.detach(), targets, hidden_gradient))
    losses = []
    for tile in zip(*tiles, strict=True):
        # A sum in bfloat16 would lose more with each tile.
        sums = [None if total is None else total.float() for total in sums]
        losses.append(run_tile(*tile))
    loss = torch.stack(losses).sum() / divisor
    if not differentiates:
        return loss
    attach: Callable[..., Tensor] = KnownGradients.apply
    return attach(loss, [hidden_gradient, *sums], hidden, *parameters)


def replace_with_gradient(logits: Tensor, targets: Tensor, divisor: Tensor | int) -> Tensor:
    """Returns the summed cross-entropy. Autograd would hold three float32 copies of the logits."""
    columns = targets[:, None]
    largest = logits.amax(1, keepdim=True).float()
    shifted = logits.sub_(largest) if logits.dtype == torch.float32 else logits - largest
    of_targets = shifted.gather(1, columns)
    totals = shifted.exp_().sum(1, keepdim=True)
    losses = totals.log() - of_targets
    # The gradient is the softmax, less 1 at the target.
    torch.div(shifted, totals * divisor, out=logits)
    logits.scatter_(1, columns, (torch.expm1(-losses) / divisor).to(logits.dtype))
    return losses.sum()


class KnownGradients(torch.autograd.Function):
    """Connects a loss to the tensors whose gradients have already been computed."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, gradients: list[Tensor | None], *_: Tensor) -> Tensor:
        ctx.gradients = gradients
        return loss.clone()

    @staticmethod
    def backward(ctx: Any, scale: Tensor) -> tuple[Tensor | None, ...]:
        if ctx.gradients is None:
            raise RuntimeError("a tiled loss has one backward pass: pass --tiled_loss=false")
        # A head's gradient takes gigabytes, so it is handed over without a copy.
        gradients, ctx.gradients = ctx.gradients, None
        return None, None, *(None if one is None else one.mul_(scale) for one in gradients)
