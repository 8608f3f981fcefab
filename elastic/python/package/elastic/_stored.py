"""Reads the state that earlier releases have saved in other forms."""

from collections.abc import Mapping
from pathlib import Path as FilePath
from typing import TYPE_CHECKING, Any

from ._base.wire import decode, encode
from ._process import device
from ._state import entries
from ._state.tracker import Tracker
from ._state.walk import Path

if TYPE_CHECKING:
    from ._hf.progress import Progress
    from ._hf.setup import Setup


def take_slots(tracker: Tracker, values: Mapping[Path, Any]) -> None:
    """Takes slots from the parts of the state that had them up to 0.3.0."""
    for path, value in values.items():
        is_shared = type(value) in (list, dict, set) or getattr(value, "ndim", 0) > 0
        into = type(value).__name__ if is_shared else None
        # Those releases allowed more tensors in one value.
        data = entries.encode(tracker.walk, value) or encode(value)
        tracker.saved[path] = entries.Entry(data, into, not into)


def take_accelerator_slots(tracker: Tracker, state: dict[str, Any]) -> None:
    for path, (value, on_gpu) in decode(state.get("counters", encode({}))).items():
        take_slots(tracker, {path: value.to(device()) if on_gpu else value})


def take_trainer_slots(progress: "Progress", values: dict[str, Any]) -> None:
    for owner, saved in values.get("attributes", {}).items():
        take_slots(progress.tracker, {(owner, name): decode(one) for name, one in saved.items()})


def load_first_progress(progress: "Progress", saved: dict[str, Any]) -> None:
    """The first release saved only the step, the best metric and early stopping's counters."""
    from transformers import EarlyStoppingCallback

    vars(progress.trainer.state).update(saved["state"], log_history=[])
    stoppers = [one for _, one in progress.exportable() if isinstance(one, EarlyStoppingCallback)]
    for stopper, count in zip(stoppers, saved["patience"], strict=False):
        stopper.early_stopping_patience_counter = count
    progress.has_begun, progress.is_migrated = False, True
    progress.reset_loss()


def load_first_best(setup: "Setup", checkpoint: FilePath) -> None:
    """The first release kept the best weights only in the job's checkpoint."""
    from torch.distributed.checkpoint.state_dict_loader import load

    model = setup.trainer.model
    # Tied weights have one name there.
    names = {*dict(model.named_parameters()), *dict(model.named_buffers())}
    names -= setup.script.state.omitted.keys()
    tensors = {name: value for name, value in model.state_dict().items() if name in names}
    load(tensors, checkpoint_id=checkpoint, no_dist=True)
