"""Where the script's loop is: the training state with which a joining rank finds its place."""

from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Any

from .. import _stored
from .._base.wire import decode, encode
from .._state.tracker import Tracker
from .._state.walk import Path
from .loaders import Padded

if TYPE_CHECKING:
    from .accelerator import Accelerator


class Ending(Enum):
    """What has ended a step's update. The step's body begins there."""

    STEP = "optimizer.step()"
    CALL = "a call that needs the other ranks"
    LEAVING = "the end of the iteration"


class Position:
    # `setup.build` sets the tracker.
    tracker: Tracker

    def __init__(self, accelerator: "Accelerator", data: Padded) -> None:
        self.accelerator = accelerator
        self.data = data
        self.loaders = list(accelerator._other_loaders)
        self.trackers = encode_call(accelerator._tracker_arguments)
        # The last epoch whose start the script has run. Older jobs did not store it.
        self.epoch: int | None = None
        # The epoch and the number of the last peek at a batch. See `Iterations.end_peek`.
        self.last_peek: list[int] = []
        # The loss of the first device's last micro-batch in the last step.
        self.loss = 0.0
        self.ending = Ending.STEP
        # The old values of the scalars that the last step's final iteration has changed.
        self.before_step: dict[Path, Any] = {}
        # See `Scopes.integers`.
        self.at_epoch_start: dict[Path, int] = {}

    def state_dict(self) -> dict[str, Any]:
        return {
            "skipped": self.data.skipped,
            "loss": self.loss,
            "trackers": self.trackers,
            "epoch": self.epoch,
            "last_look": self.last_peek,
            "ending": self.ending.name,
            "before_step": encode(self.before_step),
            "at_epoch_start": encode(self.at_epoch_start),
            "loaders": {one.number: one.state_dict() for one in self.loaders},
        }

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        self.data.skipped = state["skipped"]
        self.loss = state["loss"]
        self.epoch = state.get("epoch")
        self.last_peek = state.get("last_look", [])
        self.ending = Ending[state.get("ending", Ending.STEP.name)]
        _stored.take_accelerator_slots(self.tracker, state)
        self.before_step = decode(state["before_step"]) if "before_step" in state else {}
        self.at_epoch_start = decode(state.get("at_epoch_start", encode({})))
        for loader in self.loaders:
            loader.load_state_dict(state.get("loaders", {}).get(loader.number, []))
        # A script may call `init_trackers` only in a process that starts as the main one.
        if state.get("trackers") and not self.accelerator._tracker_arguments:
            self.trackers = state["trackers"]
            self.accelerator._tracker_arguments = decode(self.trackers)


def encode_call(call: Any) -> bytes | None:
    """The arguments of `init_trackers`, without its `config` if that is not plain data."""
    if call:
        arguments, options = call
        keywords = {name: value for name, value in options.items() if name != "config"}
        positional = tuple(None if at == 1 else value for at, value in enumerate(arguments))
        for attempt in (call, (positional, keywords)):
            with suppress(TypeError):
                return encode(attempt)
    return None
