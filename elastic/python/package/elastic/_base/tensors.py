"""Exposes tensors' memory to Rust, and finds, hashes and samples tensors in nested data."""

import dataclasses
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch

NUMBERS = {bool, int, float}
# How many values of each tensor `sample` reads.
SAMPLED = 64
# How many tensors `probe` samples.
PROBED = 8


class Memory(NamedTuple):
    """The bytes of a contiguous tensor. Rust keeps `owner`, a flat view of them, alive."""

    address: int
    nbytes: int
    gpu: int | None
    owner: torch.Tensor


def memory_of(tensor: torch.Tensor) -> Memory:
    if type(tensor) is not torch.Tensor or not tensor.is_contiguous():
        raise TypeError(f"cannot access the memory of a {type(tensor).__name__}")
    owner = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    gpu = tensor.device.index if tensor.is_cuda else None
    return Memory(tensor.data_ptr(), tensor.nbytes, gpu, owner)


def tensors_in(value: object) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        items = value.values() if isinstance(value, Mapping) else value
        # A list may have millions of numbers.
        if not NUMBERS.issuperset(map(type, items)):
            for item in items:
                yield from tensors_in(item)
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            yield from tensors_in(getattr(value, field.name, None))


def digest(value: object) -> str:
    """SHA-256 of nested data. Other objects count by their type alone."""
    sha = hashlib.sha256()
    if isinstance(value, torch.Tensor):
        for chunk in torch.split(value.detach().to_dense().reshape(-1), 1 << 24):
            copy = torch.empty(chunk.shape, dtype=chunk.dtype, device="cpu").copy_(chunk)
            sha.update(copy.view(torch.uint8).numpy().data)
    elif isinstance(value, np.ndarray | np.generic):
        return digest(value.tolist() if value.dtype.hasobject else value.tobytes())
    elif isinstance(value, Mapping):
        return digest(sorted(map(digest, value.items())))
    elif isinstance(value, list | tuple):
        sha.update("".join(map(digest, value)).encode())
    elif isinstance(value, str | bytes | int | float):
        sha.update(repr(value).encode())
    else:
        sha.update(type(value).__name__.encode())
    return sha.hexdigest()


def sample(tensors: Iterable[torch.Tensor]) -> bytes:
    """The bytes of each tensor's first values, read with one copy from each device."""
    by_device: dict[torch.device, list[torch.Tensor]] = {}
    for tensor in tensors:
        if type(tensor.data) is torch.Tensor and tensor.layout == torch.strided:
            values = tensor.data.reshape(-1)[:SAMPLED]
            buffer = torch.empty(len(values), dtype=values.dtype, device=values.device)
            # Rebinding frees the full copy that `reshape` makes of a non-contiguous tensor.
            values = buffer.copy_(values)
            by_device.setdefault(tensor.device, []).append(values.view(torch.uint8))
    by_device.pop(torch.device("meta"), None)
    return b"".join(torch.cat(parts).cpu().numpy().tobytes() for parts in by_device.values())


def probe(tensors: Sequence[torch.Tensor]) -> object:
    """Changes with any write in place. Of writes through `data`, it notices those that update all.

    It is cheap enough for each step, and ranks with equal tensors notice a change in the same one.
    """
    counts = [one._version for one in tensors if not one.is_inference()]
    # Sampling any other would copy it.
    chosen = [one for one in tensors[:: len(tensors) // PROBED + 1] if one.is_contiguous()]
    return counts, sample(chosen)
