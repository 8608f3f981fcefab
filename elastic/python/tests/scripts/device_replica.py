"""A test double of `Replica` whose one weight and gradients are in nccl-double's GPU memory.

PyTorch's Python API cannot use the stand-in GPU. The host faults on these addresses, so the job
only finishes if Rust hands them to NCCL.
"""

import ctypes
import json
import os
import sys
from array import array
from ctypes import byref, c_float, c_size_t, c_uint64, c_void_p
from types import SimpleNamespace as Record
from typing import Any

from _elastic import launch

cuda = ctypes.CDLL("libcuda.so.1")


def allocate(nbytes: int, gpu: int | None = 0) -> Record:
    """Rust hands `owner` back to the functions of `Blocks`."""
    address, host = c_uint64(), None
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

    def word_sums(self, parts: list[Any]) -> list[int]:
        return [sum(read(*part)) for part in parts]


class DeviceReplica:
    """The gradient of a sample is its index, and the weight is the sum of all gradients."""

    def __init__(self) -> None:
        context = c_void_p()
        assert cuda.cuInit(0) == cuda.cuDevicePrimaryCtxRetain(byref(context), 0) == 0
        assert cuda.cuCtxSetCurrent(context) == 0
        self.weight, self.loop = upload(0), None
        self.sums: list[Record] = []

    def __getattr__(self, method: str) -> Any:
        entries = [Record(name="weight", dtype="float32", shape=[1], nbytes=4, in_model=True)]
        answers = {
            "sizes": Record(samples=7, validation_samples=0, parameters=1, gpu=0),
            "canary": "",
            "blocks": Blocks(),
            "gradient_length": 1,
            "list_state": (b"", entries),
            "begin_load": entries,
            "canary_runs_model": True,
            "data_identity": 0,
            "order": Record(
                seed=None,
                sequential=False,
                epoch_steps=None,
                is_stream=False,
                ahead=0,
                has_sampler=False,
            ),
        }
        answers |= dict.fromkeys(
            ["has_loop", "has_callbacks", "accumulates", "steps_optimizer"], False
        )
        return lambda *_: answers.get(method)

    def release(self) -> None:
        self.sums = []

    def backward(self, step: int, index: int, samples: list[int], merges: int) -> Any:
        self.sums.append(upload(samples[0] + sum(download(self.sums.pop()) for _ in range(merges))))
        return 1.0, 1

    def partial_sums(self) -> Any:
        self.sums = self.sums or [upload(0)]
        return [(False, self.sums)]

    def keep_first_sum(self) -> None:
        del self.sums[1:]

    def squared_norms(self, start: int, end: int) -> list[float]:
        return [1.0] * (end - start)

    def update(self, *_: object) -> Any:
        self.weight = upload(download(self.weight) + download(self.sums.pop()))
        return 0.0, 0, None

    def open_tensors(self, names: list[str]) -> list[Record]:
        return [self.weight for _ in names]

    def on_end(self, end: object) -> None:
        os.makedirs(f"weight-{download(self.weight):.0f}", exist_ok=True)


assert launch.current
if launch.current.worker:
    launch.serve(launch.current, DeviceReplica())
    sys.exit()
keys = {"job.script_fingerprint": "double", "elastic.device": "cuda", "training.steps": "99999"}
keys |= {"training.global_batch_size": "7", "training.local_batch_size": "1"}
sizes = dict(parameters=1, trained=1, units=0, state=4, weights=4, gradients=4)
keys["job.script_sizes"] = json.dumps(sizes | {"root": [4, 4], "unit": [0, 0]})
print(json.dumps([1, keys]), file=launch.current.stdout, flush=True)
