"""A test double of `Sharded` on nccl-double, which finds races between streams.

It asks for units and hands over sums as a round's lanes do. Every element of a sample's gradient is
the sample's index.
"""

import json
import sys
from array import array
from pathlib import Path
from types import SimpleNamespace as Record

from device_memory import allocate, answers_of, open_gpu, read, write

from _elastic import launch

UNITS, ELEMENTS, SAMPLES = 6, 32, 28
NBYTES = 4 * ELEMENTS


class DeviceShards:
    def __init__(self) -> None:
        open_gpu(launch.current.worker.slot)
        self.loop, self.weights = None, []
        self.rooms = [allocate(NBYTES) for _ in range(UNITS)]
        shape = {"shape": [8, 4], "dtype": "float32", "itemsize": 4}
        trained = [Record(name=str(unit), unit=unit, **shape) for unit in range(UNITS)]
        sgd = Record(optimizer="SGD", lr=1, weight_decay=0, betas=(0, 0), eps=0, momentum=0)
        self.answers = answers_of(SAMPLES, UNITS) | {
            "outline": Record(trained=trained, frozen=[], units=UNITS, slots=["momentum_buffer"]),
            "list_state": (b"", []),
            "begin_load": [],
            "open_tensors": [],
            "try_round": Record(
                kept=0, working=0, is_out_of_memory=False, obstacle=None, has_lasting_effect=False
            ),
            "compute_seconds": 0.0,
            "take_notes": (b"", []),
            "plan_muon": {},
            "plan_update": Record(groups=[sgd], parameters=[(0, 1)] * UNITS, muon={}),
            "update": (0.0, 0, None),
        }

    def __getattr__(self, method):
        return lambda *_: self.answers.get(method)

    def bind(self, collectives, _) -> None:
        self.collectives = collectives

    def visit(self, units: list[int], is_backward: bool):
        """Yields each unit once it has read its weights, while the next one is gathered."""
        nothing = Record(address=0, nbytes=0, gpu=self.rooms[0].gpu, owner=None)
        assert self.collectives.fetch(units[0], is_backward, self.rooms[units[0]], nothing)
        for unit, ahead in zip(units, [*units[1:], None], strict=True):
            if ahead is not None:
                assert self.collectives.fetch(ahead, is_backward, self.rooms[ahead], nothing)
            assert self.collectives.wait(unit)
            assert len(set(array("f", read(self.rooms[unit].owner, 0, NBYTES)))) == 1
            yield unit

    def backward_round(self, step, waves):
        def sum_of(own):
            total = sum(samples[0] for _, samples in own)
            memory = allocate(NBYTES)
            write(memory.owner, 0, array("f", [total] * ELEMENTS).tobytes())
            return memory

        assert [len(own) for _, own in waves] == [4, 2, 1]
        list(self.visit([*range(UNITS)], False))
        for unit in self.visit([*reversed(range(1, UNITS))], True):
            assert self.collectives.finish(unit, [sum_of(own) for _, own in waves])
        assert self.collectives.finish(0, [sum_of(own) for _, own in waves])
        return [(1.0, 1) for _, own in waves for _ in own]

    def export(self, part, index, memory) -> None:
        self.weights += array("f", read(*memory))

    def on_end(self, end) -> None:
        Path("weights").write_text(json.dumps(self.weights))


assert launch.current
if launch.current.worker:
    launch.serve(launch.current, DeviceShards())
    sys.exit()
whole = UNITS * NBYTES
sizes = dict(parameters=whole // 4, trained=whole // 4, units=UNITS, state=2 * whole)
sizes |= dict(weights=whole, gradients=whole, root=[NBYTES] * 2, unit=[NBYTES] * 2, has_rounds=True)
keys = {"job.script_fingerprint": "double", "job.script_sizes": json.dumps(sizes)}
keys |= {"elastic.device": "cuda", "parallelism.sharding": "zero3", "training.max_norm": "inf"}
keys |= {"training.steps": "2", "training.local_batch_size": "1"}
keys["training.global_batch_size"] = str(SAMPLES)
print(json.dumps([1, keys]), file=launch.current.stdout, flush=True)
