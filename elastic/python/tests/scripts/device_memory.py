"""For test doubles of a script: tensors in nccl-double's GPU memory, on its default stream."""

import ctypes
import os
from array import array
from ctypes import byref, c_float, c_size_t, c_uint64, c_void_p
from types import SimpleNamespace as Record
from typing import Any

cuda = ctypes.CDLL("libcuda.so.1")
own_gpu = 0


def open_gpu(index: int) -> None:
    global own_gpu
    own_gpu, context = index, c_void_p()
    assert cuda.cuInit(0) == cuda.cuDevicePrimaryCtxRetain(byref(context), index) == 0
    assert cuda.cuCtxSetCurrent(context) == 0


def allocate(nbytes: int, gpu: int | None = 0) -> Record:
    """Rust hands `owner` back to the functions of `Blocks`."""
    address, host = c_uint64(), None
    gpu = None if gpu is None else own_gpu
    if gpu is None:
        host = ctypes.create_string_buffer(nbytes)
        address.value = ctypes.addressof(host)
    else:
        assert cuda.cuMemAllocAsync(byref(address), c_size_t(nbytes), None) == 0
    owner = Record(address=address.value, host=host)
    return Record(address=address.value, nbytes=nbytes, gpu=gpu, owner=owner)


def read(owner: Record, start: int, nbytes: int, _: str = "") -> bytes:
    if owner.host is not None:
        return ctypes.string_at(owner.address + start, nbytes)
    host, address = ctypes.create_string_buffer(nbytes), c_uint64(owner.address + start)
    assert cuda.cuMemcpyDtoHAsync_v2(host, address, c_size_t(nbytes), None) == 0
    assert cuda.cuStreamSynchronize(None) == 0
    return host.raw


def write(owner: Record, start: int, values: bytes) -> None:
    if owner.host is not None:
        ctypes.memmove(owner.address + start, values, len(values))
        return
    address = c_uint64(owner.address + start)
    assert cuda.cuMemcpyHtoDAsync_v2(address, values, c_size_t(len(values)), None) == 0
    assert cuda.cuStreamSynchronize(None) == 0


def upload(value: float) -> Record:
    memory = allocate(4)
    write(memory.owner, 0, bytes(c_float(value)))
    return memory


def download(memory: Record) -> float:
    return c_float.from_buffer_copy(read(memory.owner, 0, 4)).value


class Blocks:
    def empty(self, nbytes: int, gpu: int | None) -> Record:
        os.makedirs("scratch-of-the-replica", exist_ok=True)
        return allocate(nbytes, gpu)

    def copy(self, to: Any, source: Any) -> None:
        write(to[0], to[1], read(*source))

    def zero(self, part: Any) -> None:
        write(part[0], part[1], bytes(part[2]))

    def add(self, to: Any, source: Any) -> None:
        pairs = zip(array("f", read(*to)), array("f", read(*source)), strict=True)
        write(to[0], to[1], array("f", map(sum, pairs)).tobytes())

    def concat(self, to: Any, parts: list[Any]) -> None:
        write(to[0], to[1], b"".join(read(*part) for part in parts))

    def pair_sums(self, part: Any) -> Record:
        values = array("d", read(*part))
        sums = array("d", map(sum, zip(values[::2], values[1::2], strict=True))).tobytes()
        memory = allocate(len(sums), None if part[0].host else 0)
        write(memory.owner, 0, sums)
        return memory

    def synchronize(self, gpu: int) -> None:
        assert cuda.cuStreamSynchronize(None) == 0

    def release(self, gpu: int | None) -> None:
        pass

    def word_sums(self, parts: list[Any]) -> list[int]:
        return [sum(read(*part)) for part in parts]


def answers_of(samples: int, parameters: int) -> dict[str, Any]:
    """The results of the calls that describe a script without callbacks."""
    order = {"seed": None, "epoch_steps": None, "ahead": 0}
    order |= dict.fromkeys(["sequential", "is_stream", "has_sampler"], False)
    return dict.fromkeys(["has_loop", "has_callbacks", "accumulates", "steps_optimizer"], False) | {
        "sizes": Record(samples=samples, validation_samples=0, parameters=parameters, gpu=own_gpu),
        "order": Record(**order),
        "blocks": Blocks(),
        "canary": "",
        "canary_runs_model": True,
        "data_identity": 0,
        "is_torn": False,
        "describe_save": ([], [], None),
        "expect_frozen": [],
    }
