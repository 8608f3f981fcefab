"""Finds the documents in an attention mask, and lays them out for variable-length FlashAttention.

A document's tokens see its earlier tokens, perhaps only within a window. Padding is seen by no
token. Padding after a document still sees that document, and other padding sees nothing, which
gives zeros. A loss may read those outputs, so they are computed exactly too.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes

# The deterministic backward pass divides the SMs evenly among the documents of a call, so a
# longer document gets its own call.
LONG_DOCUMENT = 2048
# The backward pass allocates a tile of float32 query gradients for each document of a call.
MAX_DOCUMENTS = 128

Flags = NDArray[np.bool_]
Integers = NDArray[np.int64]


class Order(NamedTuple):
    """A permutation of a micro-batch's tokens."""

    indices: Tensor
    inverse: Tensor


class Call(NamedTuple):
    """The consecutive documents of one kernel call. The offsets are their starts, then the end."""

    query_offsets: Tensor
    key_offsets: Tensor
    queries: int
    keys: int
    longest: int


@dataclass
class Layout:
    calls: list[Call]
    # The sliding window: how many tokens each token sees, itself included.
    window: int | None
    # With padding, the query and key permutations. Both list the tokens that take part from
    # last to first, and then the others. FlashAttention aligns a document's last query with its
    # last key, but with padding after the document, it is the first ones that correspond.
    orders: tuple[Order, Order] | None


# All layers get the same mask, so it is read once. The key is its storage, because activation
# checkpointing passes another tensor object to the recomputation.
layouts: WeakKeyDictionary[object, tuple[object, Layout | None]] = WeakKeyDictionary()


def layout_of(mask: Tensor) -> Layout | None:
    """The cached layout of a boolean `[batch, 1, time, time]` mask, or `None` if unsupported."""
    storage = mask.untyped_storage()
    view = (mask.storage_offset(), mask.shape, mask.stride(), mask._version)
    if storage not in layouts or layouts[storage][0] != view:
        # Training may reuse the layout of an evaluation. And selective checkpointing must not see
        # these operators, because its recomputation does not repeat them.
        with torch.inference_mode(False), _disable_current_modes():
            layouts[storage] = view, find_layout(summarize(mask), mask.device)
    return layouts[storage][1]


def summarize(mask: Tensor) -> Integers:
    """Copies three numbers for each token to the host, as `[3, batch, time]`.

    They are the first key that it sees (`time` for none), whether it is padding, and whether it
    sees anything else than the keys from that one up to itself, less the padding.
    """
    mask = mask[:, 0]
    time = mask.shape[-1]
    sees_any, first = mask.max(-1)
    first = torch.where(sees_any, first, time)
    is_key = mask.diagonal(dim1=1, dim2=2)
    # In place, because the mask of a long sequence takes gigabytes.
    differs = torch.arange(time, device=mask.device) >= first[:, :, None]
    differs.tril_().logical_and_(is_key[:, None, :]).logical_xor_(mask)
    return torch.stack([first, ~is_key, differs.any(-1)]).cpu().numpy()


def find_layout(summary: Integers, device: torch.device) -> Layout | None:
    first, is_padding, is_irregular = summary
    batch, time = first.shape
    is_query = (first < time).ravel()
    is_key = (is_padding == 0).ravel()
    if is_irregular.any() or not is_key.any():
        return None

    # From here on, the rows lie end to end.
    tokens = np.arange(batch * time)
    first = (first + time * np.arange(batch)[:, None]).ravel()
    is_start = is_key & (first == tokens)
    start = np.maximum.accumulate(np.where(is_start, tokens, 0))
    # Each query must see back to its document's start, or as far as one common window reaches.
    reach = int((tokens - first)[is_query].max()) + 1
    if (first != np.maximum(start, tokens - reach + 1))[is_query].any():
        return None
    # A document must have no holes, so only a new one may follow a gap.
    for flags in (is_query, is_key):
        follows_gap = flags[1:] & ~flags[:-1]
        if (follows_gap & ~is_start[1:]).any():
            return None

    window = reach if (first != start)[is_query].any() else None
    starts = tokens[is_start]
    queries = np.add.reduceat(is_query, starts, dtype=np.int64)
    keys = np.add.reduceat(is_key, starts, dtype=np.int64)
    if is_key.all():
        return Layout(list(calls(queries, keys, device)), window, None)
    orders = reversed_order(is_query, device), reversed_order(is_key, device)
    return Layout(list(calls(queries[::-1], keys[::-1], device)), window, orders)


def calls(queries: Integers, keys: Integers, device: torch.device) -> Iterator[Call]:
    """Groups documents into kernel calls, given each document's numbers of queries and keys."""
    begin = 0
    for end in range(1, len(queries) + 1):
        has_long = queries[end - 1 : end + 1].max() > LONG_DOCUMENT
        if has_long or end == len(queries) or end - begin == MAX_DOCUMENTS:
            lengths = np.stack([queries[begin:end], keys[begin:end]])
            offsets = np.pad(lengths.cumsum(1), [(0, 0), (1, 0)])
            query_offsets, key_offsets = torch.from_numpy(offsets.astype(np.int32)).to(device)
            query_count, key_count = offsets[:, -1].tolist()
            # An upper bound suffices, and 1 would select a kernel for decoding.
            longest = max(int(lengths.max()), 2)
            yield Call(query_offsets, key_offsets, query_count, key_count, longest)
            begin = end


def reversed_order(takes_part: Flags, device: torch.device) -> Order:
    indices = np.concatenate([np.flatnonzero(takes_part)[::-1], np.flatnonzero(~takes_part)])
    return Order(*torch.from_numpy(np.stack([indices, indices.argsort()])).to(device))
