"""The order of the prompts, and the micro-batches that the latest rollout has made of them."""

from array import array
from collections.abc import Iterable
from itertools import islice
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map_only

from ..._base.patching import patched
from ..._data.batches import fetch
from ..._data.sampled import Listing, Sampled, sampler_of, seed_sampler
from ..._process import reseed

MicroBatch = dict[str, Any]


def steps_per_generation(args: Any) -> int:
    """The number of micro-batches in a generation batch."""
    return int(getattr(args, "steps_per_generation", args.gradient_accumulation_steps))


def num_iterations(args: Any) -> int:
    return int(getattr(args, "num_iterations", 1))


def copy_to_host(batch: MicroBatch) -> MicroBatch:
    copy: MicroBatch = tree_map_only(Tensor, lambda one: one.cpu().contiguous().clone(), batch)
    return copy


def is_repeat_sampler(sampler: object) -> bool:
    return type(sampler).__name__ == "RepeatSampler"


def seed_as_stock(loader: Any, epoch: int) -> None:
    """Seeds the sampler and skips to `epoch`: TRL's own generator draws one permutation each."""
    sampler = sampler_of(loader)
    seed_sampler(loader, epoch)
    if is_repeat_sampler(sampler) and sampler.shuffle and sampler.seed is not None:
        sampler.generator.manual_seed(sampler.seed)
        for _ in range(epoch):
            next(iter(sampler))


class Prompts(Sampled):
    def __init__(self, loader: Any, args: Any) -> None:
        size = args.per_device_train_batch_size
        super().__init__(loader, size, args.gradient_accumulation_steps, len(loader), num_workers=0)
        self.per_generation = steps_per_generation(args)
        self.iterations = num_iterations(args)
        # The number of micro-batches that are trained on between two rollouts.
        self.period = self.per_generation * self.iterations
        self.generated: list[MicroBatch] = []
        # How far into the period the next step begins.
        self.offset = 0
        # A micro-batch of the last committed step, for integrity checks.
        self.trial: MicroBatch = {}

    def list_epoch(self, epoch: int) -> Listing:
        seed_as_stock(self.loader, epoch)
        indices = array("q")
        for batch in self.generation_batches():
            if len(batch) != self.per_generation * self.batch_size:
                raise ValueError(
                    f"get_train_dataloader gives a batch of {len(batch)} prompts, but a generation "
                    f"batch has {self.per_generation * self.batch_size}: keep TRL's batch sizes"
                )
            indices.extend(list(batch) * self.iterations)
        return Listing(indices, array("q", range(0, len(indices) + 1, self.batch_size)))

    def generation_batches(self) -> Iterable[list[int]]:
        """Each batch once. The loader repeats it `period` times, which can be billions of rows."""
        sampler = sampler_of(self.loader)
        if getattr(sampler, "repeat_count", None) != self.period:
            return islice(self.loader.batch_sampler, 0, None, self.period)
        with patched(sampler, repeat_count=1):
            return list(self.loader.batch_sampler)

    def prompts(self, number: int) -> Any:
        """The collated prompts of generation batch `number` in the current epoch."""
        first = number * self.period
        starts = self.listing.starts
        indices = self.listing.indices[starts[first] : starts[first + self.per_generation]]
        return self.collate(fetch(self.data, indices.tolist()))

    def get(self, step: int, index: int, samples: list[int]) -> tuple[Any, int]:
        reseed(step, index)
        if step:  # Step 0 stands for a trial pass.
            batch = self.generated[(self.offset + index) % self.per_generation]
        else:
            batch = self.trial or self.generated[0]
        return copy_to_host(batch), len(samples)

    peek = get
