"""Finds out whether a script gives the same result in a round, and how much memory that takes."""

import ctypes
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import torch

from _elastic import launch

from ._exceptions import is_out_of_memory
from ._lanes import Round
from ._passes import Passes
from ._unit_gradients import Checksums

if TYPE_CHECKING:
    from ._sharded import Sharded

SIZE = 2
SHARED_STATE = (
    "two micro-batches gave another result together than alone. The script keeps state of a "
    "forward pass outside the model's attributes, as in a global variable or in a list that it "
    "changes in place: assign that state to an attribute of a module"
)
NOT_REPEATABLE = (
    "the same micro-batch gave two different losses, so the script keeps state between "
    "micro-batches or is not deterministic, and rounds cannot be checked"
)


class RoundTrial(NamedTuple):
    """See `Activations` in the cost model."""

    kept: int
    working: int
    is_out_of_memory: bool = False
    # Why the script cannot run in rounds.
    obstacle: str | None = None
    # The round has changed what later micro-batches compute.
    has_lasting_effect: bool = False


class Outcome(NamedTuple):
    # As text, so that NaN equals itself.
    losses: str
    checksums: list[int]


class HeapUsage(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in """arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks
            keepcost""".split()
    ]


def allocated(passes: Passes) -> int:
    """The bytes in use on the device, without the gathered units."""
    rooms = [room for at in passes.resident if (room := passes.units[at].room)]
    gathered = sum(room.nbytes for room in rooms if room.pages is None)
    if passes.device.type == "cuda":
        return torch.cuda.memory_allocated(passes.device) - gathered
    # Before glibc 2.33, only the configuration limits a round.
    if (read := getattr(ctypes.CDLL(None), "mallinfo2", None)) is None:
        return 0
    read.restype = HeapUsage
    usage = read()
    return int(usage.uordblks + usage.hblkhd) - gathered


class Trial:
    def __init__(self, script: "Sharded", first: int) -> None:
        """It runs the trial micro-batches from `first` on."""
        self.script = script
        self.passes = script.passes
        self.indices = [first + lane for lane in range(SIZE)]
        self.kept = 0

    def micro_batch(self, gradients: Checksums, lane: int) -> tuple[float, int]:
        index = self.indices[lane]
        samples = self.script.data.trial_samples(index)
        return self.script.differentiate(0, index, samples, gradients, lane)

    def alone(self) -> Outcome:
        gradients = Checksums(self.passes)
        losses = []
        for lane in range(SIZE):
            with self.script.differentiating():
                losses.append(self.micro_batch(gradients, lane))
        return Outcome(repr(losses), [gradients.of(lane) for lane in range(SIZE)])

    def together(self) -> Outcome:
        def measure() -> None:
            self.kept = max(0, allocated(self.passes) - before) // SIZE

        gradients = Checksums(self.passes)
        losses = []
        with self.script.differentiating():
            before = allocated(self.passes)
            round = Round(self.script, gradients, lambda at: self.micro_batch(gradients, at), SIZE)
            losses = round.run(measure)
        return Outcome(repr(losses), [gradients.of(lane) for lane in range(SIZE)])

    def measured_alone(self) -> tuple[Outcome, int]:
        """Also returns the most bytes that a micro-batch took on a GPU."""
        device = self.passes.device
        if device.type != "cuda":
            return self.alone(), 0
        before = allocated(self.passes)
        torch.cuda.reset_peak_memory_stats(device)
        outcome = self.alone()
        root, *units = (sum(unit.sizes) for unit in self.passes.units)
        gathered = root + sum(sorted(units)[-2:])
        return outcome, torch.cuda.max_memory_allocated(device) - before - gathered

    def run(self) -> RoundTrial:
        alone = None
        with suppress(Exception):
            alone, peak = self.measured_alone()
        if alone is None:
            # The job may never train on those samples. Its integrity checks run these.
            self.indices = [0] * SIZE
            alone, peak = self.measured_alone()
        together = None
        try:
            together = self.together()
        except Exception as error:
            if is_out_of_memory(error):
                return RoundTrial(0, max(0, peak), is_out_of_memory=True)
            obstacle = f"a round raised {launch.summarize(error)}"
        else:
            obstacle = SHARED_STATE
        result = RoundTrial(self.kept, max(0, peak - self.kept))
        if together == alone:
            return result
        again = self.alone()
        if again.losses != alone.losses:
            is_settled = self.alone().losses == again.losses
            return result._replace(obstacle=NOT_REPEATABLE, has_lasting_effect=is_settled)
        # With nondeterministic kernels, only the losses can be compared.
        if again != alone and together and together.losses == alone.losses:
            return result
        return result._replace(obstacle=obstacle)
