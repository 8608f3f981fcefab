"""Moves the weights that transformers converts while loading into files that all ranks map.

transformers stacks experts and dequantizes FP8, which would leave the model in each rank's memory.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from .._base.patching import patched
from .._base.tensors import digest


@contextmanager
def map_converted_weights(config_file: Path | None, cache_folder: str | None) -> Iterator[None]:
    import transformers

    # transformers 4 converts nothing.
    if config_file is None or transformers.__version__.startswith("4."):
        yield
        return
    from transformers.core_model_loading import WeightConverter

    stock: Any = WeightConverter.convert
    home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "elastic")

    def convert(*args: Any, **kwargs: Any) -> Any:
        # The weight files are downloaded by now.
        folder = Path(cache_folder or home, "weights", identity(config_file))
        weights = stock(*args, **kwargs)
        for name, weight in weights.items():
            weight = weight[0] if isinstance(weight, list) else weight
            if type(weight) is Tensor and weight.is_cpu and weight.numel():
                file = f"{name}-{weight.dtype}-{transformers.__version__}"
                weights[name] = mapped(weight, folder / file)
        return weights

    with patched(WeightConverter, convert=convert):
        yield


def identity(config_file: Path) -> str:
    """A digest that changes whenever the model's files do."""
    weights = [it for it in config_file.parent.iterdir() if it.suffix in (".safetensors", ".bin")]
    files = sorted(file.resolve() for file in (config_file, *weights))
    return digest([f"{file} {file.stat().st_ctime_ns}" for file in files])[:16]


def mapped(weight: Tensor, path: Path) -> Tensor:
    """Returns `weight` as a copy-on-write map of `path`. The first rank writes the file."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.with_name("lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not path.exists():
                partial = path.with_name(".partial")
                with partial.open("wb") as file:
                    weight.contiguous().view(-1).view(torch.uint8).numpy().tofile(file)
                    os.fsync(file)
                partial.rename(path)
    except OSError as error:
        raise OSError(
            f"cannot write converted weights to {path.parent}: {error}. Set XDG_CACHE_HOME or the "
            "cache folder to a disk with room for the model"
        ) from None
    return torch.from_file(str(path), size=weight.numel(), dtype=weight.dtype).view(weight.shape)
