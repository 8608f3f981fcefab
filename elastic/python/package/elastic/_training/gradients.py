"""Accumulates an unsharded model's gradients in flat buffers, in the reduction tree's order."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

# In elements. Kernels may round differently at another alignment.
ALIGNMENT = 16


class Sum:
    """One slot for each parameter's gradient and each buffer's change, then usage counts.

    The first `num_bf16` slots are in bfloat16, and the rest in float32.
    """

    def __init__(self, tensors: list[Tensor], sizes: list[int], num_bf16: int) -> None:
        groups = [(sizes[:num_bf16], torch.bfloat16), (sizes[num_bf16:], torch.float32)]
        self.flats: list[Tensor] = []
        parts: list[Tensor] = []
        for lengths, dtype in groups:
            if lengths:
                self.flats.append(tensors[0].new_zeros(sum(lengths), dtype=dtype))
                parts += torch.split(self.flats[-1], lengths)
        self.counts = parts.pop()
        # Fused optimizers need gradients with the strides of their parameters.
        self.slots = [
            part.as_strided(tensor.shape, torch.empty_like(tensor, device="meta").stride())
            for part, tensor in zip(parts, tensors, strict=True)
        ]


def move_gradient(slot: Tensor, parameter: Tensor) -> None:
    gradient = parameter.grad
    if gradient is not None and gradient is not slot and gradient.layout == torch.strided:
        parameter.grad = slot.copy_(gradient)


class Sums:
    """A stack of partial sums. Rust's tree decides when the top two are merged."""

    def __init__(self, tensors: list[Tensor], num_bf16: int = 0) -> None:
        self.tensors, self.num_bf16 = tensors, num_bf16
        self.sizes = [-(-t.numel() // ALIGNMENT) * ALIGNMENT for t in tensors] + [len(tensors)]
        self.stack: list[Sum] = []
        self.free: list[Sum] = []

    def spare(self) -> Sum:
        return self.free.pop() if self.free else Sum(self.tensors, self.sizes, self.num_bf16)

    @contextmanager
    def moving_gradients(self, parameters: list[Tensor]) -> Iterator[None]:
        """Moves gradients into the sum that the next `push` begins, while they are in the cache."""
        with ExitStack() as hooks:
            if parameters:
                self.free.append(self.spare())
                for parameter, slot in zip(parameters, self.free[-1].slots, strict=False):
                    if parameter.dtype == slot.dtype and parameter.requires_grad:
                        register: Any = parameter.register_post_accumulate_grad_hook
                        hooks.enter_context(register(partial(move_gradient, slot)))
            yield

    def push(self, leaf: list[Tensor | None], merges: int) -> None:
        """Pushes a micro-batch's values, and merges the top two sums `merges` times."""
        if merges == 0:
            self.stack.append(self.spare())
        top = self.stack[-1]
        combine = Tensor.add_ if merges else Tensor.copy_
        # Adding zero matters: it turns -0.0 into 0.0, as another rank's leaf would.
        zero = top.counts.new_zeros(())
        for slot, value in zip(top.slots, leaf, strict=True):
            if value is not slot:
                combine(slot, zero if value is None else value.to_dense().to(slot.dtype))
        combine(top.counts, top.counts.new_tensor([value is not None for value in leaf]))
        for _ in range(merges - 1):
            self.free.append(self.stack.pop())
            for left, right in zip(self.stack[-1].flats, self.free[-1].flats, strict=True):
                left.add_(right)

    def clear(self) -> None:
        self.free += self.stack
        self.stack = []
