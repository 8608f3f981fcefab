"""Divides the calls `compute(index)`, here called parts, among the ranks, as for `step.map`."""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import torch

from _elastic import launch, native

from .._base.unwinding import EndingCheckpoints
from .._base.wire import decode, describe, encode, rebuild
from .._process import reseed, warn

if TYPE_CHECKING:
    from .loop import Loop

# Ranks exchange their results after this many seconds or bytes.
ROUND_SECONDS = 2.0
ROUND_BYTES = 16 << 20
POLL_SECONDS = 0.05
# The GIL's switch interval. A save takes the GIL thousands of times, and a part may never yield.
SWITCH_SECONDS = 1e-4


class Distribution:
    """One call of `Loop.distribute`. In each round, the ranks compute and then exchange."""

    def __init__(
        self, loop: "Loop", purpose: str, compute: Callable[[int], Any], has_long_parts: bool
    ) -> None:
        self.loop = loop
        self.purpose = purpose
        self.compute = compute
        self.gather = loop.gather if loop.is_alone else loop.gather_from_all
        self.serves_during_parts = bool(has_long_parts and launch.current and not loop.is_alone)
        self.label = (loop.info.step, "loop", loop.calls)
        # Each rank's node, by the rank's ID. A node's scratch folder serves as its name.
        self.nodes = self.gather(purpose, str(loop.script.folder))
        if len(set(self.nodes.values())) == 1:
            # On a single node, each rank counts as a node, so that another retries a failed part.
            self.nodes = {member: member.hex() for member in self.nodes}
        # What all ranks know from the latest exchange. `failed` has the errors by node.
        self.round = 0
        self.results: dict[int, bytes] = {}
        self.idle = list(self.nodes)
        self.running: set[int] = set()
        self.failed: dict[str | None, Any] = {}
        # What this rank sends in the next exchange.
        self.unsent: dict[int, bytes] = {}
        self.error: Exception | None = None
        # The others made the latest exchange without this rank, and have given its part away.
        self.was_absent = False

    def run(self, count: int) -> Iterator[Any]:
        first = 0
        while first < count:
            members = [one for one in self.idle if self.nodes.get(one) not in self.failed]
            if not self.running and (len(self.failed) > 1 or not members):
                # Two nodes have failed, or none is left to retry, so every rank raises.
                raise self.error or rebuild(*self.failed.popitem()[1])
            self.was_absent = False
            if self.loop.id in members:
                taken = self.results.keys() | self.running
                missing = [index for index in range(first, count) if index not in taken]
                self.work(missing[members.index(self.loop.id) :: len(members)])
            if not self.was_absent:
                self.exchange(None)
            while first in self.results:
                reseed(*self.label, first, "result")
                yield decode(self.results.pop(first))
                first += 1
        if self.error:
            warn(f"another node took over {self.purpose} after {launch.summarize(self.error)}")

    def work(self, share: list[int]) -> None:
        assigned_in = self.round
        size = 0
        deadline = time.monotonic() + ROUND_SECONDS
        for index in share:
            reseed(*self.label, index)
            serving = self.serving(index) if self.serves_during_parts else nullcontext()
            try:
                with self.loop.alone(), serving, EndingCheckpoints():
                    result = encode(self.compute(index))
            except Exception as error:
                self.error = error
                return
            if not self.was_absent:
                self.unsent[index] = result
            size += len(result)
            if self.round != assigned_in or size > ROUND_BYTES or time.monotonic() > deadline:
                return

    def exchange(self, running: int | None) -> None:
        """All-gathers results and errors. `running` is the part that this rank still computes."""
        own = (self.unsent, running, self.error and describe(self.error))
        everyone = self.gather(f"the results of {self.purpose}", own)
        self.round += 1
        self.was_absent = self.loop.id not in everyone
        self.unsent = {}
        self.idle = []
        self.running = set()
        for member, (results, index, failure) in everyone.items():
            self.results |= results
            if index is None:
                self.idle.append(member)
            else:
                self.running.add(index)
            if failure:
                self.failed[self.nodes.get(member)] = failure

    @contextmanager
    def serving(self, index: int) -> Iterator[None]:
        """If the mesh ends during a part, another thread serves the save or the next mesh.

        The part stays on the main thread, because reward functions use signals for their timeouts.
        """
        has_ended = threading.Event()
        device = self.loop.script.device

        def serve() -> None:
            while not has_ended.wait(POLL_SECONDS):
                if not native.is_aborted():
                    continue
                if device.type == "cuda":
                    torch.cuda.set_device(device)
                interval = sys.getswitchinterval()
                sys.setswitchinterval(SWITCH_SECONDS)
                try:
                    if self.was_absent:
                        self.loop.await_mesh()
                    else:
                        self.exchange(index)
                finally:
                    sys.setswitchinterval(interval)

        with ThreadPoolExecutor(1, "elastic-serve") as pool:
            server = pool.submit(serve)
            try:
                yield
            finally:
                has_ended.set()
                server.result()
