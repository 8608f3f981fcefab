"""Releases what an exception holds of the pass that it has ended.

An exception can outlive its handler: on Python 3.12, it is in a reference cycle once it has passed
a `contextmanager`. Its traceback then keeps the frames of the pass until the next collection.
"""

import traceback
from collections.abc import Iterator
from contextlib import suppress


class EndingCheckpoints:
    """Ends the checkpointed regions through which an exception has unwound.

    `torch.utils.checkpoint` keeps its hooks in a generator, which an exception leaves suspended.
    They would take the next pass's tensors, and the collector would pop another region's hooks.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _frames: object) -> None:
        for cause in causes(error):
            for frame, _ in reversed(list(traceback.walk_tb(cause.__traceback__))):
                if frame.f_globals.get("__name__") == "torch.utils.checkpoint":
                    # This closes the generator, unless the frame is still running.
                    with suppress(RuntimeError):
                        frame.clear()


def free_activations(error: BaseException) -> None:
    """Clears the variables of the frames that `error` has ended, so no debugger can show them."""
    for cause in causes(error):
        traceback.clear_frames(cause.__traceback__)


def causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__context__
