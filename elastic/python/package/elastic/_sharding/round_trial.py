"""Tests that micro-batches give the same result in a round as alone, and measures their memory."""

import ctypes
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import torch

from _elastic import launch

from .._base.exceptions import is_out_of_memory
from .lanes import Round
from .passes import Interrupted, Passes
from .switching import UnseenChange
from .unit_gradients import Checksums

if TYPE_CHECKING:
    from .sharded import Sharded

Result = TypeVar("Result")

LANES = 2
# A changed result may be noise, so it counts as lasting only if it recurs this many times.
CONFIRMATIONS = 3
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
    """A micro-batch holds `kept` bytes until backward, and `working` more while it computes."""

    kept: int
    working: int
    is_out_of_memory: bool = False
    # Why the script cannot run in rounds.
    obstacle: str | None = None
    # The round has changed what later micro-batches compute.
    has_lasting_effect: bool = False


UNREPEATABLE = RoundTrial(0, 0, obstacle=NOT_REPEATABLE)


class Outcome(NamedTuple):
    # One entry per micro-batch. The losses are text, so that NaN equals itself.
    losses: list[str]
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
    rooms = [room for at in passes.resident for room in passes.units[at].rooms.values()]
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
    def __init__(self, script: "Sharded", first_index: int) -> None:
        self.script = script
        self.passes = script.passes
        self.indices = [first_index + lane for lane in range(LANES)]
        self.kept = 0
        self.peak = 0
        # The outcome without a round. It survives a mesh failure, since a round may corrupt state.
        self.reference: Outcome | None = None

    def micro_batch(self, gradients: Checksums, lane: int) -> tuple[float, int]:
        index = self.indices[lane]
        samples = self.script.data.trial_samples(index)
        return self.script.differentiate(0, index, samples, gradients, lane)

    def run_pass(self, work: Callable[[], Result]) -> Result:
        if (result := self.script.run_differentiating(work)) is None:
            raise Interrupted
        return result

    def alone(self) -> Outcome:
        gradients = Checksums(self.passes)
        lanes = range(LANES)
        losses = [self.run_pass(partial(self.micro_batch, gradients, lane)) for lane in lanes]
        return Outcome(list(map(repr, losses)), list(map(gradients.of, lanes)))

    def together(self) -> Outcome:
        gradients = Checksums(self.passes)

        def run_round() -> list[tuple[float, int]]:
            def measure() -> None:
                self.kept = max(0, allocated(self.passes) - before) // LANES

            before = allocated(self.passes)
            work = partial(self.micro_batch, gradients)
            return Round(self.script, gradients, work, LANES).run(measure)

        try:
            losses = self.run_pass(run_round)
        except UnseenChange:
            # Lanes compare all units from now on, so the retry cannot raise this again.
            losses = None
        if losses is None:
            return self.together()
        return Outcome(list(map(repr, losses)), list(map(gradients.of, range(LANES))))

    def measured_alone(self) -> Outcome:
        """Like `alone`, and also measures a micro-batch's peak GPU memory."""
        device = self.passes.device
        if device.type != "cuda":
            return self.alone()
        before = allocated(self.passes)
        torch.cuda.reset_peak_memory_stats(device)
        outcome = self.alone()
        root, *units = (sum(unit.sizes) for unit in self.passes.units)
        # A rank holds the root, the running unit and the next one, at worst the two largest.
        gathered = root + sum(sorted(units)[-2:])
        self.peak = torch.cuda.max_memory_allocated(device) - before - gathered
        return outcome

    def take_reference(self) -> Outcome | None:
        """Runs the micro-batches alone, twice. Returns `None` if the two runs' losses differ."""
        alone = None
        with suppress(Exception):
            alone = self.measured_alone()
        if alone is None:
            # The job may never train on the failing samples. Use those of its integrity checks.
            self.indices = [0] * LANES
            alone = self.measured_alone()
        return alone if self.alone().losses == alone.losses else None

    def run(self) -> RoundTrial | None:
        """`None` if the mesh fails."""
        with suppress(Interrupted):
            self.reference = self.reference or self.take_reference()
            if self.reference is None:
                return UNREPEATABLE
            return self.compare(self.reference)
        return None

    def compare(self, alone: Outcome) -> RoundTrial:
        together = None
        obstacle: str | None = SHARED_STATE
        try:
            together = self.together()
        except Exception as error:
            has_no_room = is_out_of_memory(error)
            obstacle = None if has_no_room else f"a round raised {launch.summarize(error)}"
        result = RoundTrial(self.kept, max(0, self.peak - self.kept))
        if together == alone:
            return result
        # If this raises, a second rank shows whether the script or this machine is to blame.
        again = self.alone()
        if again.losses != alone.losses:
            if any(self.alone().losses != again.losses for _ in range(CONFIRMATIONS)):
                return UNREPEATABLE
            return result._replace(has_lasting_effect=True)
        # With nondeterministic kernels, only the losses can be compared.
        if again != alone and together and together.losses == alone.losses:
            return result
        return result._replace(obstacle=obstacle, is_out_of_memory=obstacle is None)
