"""Collects a round's gradients, unit by unit. `lane` is a micro-batch's number in the round."""

from abc import ABC, abstractmethod
from collections import defaultdict
from typing import NamedTuple

import torch
from torch import Tensor

from .._base.tensors import Memory, memory_of
from .._model.absent import unguarded
from .._model.blocks import uninitialized, word_sum
from .._model.units import Unit, Weight
from .passes import Passes

# Up to this size, a unit's gradients are summed as one tensor. A GPU copies so many bytes in about
# the time of two kernel launches, and each weight would need launches of its own.
MAX_FLAT_BYTES = 16 << 20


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
    """Adds a wave's gradients of a weight or unit, in the order and dtype of Rust's reduction."""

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
        self.trees: dict[tuple[int, Weight | Unit], Tree] = {}
        # A bit for each trained weight that has a gradient.
        self.used = 0

    def close(self) -> None:
        """Frees the partial sums of a round that has failed. Its traceback refers to them."""
        self.trees.clear()

    def tree(self, wave: int, summed: Weight | Unit) -> Tree:
        if (wave, summed) not in self.trees:
            self.trees[wave, summed] = Tree(self.waves[wave].dtype)
        return self.trees[wave, summed]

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
        own = self.passes.units[unit]
        wave, position = self.places[lane]
        # A lane adds the root's gradients one by one, as they arrive.
        is_flat = unit > 0 and own.sizes[0] <= MAX_FLAT_BYTES
        if is_flat:
            self.finished[unit].add(lane)
            self.tree(wave, own).put(position, self.take_flat(own))
        else:
            super().finish(lane, unit)
            for tree in (self.tree(wave, weight) for weight in own.trained):
                if not tree.has(position):
                    tree.put(position, None)
        if len(self.finished[unit]) == len(self.places):
            sums = [self.total(wave, own, is_flat) for wave in range(len(self.waves))]
            self.passes.collectives.finish(unit, sums)

    def take_flat(self, unit: Unit) -> Tensor | None:
        """Moves a micro-batch's gradients of a unit into one buffer."""
        taken = take_gradients(unit.weights)
        found = {w: gradient.to_dense() for w, gradient in taken.items() if w.is_trained}
        if not found:
            return None
        self.used |= sum(1 << weight.index for weight in found)
        # Of a single tensor, this would be no copy.
        if unit.is_dense and 1 < len(found) == len(unit.trained):
            return torch._C._nn.flatten_dense_tensors(list(found.values()))
        return self.pack(unit, found, unit.trained[0].dtype)

    def total(self, wave: int, unit: Unit, is_flat: bool) -> Memory | None:
        """Takes a wave's sum of a unit."""
        dtype = self.waves[wave].dtype
        empty = Tree(dtype)
        if is_flat:
            flat = self.trees.pop((wave, unit), empty).total()
            return None if flat is None else memory_of(flat.to(dtype))
        totals = {w: self.trees.pop((wave, w), empty).total() for w in unit.trained}
        sums = {weight: total for weight, total in totals.items() if total is not None}
        return memory_of(self.pack(unit, sums, dtype)) if sums else None

    def pack(self, unit: Unit, values: dict[Weight, Tensor], dtype: torch.dtype) -> Tensor:
        """Copies `values` into a buffer with the unit's layout. Other weights get zeros."""
        itemsize = unit.trained[0].dtype.itemsize
        flat = uninitialized(unit.sizes[0] // itemsize * dtype.itemsize, self.passes.device)
        if len(values) < len(unit.trained):
            flat.zero_()
        elements = flat.view(dtype)
        places = [elements.as_strided(w.shape, w.strides, w.offset // itemsize) for w in values]
        torch._foreach_copy_(places, list(values.values()))
        return elements
