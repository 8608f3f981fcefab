"""Saves and loads the trainer's counters, logs and callback state with the training state."""

import time
import zlib
from collections import defaultdict
from typing import Any

import torch
from transformers.trainer_callback import ExportableState

from .. import _stored
from .._base.wire import decode, encode
from .._data.sampled import Sampled
from .._process import warn
from .._state.tracker import Tracker
from .step import TrainingStep

TRAINER_FIELDS = """
    _total_loss_scalar _globalstep_last_logged _initial_global_step _initial_num_input_tokens_seen
    current_flos _total_train_tokens
""".split()
# The fields of `TrainerState` that follow from the arguments or the rank, and the history.
NOT_SAVED = """
    max_steps num_train_epochs logging_steps eval_steps save_steps train_batch_size log_history
    is_local_process_zero is_world_process_zero
""".split()
# Entries of `log_history` that are compressed together, once.
CHUNK = 128
# The limit of the compressed history, which is part of the header of each state transfer.
MAX_HISTORY_BYTES = 24 << 20


def encode_logs(entries: list[dict[str, Any]]) -> bytes:
    try:
        return encode(entries)
    except TypeError:
        # A callback has logged an object for its tracker.
        plain = int | float | str | None
        return encode([{k: v for k, v in one.items() if isinstance(v, plain)} for one in entries])


class Progress:
    # Set once the job exists.
    tracker: Tracker

    def __init__(self, trainer: Any, step: TrainingStep, data: object) -> None:
        self.trainer, self.step = trainer, step
        self.started, self.chunks = time.time(), list[bytes]()
        # The epoch of the last `on_epoch_begin`, its micro-batches so far, and whether the
        # callbacks have begun the next step.
        self.epoch, self.micro_batches, self.has_begun = 0, 0, False
        self.is_migrated = False
        # An evaluation leaves the model in eval mode until the next step.
        self.is_in_eval_mode = False
        self.arguments = {name: one.state().get("args", {}) for name, one in self.exportable()}
        self.fields: list[tuple[object, list[str]]] = [
            (self, ["epoch", "micro_batches", "has_begun", "is_in_eval_mode"]),
            (trainer, TRAINER_FIELDS),
            (step, ["learning_rate", "micro_batches"]),
            (data, ["skipped"] if isinstance(data, Sampled) else []),
        ]

    def exportable(self) -> list[tuple[str, Any]]:
        by_class = defaultdict(list)
        for callback in self.trainer.callback_handler.callbacks:
            if isinstance(callback, ExportableState):
                by_class[type(callback).__name__].append(callback)
        return [(f"{name}.{at}", one) for name, of in by_class.items() for at, one in enumerate(of)]

    def attributes_of(self, name: str, callback: Any) -> dict[str, Any]:
        """The state to save. It omits unchanged arguments, so that a restart can pass others."""
        state, initial = callback.state(), self.arguments.get(name, {})
        changed = {k: v for k, v in state.get("args", {}).items() if v != initial.get(k)}
        return changed | dict(state.get("attributes", {}))

    def state_dict(self) -> dict[str, Any]:
        trainer, history = self.trainer, self.trainer.state.log_history
        del self.chunks[len(history) // CHUNK :]
        while (first := len(self.chunks) * CHUNK) + CHUNK < len(history):
            self.chunks.append(zlib.compress(encode_logs(history[first : first + CHUNK])))
        values = {
            "fields": [
                {name: getattr(owner, name) for name in names if hasattr(owner, name)}
                for owner, names in self.fields
            ],
            "state": {k: v for k, v in vars(trainer.state).items() if k not in NOT_SAVED},
            "control": vars(trainer.control),
            "callbacks": {name: self.attributes_of(name, one) for name, one in self.exportable()},
            "loss": trainer._tr_loss.item(),
            "trl": trainer._metrics if hasattr(trainer, "_total_train_tokens") else {},
            "seconds": time.time() - self.started,
        }
        return {
            "values": encode(values),
            "chunks": self.chunks,
            "logs": encode_logs(history[first:]),
        }

    def load_state_dict(self, state_dict: dict[str, Any], /) -> None:
        if "patience" in state_dict:
            return _stored.load_first_progress(self, state_dict)
        trainer, values = self.trainer, decode(state_dict["values"])
        for (owner, _), saved in zip(self.fields, values["fields"], strict=True):
            for name, value in saved.items():
                setattr(owner, name, value)
        # The script may have gained a callback.
        exported = trainer.state.stateful_callbacks | values["state"]["stateful_callbacks"]
        vars(trainer.state).update(values["state"], stateful_callbacks=exported)
        vars(trainer.control).update(values["control"])
        for name, callback in self.exportable():
            vars(callback).update(values["callbacks"].get(name, {}))
        _stored.take_trainer_slots(self, values)
        for mode, metrics in values["trl"].items():
            trainer._metrics[mode] = defaultdict(list, metrics)
        trainer._tr_loss.fill_(values["loss"])
        self.started, self.chunks = time.time() - values["seconds"], list(state_dict["chunks"])
        parts = [*map(zlib.decompress, self.chunks), state_dict["logs"]]
        trainer.state.log_history[:] = [entry for part in parts for entry in decode(part)]

    def trim_history(self) -> None:
        if sum(map(len, self.chunks)) > MAX_HISTORY_BYTES:
            count = len(self.chunks) // 4 + 1
            del self.chunks[:count], self.trainer.state.log_history[: count * CHUNK]
            warn(f"log_history is too large to save, and loses its first {count * CHUNK} entries")

    def reset_loss(self) -> None:
        """The logs and `train_loss` cover the steps from here on."""
        trainer, state = self.trainer, self.trainer.state
        trainer._tr_loss, trainer._total_loss_scalar = torch.zeros((), device="cpu"), 0.0
        trainer._globalstep_last_logged = trainer._initial_global_step = state.global_step
        trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen
