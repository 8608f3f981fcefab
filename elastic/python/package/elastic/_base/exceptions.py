"""Describes the script's exceptions: for Rust, which compares the ranks', and with advice."""

import sys
import traceback
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from _elastic import launch, native

LESS_MEMORY = (
    "To need less memory, lower per_device_train_batch_size or local_batch_size, shorten the "
    "longest samples, use activation checkpointing, or shard the model over more GPUs"
)
OWN_BACKWARD = (
    "the loop calls loss.backward() itself: call accelerator.backward(loss) instead, once for each "
    "batch, with the sum of its losses"
)


class Unsavable(TypeError):
    """No checkpoint can hold an entry of the training state, so a restart would not help."""


class Raised(NamedTuple):
    summary: str
    # Equal for exceptions that have the same cause.
    signature: str
    traceback: str
    is_out_of_memory: bool


def describe(error: BaseException) -> Raised:
    summary = launch.summarize(error)
    if has_no_room := is_out_of_memory(error):
        summary = f"{summary.rstrip('. ')}. {LESS_MEMORY}"
        # The signature omits the failing line, which depends on how much memory a GPU has free.
        signature = "out of memory"
    elif isinstance(error, Unsavable):
        signature = native.UNSAVABLE
    else:
        frames = traceback.extract_tb(error.__traceback__)[-1:]
        signature = repr([type(error).__name__, *((frame.name, frame.lineno) for frame in frames)])
    lines = "".join(traceback.format_exception(error))
    return Raised(printable(summary), printable(signature), printable(lines), has_no_room)


def printable(text: str) -> str:
    """Replaces lone surrogates, which Rust's strings cannot hold."""
    return text.encode(errors="replace").decode()


def is_out_of_memory(error: BaseException) -> bool:
    if isinstance(error, torch.OutOfMemoryError | MemoryError):
        return True
    return isinstance(error, RuntimeError) and native.says_out_of_memory(printable(str(error)))


def add_adviser(advise: Callable[[BaseException], str | None]) -> None:
    """Adds `advise`'s text to the report of an exception, also under plain Python."""
    if advise not in launch.advisers:
        launch.advisers.append(advise)
    if not (launch.current or isinstance(sys.excepthook, AdvisingHook)):
        sys.excepthook = AdvisingHook()


class AdvisingHook:
    def __init__(self) -> None:
        self.previous = sys.excepthook

    def __call__(self, kind: type[BaseException], error: BaseException, frames: Any) -> None:
        self.previous(kind, error, frames)
        if advice := launch.advice_for(error):
            print(advice, file=sys.stderr)
