"""Two threads of which one runs at a time."""

import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any


class Thread:
    """Runs one function after the other."""

    def __init__(self) -> None:
        self.tasks: SimpleQueue[Callable[[], bool]] = SimpleQueue()
        threading.Thread(target=self.run, name="elastic", daemon=True).start()

    def run(self) -> None:
        """Each task returns whether the thread is still needed."""
        while self.tasks.get()():
            pass


class Coroutine:
    """A function that can pause at any depth, also below Rust, which a generator cannot."""

    def __init__(self, function: Callable[[], None], idle: list[Thread] | None = None) -> None:
        """It takes its thread from `idle`, and returns it there unless the function raises."""
        self.inward: SimpleQueue[Any] = SimpleQueue()
        self.outward: SimpleQueue[Any] = SimpleQueue()
        self.has_ended = False
        self.idle = idle
        self.thread = idle.pop() if idle else Thread()
        self.thread.tasks.put(partial(self.run, function))

    def run(self, function: Callable[[], None]) -> bool:
        last = None
        is_reused = False
        try:
            receive(self.inward)
            function()
            if self.idle is not None:
                self.idle.append(self.thread)
                is_reused = True
        except BaseException as error:
            last = error
        self.has_ended = True
        self.outward.put(last)
        return is_reused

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
