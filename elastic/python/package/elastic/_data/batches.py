"""Micro-batches of a map-style dataset. Rust chooses their samples."""

import random
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from .._base.tensors import digest
from .._process import device, order_seed, reseed, warn
from .workers import Workers

# Micro-batches that each loader worker may have ready, as in PyTorch's DataLoader.
PREFETCH_FACTOR = 2

Collate = Callable[[list[Any]], Any]
# A step, the number of a micro-batch in it, and its samples.
Key = tuple[int, int, tuple[int, ...]]


class Samples(Protocol):
    def __len__(self) -> int: ...
    def __getitem__(self, index: int, /) -> Any: ...


class Order(NamedTuple):
    """Tells Rust how to choose samples. `Order` in data.rs documents the fields."""

    seed: int | None
    sequential: bool
    epoch_steps: int | None
    is_stream: bool
    ahead: int
    has_sampler: bool = False


def to_device(value: Any, device: torch.device) -> Any:
    if isinstance(value, MutableMapping):
        value = copy(value)
        value.update({key: to_device(item, device) for key, item in value.items()})
    elif isinstance(value, list | tuple):
        return getattr(value, "_make", type(value))(to_device(item, device) for item in value)
    return value.to(device) if isinstance(value, Tensor) else value


# The context in which data is loaded. `Processes` sets it, so that loaders see a single process.
script_view: Callable[[], AbstractContextManager[None]] = nullcontext


@contextmanager
def loading() -> Iterator[None]:
    with script_view():
        yield


def fetch(data: Samples, samples: list[int]) -> list[Any]:
    many = getattr(data, "__getitems__", None)
    rows: list[Any] = many(samples) if many else [data[index] for index in samples]
    return rows


def rng_state() -> tuple[Any, Any, Any]:
    return torch.get_rng_state().numpy(), random.getstate(), np.random.get_state()


def set_rng_state(torch_state: Any, python_state: Any, numpy_state: Any) -> None:
    torch.set_rng_state(torch.from_numpy(torch_state))
    random.setstate(python_state)
    np.random.set_state(numpy_state)


class Generators(NamedTuple):
    """The state of the global random generators."""

    host: tuple[Any, Any, Any]
    cuda: torch.Tensor | None

    @classmethod
    def save(cls) -> "Generators":
        return cls(rng_state(), torch.cuda.get_rng_state() if device().type == "cuda" else None)

    def restore(self) -> None:
        set_rng_state(*self.host)
        if self.cuda is not None:
            torch.cuda.set_rng_state(self.cuda)


@dataclass
class Batches:
    data: Samples
    collate: Collate
    batch_size: int
    num_workers: int
    shuffle: bool
    epoch_steps: int | None

    def __post_init__(self) -> None:
        self.workers = Workers(self.num_workers, self.load)
        self.upcoming: deque[Key] = deque()
        self.loading: dict[Key, Future[bytes]] = {}
        self.submitted = 0
        # The number of micro-batches in a round. They are all needed at once.
        self.round_size = 1
        # The batches that `peek` has loaded, each with its RNG states.
        self.held: dict[Key, tuple[Any, Any]] = {}

    def __len__(self) -> int:
        return len(self.data)

    def order(self) -> Order:
        ahead = PREFETCH_FACTOR * self.num_workers
        is_stream = False
        return Order(order_seed(), not self.shuffle, self.epoch_steps, is_stream, ahead)

    @loading()
    def fingerprint(self) -> str:
        samples = digest([self.data[0], self.data[len(self) - 1]])[:8]
        order = "" if self.shuffle else " in order"
        epochs = f" in epochs of {self.epoch_steps} steps" if self.epoch_steps else ""
        return f"{len(self)} samples {samples}{order}{epochs}"

    def trial_samples(self, index: int) -> list[int]:
        return [(index * self.batch_size + row) % len(self) for row in range(self.batch_size)]

    @loading()
    def load(self, step: int, index: int, samples: tuple[int, ...]) -> tuple[Any, Any]:
        """Returns a batch, and the RNG states from which its forward pass continues."""
        reseed(step, index)
        batch = self.collate(fetch(self.data, list(samples)))
        return batch, rng_state()

    def prefetch(self, upcoming: list[tuple[int, int, list[int]]]) -> None:
        keys = [(step, index, tuple(samples)) for step, index, samples in upcoming if samples]
        for key in self.loading.keys() - set(keys):
            self.loading.pop(key).cancel()
        missing = (key for key in keys if key not in self.loading and key not in self.held)
        self.upcoming = deque(missing)
        self.refill()

    def bypass_workers(self) -> None:
        """Stops using the loader workers, whose copies of the dataset or collator are outdated."""
        if self.num_workers:
            warn("the dataset or the collator has changed, so loader workers are no longer used")
        self.num_workers = 0
        self.loading.clear()

    def refill(self) -> None:
        limit = max(PREFETCH_FACTOR * self.num_workers, self.round_size) if self.num_workers else 0
        while self.upcoming and len(self.loading) < limit:
            key, self.submitted = self.upcoming.popleft(), self.submitted + 1
            self.loading[key] = self.workers.submit(self.submitted, *key)

    def peek(self, step: int, index: int, samples: list[int]) -> tuple[Any, int]:
        """Like `get`, but keeps the micro-batch for the next `get`."""
        batch, size = self.get(step, index, samples)
        self.held[step, index, tuple(samples)] = batch, rng_state()
        return batch, size

    @loading()
    def get(self, step: int, index: int, samples: list[int]) -> tuple[Any, int]:
        """A micro-batch and its size, which may be 0. It seeds the forward pass."""
        reseed(step, index)
        key = (step, index, tuple(samples))
        future, held = self.loading.pop(key, None), self.held.pop(key, None)
        if future is None and held is None:
            if key in self.upcoming:
                self.upcoming.remove(key)
            return self.collate(fetch(self.data, samples)) if samples else None, len(samples)
        self.refill()
        batch, rng = held or self.workers.result(future, *key)
        set_rng_state(*rng)
        return batch, len(samples)
