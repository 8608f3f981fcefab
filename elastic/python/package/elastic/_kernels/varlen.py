"""Computes attention over documents with libtorch's variable-length FlashAttention."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from .documents import Layout, Order

# A side of the window that has no limit.
UNLIMITED = -1


def attend(inputs: Sequence[Tensor], layout: Layout, scale: float | None) -> Tensor:
    """From queries, keys and values of `[batch, heads, time, width]` to `[batch, time, ...]`."""
    batch, heads, time, width = inputs[0].shape
    query, key, value = (one.transpose(1, 2).contiguous().flatten(0, 1) for one in inputs)
    earlier = UNLIMITED if layout.window is None else layout.window - 1
    left, right = earlier, 0
    if layout.orders:
        query_order, key_order = layout.orders
        query = permute(query, query_order)
        key = permute(key, key_order)
        value = permute(value, key_order)
        # These orders reverse the tokens, so the earlier ones are now on the right.
        left, right = 0, earlier

    queries = split(query, [call.queries for call in layout.calls])
    keys = split(key, [call.keys for call in layout.calls])
    values = split(value, [call.keys for call in layout.calls])
    outputs = [
        torch.ops.aten._flash_attention_forward(
            *tensors,
            call.query_offsets,
            call.key_offsets,
            call.longest,
            call.longest,
            dropout_p=0.0,
            is_causal=left == UNLIMITED,
            return_debug_mask=False,
            scale=scale,
            window_size_left=left,
            window_size_right=right,
        )[0]
        for call, *tensors in zip(layout.calls, queries, keys, values, strict=True)
    ]
    if without_keys := batch * time - sum(call.queries for call in layout.calls):
        outputs.append(query.new_zeros(without_keys, heads, width))
    output: Tensor = torch.cat(outputs) if len(outputs) > 1 else outputs[0]
    if layout.orders:
        output = permute(output, Order(query_order.inverse, query_order.indices))
    return output.view(batch, time, heads, width)


def split(tokens: Tensor, sizes: list[int]) -> Sequence[Tensor]:
    """Splits `tokens` into chunks of `sizes`, and drops the remainder."""
    if sizes == [len(tokens)]:
        return [tokens]
    return tokens.split_with_sizes([*sizes, len(tokens) - sum(sizes)])[:-1]


def permute(tokens: Tensor, order: Order) -> Tensor:
    permuted: Tensor = Permute.apply(tokens, order)  # type: ignore[no-untyped-call]
    return permuted


class Permute(torch.autograd.Function):
    """An `index_select` whose deterministic backward pass need not sort the indices."""

    @staticmethod
    def forward(context: Any, tokens: Tensor, order: Order) -> Tensor:
        context.inverse = order.inverse
        return tokens.index_select(0, order.indices)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient.index_select(0, context.inverse), None
