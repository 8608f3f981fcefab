"""The Python side of the unsharded trainer: each rank holds the whole model.

In a step, Rust calls `backward` for each micro-batch, all-reduces the buffers of `partial_sums`,
and calls `update`. A pass with `step=0` is a trial, whose gradient is only compared.
"""

import sys
from typing import Any

import torch
from torch import Tensor

from .._base.tensors import Memory, digest, memory_of
from .._base.unwinding import EndingCheckpoints
from .._model import frozen
from .._model.blocks import word_sum
from .._process import reseed
from .gradients import Sums
from .script import Script


class Replica(Script):
    def __post_init__(self) -> None:
        super().__post_init__()
        self.sums = Sums([p.data for p in self.parameters] + self.isolation.buffers())
        for attributes in map(vars, self.model.modules()):
            if "support_avx512bf16_for_cpu" in attributes:
                # bitsandbytes would repack its weights, on those ranks that evaluate.
                attributes["support_avx512bf16_for_cpu"] = False
        self.drop_gradients()

    def config_keys(self) -> dict[str, str]:
        weights = sum(p.nbytes for p in self.model.parameters())
        quantized = (getattr(p, "quant_state", None) for p in self.model.parameters())
        weights += sum(state.absmax.nbytes for state in quantized if state)
        gradients = sum(p.nbytes for p in self.parameters)
        # An optimizer's state appears at its first step. Most have as much as Adam.
        moments = sum(
            p.nbytes * (2 if "betas" in group else 1 if group.get("momentum", True) else 0)
            for group in self.state.optimizer.param_groups
            for p in group["params"]
            if p.requires_grad
        )
        return self.report_sizes(state=weights + moments, whole=[weights, gradients], units=[])

    def omit_frozen(self, kept: set[str]) -> None:
        tensors = frozen.tensors_of(self.model, self.parameters)
        # A tied weight is kept under all of its names.
        addresses = {tensors[name].data_ptr() for name in kept & tensors.keys()}
        self.omissible = {name for name, one in tensors.items() if one.data_ptr() not in addresses}
        self.state.omitted = {
            name: frozen.checksum(tensors[name]) for name in sorted(self.omissible)
        }

    def before_save(self) -> None:
        """A frozen weight that has changed, as an EMA teacher's does, is saved from now on."""
        if omitted := self.state.omitted:
            tensors = frozen.tensors_of(self.model, self.parameters)
            now = {name: frozen.checksum(tensors[name]) for name in omitted if name in tensors}
            self.state.omitted = {name: now[name] for name in now if now[name] == omitted[name]}

    def expect_checksums(self, checksums: dict[str, str]) -> None:
        tensors = frozen.tensors_of(self.model, self.parameters) if checksums else {}
        for name, expected in checksums.items():
            frozen.verify(name, tensors.get(name), expected)

    def probe(self, index: int) -> str:
        if not self.canary_runs_model():
            reseed("probe")
            values = torch.randn(64, 64, device=self.device)
            return digest((values @ values).softmax(1))
        samples = self.data.trial_samples(index)
        try:
            loss = self.backward(step=0, index=index, samples=samples, merges=0)
            return digest((loss, *self.sums.stack[0].flats))
        except Exception:
            print(f"Exception in a trial pass with samples {samples}:", file=sys.stderr)
            raise
        finally:
            self.sums.clear()

    def checksum(self) -> tuple[float, int] | None:
        """A trial's loss and gradient checksum, which an integrity check compares between ranks."""
        if not self.can_run():
            return None
        self.sums.clear()
        mean, _ = self.backward(step=0, index=0, samples=self.data.trial_samples(0), merges=0)
        total = sum(int(word_sum(flat)) for flat in self.sums.stack[0].flats)
        self.sums.clear()
        return mean, total % 2**64

    def backward(self, step: int, index: int, samples: list[int], merges: int) -> tuple[float, int]:
        """Pushes a gradient, merges the top two sums `merges` times, returns loss and weight."""

        def run_autograd(loss: Tensor, /, **options: Any) -> None:
            with self.sums.moving_gradients([] if merges else self.parameters):
                torch.autograd.backward(loss, **options)

        try:
            with self.isolation.restoring() as before, EndingCheckpoints():
                mean, weight = self.forward_backward(step, index, samples, run_autograd)
                gradients = [p.grad for p in self.parameters]
                self.sums.push([*gradients, *self.isolation.changes(before, index)], merges)
        finally:
            self.drop_gradients()
        return float(mean), weight

    def gradient_length(self) -> int:
        return sum(self.sums.sizes)

    def sum_in_bfloat16(self) -> None:
        self.sums = Sums(self.sums.tensors, num_bf16=len(self.parameters))

    def partial_sums(self) -> list[tuple[bool, list[Memory]]]:
        """For each dtype, whether it is bfloat16, and its buffer of each partial sum.

        The first sum receives the result, so a rank without a micro-batch has one too.
        """
        self.sums.stack = self.sums.stack or [self.sums.spare()]
        by_dtype = zip(*(part.flats for part in self.sums.stack), strict=True)
        return [(flats[0].dtype == torch.bfloat16, [*map(memory_of, flats)]) for flats in by_dtype]

    def keep_first_sum(self) -> None:
        self.sums.free += self.sums.stack[1:]
        del self.sums.stack[1:]

    def squared_norms(self, start: int, end: int) -> list[float]:
        slots = [slot.float() for slot in self.sums.stack[0].slots[start:end]]
        return torch.stack(torch._foreach_norm(slots)).double().square().tolist() if slots else []

    def used_parameters(self) -> list[Tensor]:
        counts = self.sums.stack[0].counts.tolist()
        return [parameter for parameter, used in zip(self.parameters, counts, strict=False) if used]

    def take_gradients(self, scale: float) -> dict[Tensor, Tensor]:
        """Scales the sum in place, so a step can call it once."""
        slots = dict(zip(self.parameters, self.sums.stack[0].slots, strict=False))
        return {p: slots[p].float().mul_(scale).to(p.dtype) for p in self.used_parameters()}

    def update(
        self, step: int, scale: float | None, micro_batches: int
    ) -> tuple[float, int, tuple[int, int] | None]:
        """Applies the sum unless `scale` is None. Returns lr, loading time and `gpu_memory()`."""
        self.check_micro_batches()
        reseed(step, "update")
        optimizer = self.state.optimizer
        lr = float(optimizer.param_groups[0].get("lr") or 0.0)
        if scale is not None:
            self.isolation.apply(self.sums.stack[0].slots[len(self.parameters) :], micro_batches)
            # An `Accelerator`'s loop has called `optimizer.step()` itself.
            if not self.steps_optimizer():
                for parameter, gradient in self.take_gradients(scale).items():
                    parameter.grad = gradient
                optimizer.step()
        self.drop_gradients()
        self.sums.clear()
        return lr, self.end_update(step, scale is not None), self.gpu_memory()

    def release(self) -> None:
        """Frees all gradient buffers. NCCL allocates outside of PyTorch's cache."""
        self.sums = Sums(self.sums.tensors, self.sums.num_bf16)
        torch.cuda.empty_cache()
