"""Micro-batches of a streaming dataset.

The dataset is split into a fixed number of streams, whatever the ranks. In each step, the
micro-batches are assigned to the streams that have not ended. A rank reads the streams of its own
micro-batches, all ranks learn the new positions, and the update commits them. A "window" is a
run of samples that is read and shuffled at once. Under `@loading()`, the data sees one process.
"""

import copy
import io
import pickle
import random
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch

from .._base.tensors import digest
from .._process import reseed, warn
from .batches import Collate, Order, loading
from .workers import Workers

SHUFFLE_WINDOW = 1000
# Without shuffling, the samples between two calls of the source's `state_dict`.
PLAIN_WINDOW = 64
# `fit` warns if at least this many micro-batches share a stream.
MANY_READERS = 8


@runtime_checkable
class Stream(Protocol):
    """A resumable dataset. It may have `num_shards`, `shard(count, index)` and `set_epoch`."""

    def __iter__(self) -> Iterator[Any]: ...
    def state_dict(self) -> Any: ...
    def load_state_dict(self, state_dict: Any, /) -> object: ...


class Position(NamedTuple):
    consumed: int = 0
    ended: bool = False
    # The source's state at the start of the window that has the next sample. Empty for the first.
    state: bytes = b""


class Request(NamedTuple):
    stream: int
    streams: int
    epoch: int
    consumed: int
    size: int


def encode(state: object) -> bytes:
    file = io.BytesIO()
    torch.save(state, file)
    return file.getvalue()


def decode(state: bytes) -> Any:
    try:
        return torch.load(io.BytesIO(state), weights_only=True)
    except pickle.UnpicklingError as error:
        raise TypeError(
            "the state_dict() of data holds an object that cannot be restored safely: "
            "use tensors, numbers, strings, lists and dicts"
        ) from error


class Reader:
    """Reads one stream in windows, so that it can resume exactly although it shuffles."""

    def __init__(self, owner: "Streams", request: Request, state: bytes) -> None:
        self.owner, self.request, self.state = owner, request, state
        source: Any = owner.source
        if owner.shards > 1:
            source = source.shard(request.streams, request.stream)
        elif not state:
            source.load_state_dict(decode(owner.initial))
        if hasattr(source, "set_epoch"):
            source.set_epoch(request.epoch)
        if state:
            source.load_state_dict(decode(state))
        self.source, self.consumed, self.idle = source, request.consumed, 0
        self.seed()
        self.samples = iter(source)
        self.fill()

    def seed(self) -> None:
        number = self.consumed // self.owner.window
        reseed("stream", self.request.stream, self.request.epoch, number)

    def fill(self) -> None:
        self.seed()
        self.window = list(islice(self.samples, self.owner.window))
        if self.owner.shuffles:
            random.shuffle(self.window)

    def continues(self, request: Request) -> bool:
        return self.request._replace(consumed=self.consumed, size=request.size) == request

    def read(self, size: int) -> tuple[list[Any], Position]:
        rows: list[Any] = []
        length = self.owner.window
        while part := self.window[self.consumed % length :][: size - len(rows)]:
            rows += part
            self.consumed += len(part)
            if self.consumed % length == 0:
                self.state = encode(self.source.state_dict())
                self.fill()
        return rows, Position(self.consumed, self.consumed % length >= len(self.window), self.state)


