"""A test double of libtorch's variable-length FlashAttention operators, for the CPU.

It follows `flash_api.cpp`: a sequence's last query is aligned with its last key, and a query that
sees no key gives zeros. Autograd's own formula connects the two operators.
"""

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor


class FlashDouble:
    def __init__(self) -> None:
        # For each forward call, the numbers of queries of its sequences.
        self.calls: list[list[int]] = []
        # Faults for the self-check to find.
        self.extra_window = 0
        self.gradient_factor = 1.0
        self.library = torch.library.Library("aten", "IMPL")
        self.library.impl("_flash_attention_forward", self.forward, "CPU")
        self.library.impl("_flash_attention_backward", self.backward, "CPU")

    def close(self) -> None:
        self.library._destroy()

    def forward(self, query: Tensor, key: Tensor, value: Tensor, *rest: Any, **options: Any) -> Any:
        *sequences, dropout, is_causal, _ = rest
        assert dropout == 0 and query.dtype == key.dtype == value.dtype
        self.calls.append(sequences[0].diff().tolist())
        output = torch.full_like(query, torch.nan)
        for rows, columns, weights in self.weights(query, key, sequences, is_causal, options):
            output[rows] = (weights @ by_head(value[columns], query)).transpose(0, 1)
        return output, *(torch.zeros(0) for _ in range(4))

    def backward(self, gradient: Tensor, *rest: Any, **options: Any) -> Any:
        query, key, value, _, _, *sequences, _, is_causal, _, _ = rest
        results = [torch.full_like(one, torch.nan) for one in (query, key, value)]
        for rows, columns, weights in self.weights(query, key, sequences, is_causal, options):
            of_output = by_head(gradient[rows], query) * self.gradient_factor
            of_weights = of_output @ by_head(value[columns], query).mT
            of_scores = weights * (of_weights - (weights * of_weights).sum(-1, keepdim=True))
            of_scores *= options.get("scale") or query.shape[2] ** -0.5
            results[0][rows] = (of_scores @ by_head(key[columns], query)).transpose(0, 1)
            of_key = of_scores.mT @ by_head(query[rows], query)
            for result, whole in zip(results[1:], (of_key, weights.mT @ of_output), strict=True):
                result[columns] = whole.unflatten(0, (key.shape[1], -1)).sum(1).transpose(0, 1)
        return tuple(results)

    def weights(
        self, query: Tensor, key: Tensor, sequences: Any, is_causal: bool, options: Any
    ) -> Iterator[tuple[slice, slice, Tensor]]:
        query_offsets, key_offsets, max_queries, max_keys = sequences
        assert query_offsets.dtype == key_offsets.dtype == torch.int32
        assert (query_offsets[-1], key_offsets[-1]) == (len(query), len(key))
        left, right = options["window_size_left"], 0 if is_causal else options["window_size_right"]
        left, right = (
            side + self.extra_window * (side > 0) if 0 <= side < max_keys else max_keys
            for side in (left, right)
        )
        spans = (pairwise(offsets.tolist()) for offsets in (query_offsets, key_offsets))
        for rows, columns in zip(*spans, strict=True):
            queries, keys = (
                by_head(query[slice(*rows)], query),
                by_head(key[slice(*columns)], query),
            )
            height, width = queries.shape[1], keys.shape[1]
            assert 0 < height <= max_queries and 0 < width <= max_keys
            ahead = torch.arange(width) - (torch.arange(height)[:, None] + width - height)
            scores = queries @ keys.mT * (options.get("scale") or query.shape[2] ** -0.5)
            scores.masked_fill_((ahead < -left) | (ahead > right), -torch.inf)
            yield slice(*rows), slice(*columns), scores.softmax(-1).nan_to_num()


def by_head(tokens: Tensor, query: Tensor) -> Tensor:
    """As `[query heads, tokens, width]`, in a dtype that autocast leaves alone."""
    return tokens.double().transpose(0, 1).repeat_interleave(query.shape[1] // tokens.shape[1], 0)
