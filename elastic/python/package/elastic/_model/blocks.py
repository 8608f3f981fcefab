"""Allocation and arithmetic for `Block`, Rust's handle to tensor memory. Any thread may call."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from .._base.tensors import Memory, memory_of

# The owner of a `Memory`, the first byte and the number of bytes, and Rust's name of a dtype.
Part = tuple[Tensor | None, int, int, str]

DTYPES = {"f32": torch.float32, "f64": torch.float64, "bf16": torch.bfloat16, "u8": torch.uint8}
# In bytes. Kernels may round differently at another alignment.
ALIGNMENT = 256
# The most elements in one integer sum, because a GPU first widens them to int64.
CHUNK = 1 << 24


def tensor_of(part: Part) -> Tensor:
    owner, start, nbytes, dtype = part
    if owner is None:
        return torch.empty(0, dtype=DTYPES[dtype])
    return owner[start : start + nbytes].view(DTYPES[dtype])


def resizable(nbytes: int, device: torch.device) -> Tensor:
    """Allocates bytes. `torch.empty` would fill them when deterministic algorithms are on."""
    storage = torch.UntypedStorage(nbytes, device=device)  # type: ignore[no-untyped-call]
    return torch.empty(0, dtype=torch.uint8, device=device).set_(storage)


def uninitialized(nbytes: int, device: torch.device) -> Tensor:
    if device.type != "cpu":
        return resizable(nbytes, device)
    # PyTorch's posix_memalign never reuses a freed block for one of the same size, so the heap
    # would grow with each unit. numpy calls malloc.
    block = np.empty(nbytes + ALIGNMENT, np.uint8)
    start = -block.ctypes.data % ALIGNMENT
    return torch.from_numpy(block[start : start + nbytes])


def empty(nbytes: int, gpu: int | None) -> Memory:
    return memory_of(uninitialized(nbytes, torch.device("cpu" if gpu is None else f"cuda:{gpu}")))


def zero(part: Part) -> None:
    tensor_of(part).zero_()


def copy(to: Part, source: Part) -> None:
    tensor_of(to).copy_(tensor_of(source))


def add(to: Part, source: Part) -> None:
    tensor_of(to).add_(tensor_of(source))


def concat(to: Part, parts: list[Part]) -> None:
    torch.cat([tensor_of(part) for part in parts], out=tensor_of(to))


def pair_sums(part: Part) -> Memory:
    values = tensor_of(part)
    return memory_of(values[0::2] + values[1::2])


def word_sum(values: Tensor) -> Tensor:
    """The sum of the elements' bit patterns, the same on any device."""
    word = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[values.element_size()]
    words = values.detach().contiguous().view(-1).view(word)
    if words.is_cpu:
        return torch.tensor(int(words.numpy().sum(dtype=np.int64)))
    return torch.stack([chunk.sum(dtype=torch.int64) for chunk in torch.split(words, CHUNK)]).sum()


def word_sums(parts: list[Part]) -> list[int]:
    return torch.stack([word_sum(tensor_of(part)) for part in parts]).tolist()


class Muon(NamedTuple):
    """The Muon optimizer's settings for one matrix in one step."""

    is_used: bool
    momentum: float
    nesterov: bool
    orthogonalize: Callable[[Tensor], Tensor]
    weight_factor: float
    adjusted_lr: float

    def advance(self, factors: list[float], momentum: Tensor, gradient: Tensor) -> None:
        """Scales `gradient` by `factors` and to its share of the momentum, and updates that."""
        # Unlike `lerp_` and `alpha=`, these round alike at any offset and on any device (TRAJ-1).
        for factor in (*factors, 1 - self.momentum):
            gradient.mul_(factor)
        momentum.mul_(self.momentum).add_(gradient)


def muon_input(muon: Muon, factors: list[float], parts: list[Part]) -> None:
    """Writes some rows of the matrix to orthogonalize. It changes no state."""
    to, momentum, gradient = map(tensor_of, parts)
    momentum, share = momentum.clone(), gradient.clone()
    muon.advance(factors, momentum, share)
    to.copy_(momentum.mul_(muon.momentum).add_(share) if muon.nesterov else momentum)


def muon_direction(muon: Muon, shape: list[int], parts: list[Part]) -> None:
    """Orthogonalizes the matrix that has these rows, in place."""
    if muon.is_used:
        # This call applies the process's thread count to this thread, which a matmul does not.
        torch.get_num_threads()
        rows = [tensor_of(part) for part in parts]
        direction = muon.orthogonalize(torch.cat(rows).view(shape)).flatten()
        torch._foreach_copy_(rows, torch.split(direction, [len(part) for part in rows]))


def muon_apply(muon: Muon, factors: list[float], parts: list[Part]) -> None:
    """Updates the weights and momentum. It overwrites the gradient, and allocates nothing."""
    weights, momentum, gradient, direction = map(tensor_of, parts)
    muon.advance(factors, momentum, gradient)
    weights.mul_(muon.weight_factor).add_(gradient.copy_(direction).mul_(-muon.adjusted_lr))


def synchronize(gpu: int) -> None:
    torch.cuda.current_stream(gpu).synchronize()


def release(gpu: int | None) -> None:
    if gpu is not None:
        torch.cuda.empty_cache()
