"""Coroutines on threads: the caller and the coroutine take turns, and never run together."""

import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any


class Thread:
    """A reusable thread that runs queued tasks in order."""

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
        """Takes a thread from the pool `idle`, and puts it back unless `function` raises."""
        self.inward: SimpleQueue[Any] = SimpleQueue()
        self.outward: SimpleQueue[Any] = SimpleQueue()
        self.has_ended = False
        self.idle = idle
        self.thread = idle.pop() if idle else Thread()
        self.thread.tasks.put(partial(self.run, function))

    def run(self, function: Callable[[], None]) -> bool:
        failure = None
        is_reused = False
        try:
            receive(self.inward)
            function()
            if self.idle is not None:
                self.idle.append(self.thread)
                is_reused = True
        except BaseException as error:
            failure = error
        self.has_ended = True
        self.outward.put(failure)
        return is_reused

    def resume(self, answer: object = None) -> Any:
        """Sends `answer`, or throws it if an exception. Returns the next message, or `None`."""
        if self.has_ended:
            return None
        self.inward.put(answer)
        return receive(self.outward)

    def pause(self, message: object) -> Any:
        """Called by the coroutine: yields `message`, and returns the next `resume`'s answer."""
        self.outward.put(message)
        return receive(self.inward)


def receive(queue: "SimpleQueue[Any]") -> Any:
    if isinstance(item := queue.get(), BaseException):
        raise item
    return item
