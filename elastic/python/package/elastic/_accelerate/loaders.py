"""The prepared data loaders. In each class, `whole` is Accelerate's loader of all devices' batches.

The first has the training data: the job reads it through `Padded`, and the script iterates over a
`Loader`, which takes batches from the driver. An `OtherLoader` takes over any other's `__iter__`.
"""

import ast
import sys
from collections.abc import Callable, Iterator
from itertools import accumulate, chain
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch
from accelerate.data_loader import BatchSamplerShard

from .._base.source import enclosing, place_of
from .._data.batches import Generators, fetch, loading, to_device
from .._data.sampled import Listing, Sampled, is_indexed, list_batches, seed_sampler
from .._inspection.leaving import consumer, is_generator
from .._process import device
from .phases import Iteration, Phase, Purpose

if TYPE_CHECKING:
    from .iterations import Iterations


def length_per_device(whole: Any, devices: int) -> int:
    drops = getattr(whole.batch_sampler, "drop_last", False)
    return (len(whole) + (0 if drops else devices - 1)) // devices


class Loader:
    """The training data. Its length is that of one device's loader."""

    def __init__(self, whole: Any, devices: int, batches: Callable[[], Iterator[Any]]) -> None:
        self.whole = whole
        self.devices = devices
        self.batches = batches
        self.epoch_of_script: int | None = None
        # Accelerate's `GradientState` reads both attributes. No gather has padding to drop.
        self.end_of_dataloader = False
        self.remainder = 0

    def set_epoch(self, epoch: int) -> None:
        """Only records the call, for `Driver.check_order`. The job sets the sampler's epoch."""
        self.epoch_of_script = epoch

    def __len__(self) -> int:
        return length_per_device(self.whole, self.devices)

    def __iter__(self) -> Iterator[Any]:
        return self.batches()

    @property
    def total_batch_size(self) -> int:
        return int(self.whole.total_batch_size) * self.devices

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("whole"), name)


class ListSampler(list[list[int]]):
    batch_size: int | None


def pad(listing: Listing, sampler: Any, devices: int) -> Listing:
    """Fills an epoch's last batches with its first samples, by Accelerate's own rule."""
    starts = listing.starts
    count = len(starts) - 1
    if devices == 1 or not count or getattr(sampler, "drop_last", False):
        return listing
    # Only the first and the last batch of each device matter.
    last = (count - 1) // devices * devices
    ends = [*range(devices if last else 0), *range(last, count)]
    tail = []
    for index in range(devices):
        listed = ListSampler(listing.batch(at) for at in ends)
        listed.batch_size = getattr(sampler, "batch_size", None)
        tail.append([*BatchSamplerShard(listed, devices, index)][-1])
    del listing.indices[starts[last] :], starts[last + 1 :]
    starts.extend(starts[last] + size for size in accumulate(map(len, tail)))
    listing.indices.extend(chain(*tail))
    return listing


class Padded(Sampled):
    devices = 1

    def list_epoch(self, epoch: int) -> Listing:
        return pad(super().list_epoch(epoch), self.loader.batch_sampler, self.devices)


def is_cycle(frame: FrameType) -> bool:
    """Whether the frame is a generator that may start a loader more than once."""
    if not is_generator(frame):
        return False
    function, *around = enclosing(frame.f_code, frame.f_lineno)
    nodes = ast.walk(function) if isinstance(function, ast.FunctionDef) else ()
    is_nested_loop = any(isinstance(one, ast.For) for one in around[:-1])
    return is_nested_loop or any(isinstance(node, ast.While) for node in nodes)


