"""Reads all of a large container, where the `Checksum` of each step reads only a part."""

import array
import zlib
from bisect import bisect_right
from collections import deque
from collections.abc import Container, Iterator
from functools import cached_property
from itertools import islice
from operator import attrgetter, mul
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from _elastic import native

from .._base.source import package
from .._model.frozen import mapped_spans
from . import nodes
from .walk import HOLDERS, are_data

# The items that are pickled at a time. A pickler's memory grows with the objects that it has seen.
CHUNK_ITEMS = 10_000
# Each chunk reads what the records share again, which may be as large as all of them.
MAX_CHUNKS = 16
# The bytes of an array that are read at a time, which may take a copy.
CHUNK_BYTES = 64 << 20
INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Contents(nodes.Checksum):
    """Its checksums include addresses, so only those of one process can be compared."""

    def __init__(self, excluded: Container[int]) -> None:
        super().__init__()
        self.excluded = excluded

    @cached_property
    def files(self) -> list[range]:
        return [range(0), *mapped_spans()]

    def read(self, value: Any, holders: Container[int | None]) -> int | None:
        """The checksum of `value`, or `None` if it cannot be read.

        `holders` has the `id` of the objects that lead to it. If a record refers back to one, each
        chunk would otherwise read all records again.
        """
        self.crc, self.root, self.holders = 0, value, holders
        items, size = iter([value]), CHUNK_ITEMS
        if isinstance(value, dict | list | tuple | deque):
            items = iter(dict.items(value) if isinstance(value, dict) else value)
            size = max(size, len(value) // MAX_CHUNKS)
        try:
            while chunk := list(islice(items, size)):
                self.clear_memo()
                self.dump(chunk)
        except Exception:  # It nests too deeply, or pandas cannot hash a column.
            return None
        return self.crc

    def write(self, data: Any) -> None:
        self.crc = zlib.crc32(data, self.crc)
        native.report_progress()  # A large dataset may take longer than the step timeout.

    def is_mapped(self, address: int) -> bool:
        """A mapped file is not read: it may be far larger than memory."""
        return address in self.files[bisect_right(self.files, address, key=attrgetter("start")) - 1]

    def reducer_override(self, value: Any) -> Any:
        if value is int:
            return NotImplemented
        if id(value) in self.excluded or id(value) in self.holders:
            return int, (), id(value)
        if issubclass(type(value), (nn.Module, dict, list, tuple, deque)):
            return super().reducer_override(value)
        return int, (), self.summarize(value)

    def summarize(self, value: Any) -> object:
        kind = type(value)
        if issubclass(kind, Tensor):
            if not (nodes.has_values(value) and value.is_cpu):
                return id(value)
            # NumPy lacks some dtypes, such as bfloat16.
            integers = value.detach().resolve_conj().view(INTEGERS.get(value.itemsize, value.dtype))
            return self.summarize_array(integers.numpy())
        if issubclass(kind, np.ndarray | np.generic):
            return self.summarize_array(value)
        if issubclass(kind, array.array):
            return zlib.crc32(value)
        if package(kind) == "pandas" and kind.__name__ in ("DataFrame", "Series"):
            return self.summarize_table(value)
        fields = nodes.Attributes(value).contents
        if nodes.is_own(kind.__module__) and fields:
            return fields
        # Another library object may fill caches as it is used, so it counts only by its identity.
        is_read = value is not self.root and (are_data(fields) or issubclass(kind, HOLDERS))
        return id(value), {name: one for name, one in fields.items() if is_read and name[:1] != "_"}

    def summarize_array(self, values: Any) -> object:
        if values.dtype.hasobject:
            return values.tolist()
        if values.ndim and self.is_mapped(address := values.ctypes.data):
            return address
        shape, size = values.shape, values.itemsize
        span = size + sum(map(mul, shape, values.strides)) - sum(values.strides)
        if 0 < span < values.nbytes and min(values.strides) >= 0:
            # Sliding windows overlap, and are far larger than their memory.
            values = np.lib.stride_tricks.as_strided(values, [span // size], [size])
        for chunk in chunks_of(values):
            self.write(chunk.tobytes())
        return shape

    def summarize_table(self, table: Any) -> object:
        """Reads a DataFrame or a Series by its values, since pandas may rearrange its memory."""
        from pandas.util import hash_pandas_object

        columns = [table] if table.ndim == 1 else [column for _, column in table.items()]
        for column in (one for one in columns if one.dtype != object):
            for start in range(0, len(column), CHUNK_ITEMS):
                self.write(hash_pandas_object(column.iloc[start : start + CHUNK_ITEMS]).to_numpy())
        return [column.to_numpy() for column in columns if column.dtype == object]


def chunks_of(values: Any) -> Iterator[Any]:
    """Splits an array into parts of at most `CHUNK_BYTES`."""
    if values.nbytes <= CHUNK_BYTES or not values.ndim:
        yield values
    elif rows := CHUNK_BYTES * len(values) // values.nbytes:
        yield from (values[start : start + rows] for start in range(0, len(values), rows))
    else:
        for row in values:
            yield from chunks_of(row)
