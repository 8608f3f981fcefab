"""The phases of an iteration of the script's loop, and what the script and the trainer exchange.

An iteration that ends a step goes FORWARD, UPDATE, BODY. Any other goes FORWARD, NO_SYNC.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from .._data.batches import Generators
from .._training.script import Backward


class Phase(Enum):
    # From a step's update to the next batch. All ranks run this code once for each step.
    BODY = auto()
    # From a batch to `backward`.
    FORWARD = auto()
    # From the `backward` that ends a step to `optimizer.step()`.
    UPDATE = auto()
    # From any other `backward` to the next batch. Changes to the training state are undone.
    NO_SYNC = auto()


class Purpose(Enum):
    # A micro-batch of the step.
    TRAIN = auto()
    # A pass whose gradient is dropped, as for an integrity check.
    TRIAL = auto()
    # Dropped passes, which only take the script to `optimizer.step()` or to a step's body.
    REACH_UPDATE = auto()
    REACH_BODY = auto()


@dataclass
class Iteration:
    purpose: Purpose
    # Under Accelerate, `device` would run the micro-batch in iteration `micro_step` of the step.
    device: int
    micro_step: int
    micro_steps: int
    # The sum of `count_items` over the whole step.
    items: int = 0
    loss: float | None = None
    # Whether the script has read `sync_gradients` before `backward`.
    has_read_sync: bool = False
    # Whether the script's variables and logs keep the effects of this NO_SYNC iteration.
    is_counted: bool = False
    # By the number of an `OtherLoader`: the batches taken in this iteration, and which have ended.
    draws: Counter[int] = field(default_factory=Counter)
    ended: set[int] = field(default_factory=set)

    @property
    def is_last_micro_step(self) -> bool:
        return self.micro_step == self.micro_steps - 1

    @property
    def can_end_step(self) -> bool:
        """False if the script has skipped code because `sync_gradients` was false in FORWARD."""
        return self.is_last_micro_step or not self.has_read_sync


class MicroBatch(NamedTuple):
    batch: Any
    backward: Backward
    generators: Generators
    is_trial: bool


class Metrics(NamedTuple):
    """What every rank learns of a micro-batch. `wire.encode` sends tuples, but no dataclass."""

    loss: float
    skipped: int
    draws: dict[int, int]
    # See `Effects.digests`.
    changes: dict[str, object]