@dataclass
class Streams:
    source: Stream
    collate: Collate
    batch_size: int
    micro_batches: int
    num_workers: int
    shuffle: int
    epochs: int | None

    @loading()
    def __post_init__(self) -> None:
        self.shuffles = bool(self.shuffle)
        self.window = SHUFFLE_WINDOW if self.shuffle is True else self.shuffle or PLAIN_WINDOW
        self.shards = getattr(self.source, "num_shards", 1) if hasattr(self.source, "shard") else 1
        self.initial = encode(self.source.state_dict())
        self.workers = Workers(self.num_workers, self.load)
        self.readers: dict[int, Reader] = {}
        self.loading: dict[Request, Future[bytes]] = {}
        self.loaded: dict[Request, tuple[list[Any], Position]] = {}
        self.move(0, [Position()] * max(1, min(self.shards, self.micro_batches)))

    def __len__(self) -> int:
        """0 stands for an unknown length."""
        return 0

    def order(self) -> Order:
        # The order has no seed, is sequential, has epochs of unknown length, and is a stream.
        return Order(None, True, None, True, self.num_workers)

    @cached_property
    @loading()
    def head(self) -> list[Any]:
        """The samples of two micro-batches, for trial passes."""
        reseed("head")
        self.source.load_state_dict(decode(self.initial))
        rows = list(islice(self.source, 2 * self.batch_size))
        self.source.load_state_dict(decode(self.initial))
        self.readers.clear()
        return rows

    def fingerprint(self) -> str:
        first = digest(self.head[:1])[:8]
        return f"a stream {first} of {self.shards} shards in windows of {self.window}"

    def trial_samples(self, index: int) -> list[int]:
        return []

    @loading()
    def check(self) -> None:
        """Refuses a source that resumes inexactly: each failure would lose or repeat samples."""
        if (sharing := self.micro_batches // len(self.positions)) >= MANY_READERS:
            warn(
                f"data has {self.shards} shards for {self.micro_batches} micro-batches, so a rank "
                f"reads {sharing} of them even if it trains on one: split it into more files"
            )
        request = Request(0, len(self.positions), 0, 0, self.window)
        reader = Reader(self, request, b"")
        first, position = reader.read(self.window)
        if not first:
            raise ValueError("data is empty")
        expected = digest(reader.read(self.window)[0])
        resumed = Reader(self, request._replace(consumed=position.consumed), position.state)
        self.readers.clear()
        if not position.ended and digest(resumed.read(self.window)[0]) != expected:
            raise ValueError(
                "data gives other samples after load_state_dict(state_dict()) than without, as a "
                "shuffle buffer does: remove .shuffle(), since fit shuffles streams itself"
            )

    def move(self, epoch: int, positions: list[Position]) -> None:
        if all(position.ended for position in positions):
            epoch, positions = epoch + 1, [Position()] * len(positions)
        self.epoch, self.positions, self.staged = epoch, positions, positions
        self.loaded.clear()
        active = [stream for stream, position in enumerate(positions) if not position.ended]
        # For each micro-batch, its stream and its index among that stream's micro-batches.
        self.deal: list[tuple[int, int]] = []
        self.counts = dict.fromkeys(active, 0)
        for index in range(self.micro_batches):
            stream = active[index * len(active) // self.micro_batches]
            self.deal.append((stream, self.counts[stream]))
            self.counts[stream] += 1

    def request(self, stream: int) -> Request:
        consumed, size = self.positions[stream].consumed, self.counts[stream] * self.batch_size
        return Request(stream, len(self.positions), self.epoch, consumed, size)

    @loading()
    def load(self, request: Request, state: bytes) -> tuple[list[Any], Position]:
        reader = self.readers.pop(request.stream, None)
        if reader is None or not reader.continues(request):
            reader = Reader(self, request, state)
        result = reader.read(request.size)
        self.readers[request.stream] = reader
        # Drops the readers of streams that went to other ranks, since each holds a window.
        for stream, other in list(self.readers.items()):
            other.idle = 0 if other is reader else other.idle + 1
            if other.idle > 4 * self.micro_batches:
                del self.readers[stream]
        return result

    def submit(self, request: Request, state: bytes) -> None:
        if request not in self.loading and request not in self.loaded:
            self.loading[request] = self.workers.submit(request.stream, request, state)

    def prefetch(self, upcoming: list[tuple[int, int, list[int]]]) -> None:
        requests = dict.fromkeys(self.request(self.deal[index][0]) for _, index, _ in upcoming)
        for request in self.loading.keys() - requests.keys():
            self.loading.pop(request).cancel()
        for request in requests:
            self.submit(request, self.positions[request.stream].state)

    def read(self, stream: int) -> tuple[list[Any], Position]:
        request = self.request(stream)
        if request not in self.loaded:
            future, state = self.loading.pop(request, None), self.positions[stream].state
            self.loaded[request] = _, after = self.workers.result(future, request, state)
            if future and not after.ended:
                self.submit(request._replace(consumed=after.consumed), after.state)
        return self.loaded[request]

    @loading()
    def get(self, step: int, index: int, samples: list[int]) -> tuple[Any, int]:
        """A micro-batch and its size, which may be 0. It seeds the forward pass."""
        if step == 0:  # A trial pass, which must not move the streams.
            first = self.head[: self.batch_size]
            rows = (self.head[self.batch_size :] or first) if index % 2 else first
        else:
            stream, place = self.deal[index]
            rows = self.read(stream)[0][place * self.batch_size :][: self.batch_size]
        reseed(step, index)
        # A micro-batch may be repeated, and collators may change their samples.
        return self.collate(copy.deepcopy(rows)) if rows else None, len(rows)

    peek = get

    def reached(self, indices: list[int]) -> list[tuple[int, Position]]:
        """The positions after this step, of the streams that begin in these micro-batches."""
        firsts = [self.deal[index][0] for index in indices if self.deal[index][1] == 0]
        return [(stream, self.read(stream)[1]) for stream in firsts]

    def stage(self, positions: list[tuple[int, tuple[int, bool, bytes]]]) -> None:
        self.staged = list(self.positions)
        for stream, position in positions:
            self.staged[stream] = Position(*position)

    def advance(self) -> bool:
        """Commits the staged positions. Returns whether that ends the last epoch."""
        self.move(self.epoch, self.staged)
        return self.epochs is not None and self.epoch >= self.epochs

    def layout(self) -> list[int]:
        return [self.shards, self.window, self.shuffles]

    def state_dict(self) -> dict[str, Any]:
        positions = [(at.consumed, at.ended, at.state.hex()) for at in self.positions]
        return {"epoch": self.epoch, "positions": positions, "layout": self.layout()}

    def load_state_dict(self, state_dict: dict[str, Any], /) -> None:
        if state_dict["layout"] != self.layout():
            raise ValueError(
                f"the stream was saved with shards, window and shuffle {state_dict['layout']}, "
                f"but now has {self.layout()}: its positions do not carry over"
            )
        saved = state_dict["positions"]
        positions = [Position(n, ended, bytes.fromhex(state)) for n, ended, state in saved]
        self.move(state_dict["epoch"], positions)
