"""Micro-batches in the order of the script's own data loader.

A loader's batch is a micro-batch, and a global batch is a step's. Under `@loading()`, the script's
code sees a single process, so that it gives all samples.
"""

from array import array
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from .._process import derive_seed, reseed
from .batches import Batches, Order, loading

# These samplers depend only on the epoch, so they give the same order as without elastic.
STOCK_ORDER = ("SeedableRandomSampler", "SequentialSampler")


@dataclass
class Listing:
    """An epoch's sample indices, and where each batch starts. The last start is the end."""

    indices: "array[int]"
    starts: "array[int]"

    def batch(self, number: int) -> list[int]:
        return self.indices[self.starts[number] : self.starts[number + 1]].tolist()


def is_indexed(loader: Any) -> bool:
    """Whether any rank can build any of the loader's batches from sample indices."""
    plain = getattr(loader, "base_dataloader", loader)
    return (
        getattr(type(plain), "__iter__", None) is DataLoader.__iter__
        and not isinstance(loader.dataset, IterableDataset)
        and loader.batch_sampler is not None
    )


def sampler_of(loader: Any) -> Any:
    return getattr(loader.batch_sampler, "sampler", loader.batch_sampler)


def seed_sampler(loader: Any, *purpose: object) -> None:
    reseed("sampler", *purpose)
    if isinstance(generator := getattr(sampler_of(loader), "generator", None), torch.Generator):
        generator.manual_seed(derive_seed("sampler", *purpose))


@loading()
def list_batches(loader: Any) -> Listing:
    listing = Listing(array("q"), array("q", [0]))
    for batch in loader.batch_sampler:
        listing.indices.extend(iter(batch))
        listing.starts.append(len(listing.indices))
    return listing


class Sampled(Batches):
    def __init__(
        self,
        loader: Any,
        size: int,
        micro_batches: int,
        batches: int,
        num_workers: int | None = None,
    ) -> None:
        """An epoch is the loader's first `batches` batches, and a step takes `micro_batches`."""
        self.loader, self.micro_batches, self.batches = loader, micro_batches, batches
        self.steps = -(-batches // micro_batches)
        workers = loader.num_workers if num_workers is None else num_workers
        shuffle = True
        super().__init__(loader.dataset, loader.collate_fn, size, workers, shuffle, self.steps)
        # Global batches that the job has not counted: before its start, or in epochs cut short.
        self.skipped = 0
        self.epoch: int | None = None
        # The number of micro-batches in the current epoch.
        self.given = batches
        # The current epoch, in shared memory for the loader workers.
        self.shared_epoch = torch.zeros((), dtype=torch.int64, device="cpu").share_memory_()  # type: ignore[no-untyped-call]
        self.epoch_of_worker: int | None = None

    def order(self) -> Order:
        return super().order()._replace(has_sampler=True)

    @loading()
    def set_epoch(self, epoch: int) -> None:
        if epoch == self.epoch:
            return
        if hasattr(self.loader, "set_epoch"):
            self.loader.set_epoch(epoch)
        self.listing = self.list_epoch(epoch)
        # A sampler's `len()` may be an estimate. transformers' Trainer drops the batches beyond it.
        self.given = min(len(self.listing.starts) - 1, self.batches)
        if not self.given:
            name = type(sampler_of(self.loader)).__name__
            raise ValueError(f"{name} gives no batch in epoch {epoch}")
        self.epoch = epoch
        self.shared_epoch.fill_(epoch)

    def list_epoch(self, epoch: int) -> Listing:
        seed_sampler(self.loader, epoch)
        return list_batches(self.loader)

    def position(self, batches: int) -> tuple[int, int]:
        """The epoch, and the step within it, after `batches` global batches."""
        return divmod(batches + self.skipped, self.steps)

    def remaining(self, batches: int) -> int:
        """The micro-batches that the current epoch has left after `batches` global batches."""
        epoch, done = self.position(batches)
        return max(0, self.given - done * self.micro_batches) if epoch == self.epoch else 0

    def end_epoch(self, batches: int) -> None:
        """Skips what is left of the current epoch after `batches` global batches."""
        epoch, done = self.position(batches)
        self.skipped += self.steps - done if epoch == self.epoch else 0

    def check(self) -> None:
        self.set_epoch(0)
        first = self.listing.indices
        self.epoch = None  # This makes `set_epoch` list the epoch again.
        self.set_epoch(0)
        if first != self.listing.indices:
            raise ValueError(
                f"{type(sampler_of(self.loader)).__name__} gives two orders for one epoch, so "
                "ranks would disagree: use the global generator, or seed its own in set_epoch"
            )

    def sample(self, batch: int, later: int, index: int) -> list[int]:
        """The samples of micro-batch `index`, `later` steps after global batch `batch`."""
        epoch, step = divmod(batch + self.skipped, self.steps)
        self.set_epoch(epoch)
        at = (step + later) * self.micro_batches + index
        # Prefetching stops at the end of the epoch, because a callback may change the next one.
        return self.listing.batch(at) if at < self.given else []

    @loading()
    def load(self, step: int, index: int, samples: tuple[int, ...]) -> tuple[Any, Any]:
        if self.epoch_of_worker != int(self.shared_epoch) and hasattr(self.loader, "set_epoch"):
            self.epoch_of_worker = int(self.shared_epoch)
            self.loader.set_epoch(self.epoch_of_worker)
        return super().load(step, index, samples)
