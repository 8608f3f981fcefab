"""Encodes values that ranks send each other. Decoding runs no code that the sender names."""

import io
import pickle
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NoReturn

import numpy as np
import torch

PLAIN = (type(None), bool, int, float, str, bytes, list, tuple, dict, set, frozenset)


class Encoder(pickle.Pickler):
    is_exact = False

    def persistent_id(self, value: Any) -> object:
        if type(value) in PLAIN:
            return None
        is_container = isinstance(value, Mapping | tuple)
        if self.is_exact and (is_container or getattr(value, "is_cuda", False)):
            raise TypeError(
                f"step.state cannot restore this {type(value).__name__} as it is: use plain dicts "
                "and tuples, and tensors on the CPU"
            )
        if isinstance(value, torch.Tensor):
            flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu")
            data = flat.copy_(value.detach().reshape(-1)).view(torch.uint8).numpy().tobytes()
            return "tensor", str(value.dtype).removeprefix("torch."), tuple(value.shape), data
        if isinstance(value, np.generic):
            return "scalar", value.dtype.str, (), value.item()
        if isinstance(value, np.ndarray) and not value.dtype.hasobject:
            return "array", value.dtype.str, value.shape, value.tobytes()
        if isinstance(value, Mapping | tuple):
            return "plain", dict(value) if isinstance(value, Mapping) else tuple(value)
        raise TypeError(
            f"a {type(value).__name__} cannot be sent to other ranks or saved: use tensors, "
            "arrays, numbers, strings, lists and dicts"
        )


class Decoder(pickle.Unpickler):
    def persistent_load(self, encoded: Any) -> object:
        if encoded[0] == "plain":
            return encoded[1]
        kind, dtype, shape, data = encoded
        if kind == "scalar":
            return np.dtype(dtype).type(data)
        if kind == "array":
            return np.frombuffer(bytearray(data), dtype).reshape(shape)
        if not data:
            return torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        return torch.frombuffer(bytearray(data), dtype=getattr(torch, dtype)).view(shape)

    def find_class(self, module: str, name: str) -> NoReturn:
        raise pickle.UnpicklingError(f"{module}.{name} is not plain data")


def encode(value: object, is_exact: bool = False) -> bytes:
    """Subclasses of dict and tuple lose their type, or are refused if `is_exact`."""
    file = io.BytesIO()
    encoder = Encoder(file, 5)
    encoder.is_exact = is_exact
    encoder.dump(value)
    return file.getvalue()


def decode(data: bytes) -> Any:
    """Tensors arrive on the CPU."""
    return Decoder(io.BytesIO(data)).load()


def describe(error: Exception) -> tuple[str, str, str, int | None]:
    errno = error.errno if isinstance(error, OSError) and type(error.errno) is int else None
    return type(error).__module__, type(error).__name__, str(error), errno


def rebuild(module: str, name: str, message: str, errno: int | None) -> Exception:
    """Another rank's exception, so that the same `except` clause catches it."""
    kind = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    error: Exception = RuntimeError(f"{name}: {message}")
    if isinstance(kind, type) and issubclass(kind, Exception):
        # Its own constructor and `__str__` may need more than the message.
        plain = {"__init__": Exception.__init__, "__str__": Exception.__str__}
        with suppress(TypeError):
            error = type(name, (kind,), plain | {"__module__": module, "errno": errno})(message)
    return error


def decode_all(data: bytes) -> list[Any]:
    """Decodes a concatenation of encoded values."""
    file, values = io.BytesIO(data), []
    while file.tell() < len(data):
        values.append(Decoder(file).load())
    return values
