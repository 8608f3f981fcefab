"""A test double of `Replica` whose one weight and gradients are in nccl-double's GPU memory.

PyTorch's Python API cannot use the stand-in GPU. The host faults on these addresses, so the job
only finishes if Rust hands them to NCCL.
"""

import json
import os
import sys
from types import SimpleNamespace as Record
from typing import Any

from device_memory import answers_of, download, open_gpu, upload

from _elastic import launch


class DeviceReplica:
    """The gradient of a sample is its index, and the weight is the sum of all gradients."""

    def __init__(self) -> None:
        open_gpu(0)
        self.weight, self.loop = upload(0), None
        self.sums: list[Record] = []

    def __getattr__(self, method: str) -> Any:
        entries = [Record(name="weight", dtype="float32", shape=[1], nbytes=4, in_model=True)]
        answers = answers_of(samples=7, parameters=1) | {"gradient_length": 1}
        answers |= {"list_state": (b"", entries), "begin_load": entries}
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
