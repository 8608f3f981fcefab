"""`checkpoint.save_frozen_weights = false`: a checkpoint has checksums of the frozen weights."""

import hashlib
import re
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn

from _elastic import launch

from .state import uncompiled

KEY = "checkpoint.save_frozen_weights"
# The 64-bit words that add up to one sum, and the sums that are computed at once.
WORDS = 512
ROWS = {"cpu": 256, "cuda": 1 << 14}


def are_saved() -> bool:
    run = launch.current
    # The configuration has this key only if it differs from its default.
    return not (run and run.worker) or run.config["checkpoint"].get("save_frozen_weights", True)


@cache
def factors(device: torch.device) -> Tensor:
    """An odd number for each position, so that any change of one word changes the sum."""
    values = bytearray(hashlib.shake_128(b"frozen").digest(8 * WORDS))
    return (torch.frombuffer(values, dtype=torch.int64) | 1).to(device)


def checksum(tensor: Tensor, dtype: torch.dtype | None = None) -> str:
    """Identifies the values in `dtype`, on any device. It detects accidents, not forgery."""
    dtype, flat = dtype or tensor.dtype, tensor.data.reshape(-1)
    sums = []
    for chunk in torch.split(flat, 8 * WORDS * ROWS[flat.device.type] // dtype.itemsize):
        data = chunk.to(dtype).contiguous().view(torch.uint8)
        if len(data) % (8 * WORDS) or data.storage_offset() % 8 or data.data_ptr() % 8:
            data = torch.cat([data, data.new_zeros(-len(data) % (8 * WORDS))])
        sums.append((data.view(torch.int64).view(-1, WORDS) * factors(data.device)).sum(1))
    sha = hashlib.sha256(f"{dtype} {list(tensor.shape)}".encode())
    sha.update(torch.cat(sums).cpu().numpy().data)
    return sha.hexdigest()[:16]


def tensors_of(model: nn.Module, trained: Iterable[Tensor]) -> dict[str, Tensor]:
    """The frozen parameters in the state dict, and the scales of quantized ones."""
    is_trained = set(trained).__contains__
    named = model.named_parameters(remove_duplicate=False)
    frozen = {uncompiled(name) for name, parameter in named if not is_trained(parameter)}
    return {
        name: value
        for key, value in model.state_dict().items()
        if {name := uncompiled(key), name.rpartition(".")[0]} & frozen
        if isinstance(value, Tensor) and value.numel()
    }


def verify(
    name: str, values: Tensor | None, expected: str, dtype: torch.dtype | None = None
) -> None:
    if values is None or checksum(values, dtype) != expected:
        raise ValueError(
            f"the script's frozen weight {name} differs from the one that the job was trained "
            f"with, which its checkpoint leaves out ({KEY} = false). Load the original model, or "
            "add --fresh to start a new job"
        )


def refuse_to_omit(name: str, origin: str) -> ValueError:
    return ValueError(
        f"{origin} has other values of the frozen weight {name} than the script, so checkpoints "
        f"must keep it: set {KEY} to true"
    )


def mapped_spans() -> list[range]:
    """The addresses that are mapped from files, in ascending order."""
    files = re.findall(
        r"(?m)^(\w+)-(\w+) .* /(?!dev/zero)", Path("/proc/self/maps").read_text(errors="replace")
    )
    return [range(int(start, 16), int(end, 16)) for start, end in files]


def mapped(tensors: Mapping[str, Tensor]) -> set[str]:
    """The names of the tensors that are mapped from files, and so take no memory."""
    spans = mapped_spans()
    return {
        name
        for name, tensor in tensors.items()
        if tensor.is_cpu and (at := tensor.data_ptr()) and any(at in span for span in spans)
    }
