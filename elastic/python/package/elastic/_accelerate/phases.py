"""Where the script's loop is, and what it exchanges with the trainer."""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from .._data.batches import Generators
from .._training.script import Backward


class Phase(Enum):
    """Where the script is."""

    # From a step's update to the next batch. All ranks run this code once for each step.
    BODY = auto()
    # From a batch to `backward`.
    FORWARD = auto()
    # From the `backward` that ends a step to `optimizer.step()`.
    UPDATE = auto()
    # From any other `backward` to the next batch. Its changes to the training state are undone.
    SURPLUS = auto()


class Purpose(Enum):
    # A micro-batch of the step.
    TRAIN = auto()
    # A pass whose gradient is dropped, as for an integrity check.
    TRIAL = auto()
    # It only leads a rank to the update, or to the body of a step that the state has already.
    REACH_UPDATE = auto()
    REACH_BODY = auto()


@dataclass
class Iteration:
    purpose: Purpose
    # Under Accelerate, this device would run the micro-batch, in this of the step's iterations.
    device: int
    round: int
    rounds: int
    # Of the whole step, as `count_items` counts them.
    items: int = 0
    loss: float | None = None
    has_read_flag: bool = False
    # Whether the script's variables and logs keep its effects, although it ends no step.
    is_counted: bool = False
    # The batches that it has taken from each other loader, and the loaders that ended in it.
    draws: Counter[int] = field(default_factory=Counter)
    ended: set[int] = field(default_factory=set)

    @property
    def is_last_round(self) -> bool:
        return self.round == self.rounds - 1

    @property
    def has_run_step_code(self) -> bool:
        """Whether it has seen `sync_gradients` true before `backward`."""
        return self.has_read_flag and self.is_last_round

    @property
    def can_end_step(self) -> bool:
        """Otherwise it has skipped code before `backward` that the end of a step must run."""
        return self.is_last_round or not self.has_read_flag


class MicroBatch(NamedTuple):
    batch: Any
    backward: Backward
    generators: Generators
    is_trial: bool


class Metrics(NamedTuple):
    """What every rank learns of a micro-batch."""

    loss: float
    skipped: int
    draws: dict[int, int]
    # See `Effects.digests`.
    changes: dict[str, object]
