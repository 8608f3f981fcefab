"""Collects a round's gradients, unit by unit. `lane` is a micro-batch's number in the round."""

from abc import ABC, abstractmethod
from collections import defaultdict
from typing import NamedTuple

import torch
from torch import Tensor

from .._base.tensors import Memory, memory_of
from .._model.absent import unguarded
from .._model.blocks import uninitialized, word_sum
from .._model.units import Weight
from .passes import Passes


def take_gradients(weights: list[Weight]) -> dict[Weight, Tensor]:
    with unguarded():
        found = {w: gradient for w in weights if (gradient := w.parameter.grad) is not None}
        for weight in found:
            weight.parameter.grad = None
    return found


class Gradients(ABC):
    def __init__(self, passes: Passes) -> None:
        self.passes = passes
        # For each unit, the lanes that have finished it.
        self.finished = defaultdict[int, set[int]](set)

    @abstractmethod
    def add(self, lane: int, weight: Weight, gradient: Tensor) -> None:
        """Takes a weight's whole gradient of one micro-batch."""

    def finish(self, lane: int, unit: int) -> None:
        """Takes the rest of a unit's gradients. A weight that has none by now has none at all."""
        self.finished[unit].add(lane)
        for weight, gradient in take_gradients(self.passes.units[unit].weights).items():
            if weight.is_trained:
                self.add(lane, weight, gradient.to_dense())


class Checksums(Gradients):
    """Keeps only a checksum for each lane."""

    def __init__(self, passes: Passes) -> None:
        super().__init__(passes)
        self.sums = defaultdict[int, list[Tensor]](list)

    def add(self, lane: int, weight: Weight, gradient: Tensor) -> None:
        self.sums[lane].append(word_sum(gradient))

    def of(self, lane: int) -> int:
        return sum(map(int, self.sums[lane])) % 2**64


class Partial(NamedTuple):
    """The sum of `leaves` consecutive gradients. `None` stands for zeros."""

    leaves: int
    values: Tensor | None


class Tree:
    """Adds one weight's gradients of a wave, in the order and the dtype of Rust's reduction."""

    def __init__(self, dtype: torch.dtype) -> None:
        self.dtype = dtype
        self.count = 0
        # Gradients that arrived out of order, by position.
        self.waiting: dict[int, Tensor | None] = {}
        self.stack: list[Partial] = []

    def has(self, position: int) -> bool:
        return position < self.count or position in self.waiting

    def put(self, position: int, gradient: Tensor | None) -> None:
        self.waiting[position] = gradient
        while self.count in self.waiting:
            self.stack.append(Partial(1, self.waiting.pop(self.count)))
            self.count += 1
            while len(self.stack) > 1 and self.stack[-2].leaves == self.stack[-1].leaves:
                self.merge()

    def merge(self) -> None:
        right = self.stack.pop()
        left = self.stack.pop()
        leaves = left.leaves + right.leaves
        if left.values is None:
            left, right = right, left
        if left.values is None:
            return self.stack.append(Partial(leaves, None))
        # A single gradient may share its memory with a tensor that autograd still needs.
        total = left.values.to(self.dtype, copy=left.leaves == 1)
        if right.values is None:
            # This turns -0.0 into 0.0, as adding another rank's zeros would.
            total.add_(0.0)
        elif right.values.itemsize > total.itemsize:
            total.add_(right.values.to(self.dtype))
        else:
            total.add_(right.values)
        self.stack.append(Partial(leaves, total))

    def total(self) -> Tensor | None:
        """Merges the subtrees that remain if the wave's size is not a power of two."""
        while len(self.stack) > 1:
            self.merge()
        return self.stack[0].values if self.stack else None


class Wave(NamedTuple):
    """The micro-batches of this rank that make up one subtree of the reduction."""

    size: int
    # The dtype of the sum that Rust receives.
    dtype: torch.dtype


class Sums(Gradients):
    """Gives Rust one sum for each wave, when all lanes have finished a unit."""

    def __init__(self, passes: Passes, waves: list[Wave]) -> None:
        super().__init__(passes)
        self.waves = waves
        # For each lane, its wave and its position there.
        self.places = [(i, place) for i, wave in enumerate(waves) for place in range(wave.size)]
        self.trees: dict[tuple[int, Weight], Tree] = {}
        # A bit for each trained weight that has a gradient.
        self.used = 0

    def close(self) -> None:
        """Frees the partial sums of a round that has failed. Its traceback refers to them."""
        self.trees.clear()

    def tree(self, wave: int, weight: Weight) -> Tree:
        if (wave, weight) not in self.trees:
            self.trees[wave, weight] = Tree(self.waves[wave].dtype)
        return self.trees[wave, weight]

    def add(self, lane: int, weight: Weight, gradient: Tensor) -> None:
        wave, position = self.places[lane]
        tree = self.tree(wave, weight)
        if tree.has(position):
            raise RuntimeError(f"{weight.name} got a second gradient in one micro-batch")
        tree.put(position, gradient)
        self.used |= 1 << weight.index

    def finish(self, lane: int, unit: int) -> None:
        if lane in self.finished[unit]:
            return
        super().finish(lane, unit)
        trained = [weight for weight in self.passes.units[unit].weights if weight.is_trained]
        wave, position = self.places[lane]
        for tree in (self.tree(wave, weight) for weight in trained):
            if not tree.has(position):
                tree.put(position, None)
        if len(self.finished[unit]) == len(self.places):
            sums = [self.pack(wave, unit, trained) for wave in range(len(self.waves))]
            self.passes.collectives.finish(unit, sums)

    def pack(self, wave: int, unit: int, trained: list[Weight]) -> Memory | None:
        """Moves a wave's sums of a unit into one buffer."""
        dtype = self.waves[wave].dtype
        empty = Tree(dtype)
        totals = {w: self.trees.pop((wave, w), empty).total() for w in trained}
        sums = {weight: total for weight, total in totals.items() if total is not None}
        if not sums:
            return None
        itemsize = trained[0].dtype.itemsize
        length = self.passes.units[unit].sizes[0] // itemsize
        flat = uninitialized(length * dtype.itemsize, self.passes.device)
        if len(sums) < len(trained):
            flat.zero_()
        elements = flat.view(dtype)
        places = [elements.as_strided(w.shape, w.strides, w.offset // itemsize) for w in sums]
        torch._foreach_copy_(places, list(sums.values()))
        return memory_of(flat)
