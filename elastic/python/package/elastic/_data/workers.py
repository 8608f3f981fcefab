"""Forked data loader processes. If one fails, the training process loads the data itself."""

import ctypes
import multiprocessing
import os
import pickle
import signal
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from typing import Any

import torch

from .._process import warn

PR_SET_PDEATHSIG = 1

# In a loader worker, its copy of the object that has started it.
inherited: "Workers"


def begin(workers: "Workers", parent: int, free_memory: Callable[[], None]) -> None:
    global inherited
    inherited = workers
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # The parent died before `prctl`.
        os._exit(0)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    torch.set_num_threads(1)
    free_memory()
    # glibc keeps freed blocks of up to 32 MiB in its heap.
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)


def run(*arguments: object) -> bytes:
    # The pickler of multiprocessing would put each tensor into shared memory, which may be small.
    return pickle.dumps(inherited.function(*arguments), pickle.HIGHEST_PROTOCOL)


def receive_change(change: bytes) -> None:
    inherited.on_change(change)


class Workers:
    on_change: Callable[[bytes], None]

    def __init__(self, count: int, function: Callable[..., object]) -> None:
        self.count, self.function = count, function
        self.pools: list[ProcessPoolExecutor] = []
        self.has_warned = False

    def start(self, free_memory: Callable[[], None]) -> None:
        """Forks before there are tensor connections, which children would keep open.

        Each child first calls `free_memory`, to drop what it has inherited and does not need.
        """
        context = multiprocessing.get_context("fork")
        arguments = (self, os.getpid(), free_memory)
        for _ in range(self.count):
            self.pools.append(ProcessPoolExecutor(1, context, begin, arguments))
            self.pools[-1].submit(int).result()  # A pool forks only when it gets a task.

    def submit(self, worker: int, *arguments: object) -> Future[bytes]:
        try:
            return self.pools[worker % self.count].submit(run, *arguments)
        except RuntimeError as error:
            failed: Future[bytes] = Future()
            failed.set_exception(error)
            return failed

    def send_change(self, change: bytes) -> None:
        for future in [pool.submit(receive_change, change) for pool in self.pools]:
            future.result()

    def result(self, future: Future[bytes] | None, *arguments: object) -> Any:
        """The result of `future`. If that is missing or has failed, this process makes the call."""
        error = future.exception() if future else None
        if future and error is None:
            return pickle.loads(future.result())
        result = self.function(*arguments)
        if error and not self.has_warned:
            self.has_warned = True
            warn(f"a loader worker failed, so the training process loads for it: {error!r}")
        return result

    def close(self) -> None:
        for pool in self.pools:
            pool.shutdown(cancel_futures=True)
        self.pools = []