class OtherLoader:
    """In a training iteration, gives the batch that Accelerate would give to that micro-batch.

    The position is training state, which all iterators share. An evaluation gets all batches.
    """

    def __init__(self, whole: Any, number: int, devices: int) -> None:
        self.whole = whole
        self.number = number
        self.devices = devices
        self.iterations: Iterations | None = None
        # How often the script has restarted the loader, and each device's batches since then.
        self.restarts = 0
        self.drawn = 0
        self.listing_key: object = None
        stock = type(whole)
        self.stock_iter = stock.__iter__
        own = type(stock.__name__, (stock,), {"__iter__": lambda one: self.iterate(one)})
        # Accelerate's loaders have a `__class__` property, which names the class that they wrap.
        vars(object)["__class__"].__set__(whole, own)

    def state_dict(self) -> list[int]:
        return [self.restarts, self.drawn, self.whole.iteration] if self.is_used() else []

    def load_state_dict(self, saved: list[int], /) -> None:
        self.restarts, self.drawn, self.whole.iteration = saved or (0, 0, self.whole.iteration)

    def is_used(self) -> bool:
        return bool(self.restarts or self.drawn)

    def current(self) -> Iteration | None:
        """The iteration, if the script is about to compute a micro-batch's loss."""
        iterations = self.iterations
        is_training = iterations and iterations.phase is Phase.FORWARD and torch.is_grad_enabled()
        return iterations.iteration if iterations and is_training else None

    def iterate(self, loader: Any) -> Iterator[Any]:
        iterations = self.iterations
        created_in = self.current()
        before = self.state_dict()
        is_between_steps = iterations and iterations.phase in (Phase.BODY, Phase.UPDATE)
        if self.drawn and is_between_steps and torch.is_grad_enabled():
            # Accelerate counts an epoch when the script asks for a batch beyond its end.
            self.whole.iteration += (self.drawn - 1) // self.length()
            self.restarts += 1
            self.drawn = 0
        # A generator that cycles through the loader, or code that catches its end, still trains.
        continues = created_in is None or self.number in created_in.ended
        may_train = continues or is_cycle(sys._getframe(2))  # Frame 2 has called `iter`.
        after = self.state_dict()

        def batches() -> Iterator[Any]:
            """Only the first `next` shows whether the iterator is for training."""
            if may_train and self.current() and is_indexed(loader) and self.length():
                assert self.iterations
                yield from self.training_batches(self.iterations, created_in)
                return
            if self.state_dict() == after:
                # An iterator for evaluation does not restart the one for training.
                self.load_state_dict(before)
            yield from self.all_batches(loader)

        return batches()

    def length(self) -> int:
        return length_per_device(self.whole, self.devices)

    def all_batches(self, loader: Any) -> Iterator[Any]:
        first = None
        for count, batch in enumerate(self.stock_iter(loader)):
            latest = self.iterations and self.iterations.iteration
            first = latest if count == 0 else first
            if self.iterations and latest is not first:
                self.iterations.warn(
                    f"{place_of(consumer())}: another loader than the training loader is read "
                    "across iterations, and its position depends on nodes and restarts. Give it a "
                    "map-style dataset, prepare it before the loop, and take its batch after the "
                    "training loader's"
                )
            yield batch
        if self.is_used():
            # Accelerate has counted an epoch, which would change the order of the training batches.
            self.whole.iteration -= 1

    def training_batches(
        self, iterations: "Iterations", created_in: Iteration | None
    ) -> Iterator[Any]:
        last_served = None
        while iteration := self.current():
            draws = iteration.draws[self.number]
            # Each draw takes one batch for each micro-step, from this device's share.
            position = self.drawn + draws * iteration.micro_steps + iteration.micro_step
            epoch, index = divmod(position, self.length())
            is_real = iteration.purpose in (Purpose.TRAIN, Purpose.REACH_UPDATE)
            is_past_end = epoch > 0 and index == 0
            if is_past_end and is_real and created_in is not iteration:
                iteration.ended.add(self.number)
                return
            if draws and not draws % self.length() and last_served is iteration:
                # The script has read the whole loader in one iteration.
                return
            last_served = iteration
            if draws and iteration.micro_steps > 1:
                iterations.warn(
                    f"{place_of(consumer())}: an iteration takes several batches of another "
                    "loader, so a step has Accelerate's batches in another order"
                )
            iteration.draws[self.number] += 1
            yield self.load(epoch, index * self.devices + iteration.device)
        raise RuntimeError(
            f"{place_of(consumer())}: one iterator gives batches both for training and outside of "
            "it. Use another iterator for evaluation"
        )

    @loading()  # The dataset sees a single process.
    def load(self, epoch: int, index: int) -> Any:
        whole = self.whole
        key = (self.restarts, whole.iteration, epoch)
        if self.listing_key != key:
            # Ranks shuffle in different micro-batches, whose random numbers must stay the same.
            generators = Generators.save()
            first_epoch = whole.iteration
            whole.set_epoch(first_epoch + epoch)
            seed_sampler(whole, "loader", self.number, *key)
            self.listing = pad(list_batches(whole), whole.batch_sampler, self.devices)
            self.listing_key = key
            whole.iteration = first_epoch
            generators.restore()
        batch = whole.collate_fn(fetch(whole.dataset, self.listing.batch(index)))
        return batch if whole.device is None else to_device(batch, device())
