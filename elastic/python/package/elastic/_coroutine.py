"""Two threads of which one runs at a time."""

import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any


class Coroutine:
    """A function that can pause at any depth, also below Rust, which a generator cannot."""

    def __init__(self, function: Callable[[], None]) -> None:
        self.inward: SimpleQueue[Any] = SimpleQueue()
        self.outward: SimpleQueue[Any] = SimpleQueue()
        self.has_ended = False
        threading.Thread(target=self.run, args=[function], name="elastic", daemon=True).start()

    def run(self, function: Callable[[], None]) -> None:
        last = None
        try:
            receive(self.inward)
            function()
        except BaseException as error:
            last = error
        self.has_ended = True
        self.outward.put(last)

    def resume(self, answer: object = None) -> Any:
        """Returns its next message, or `None` at its end. An exception is raised in it."""
        if self.has_ended:
            return None
        self.inward.put(answer)
        return receive(self.outward)

    def pause(self, message: object) -> Any:
        """Returns the next answer. Only the function calls this."""
        self.outward.put(message)
        return receive(self.inward)


def receive(queue: "SimpleQueue[Any]") -> Any:
    if isinstance(item := queue.get(), BaseException):
        raise item
    return item
