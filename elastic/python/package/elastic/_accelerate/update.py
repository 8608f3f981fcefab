"""The gradient that the script sees after `backward`, and the update that the script makes.

Each `grad` starts as a `Placeholder`, and `Update.clip` usually only records the limit. The first
use of a gradient, or `Update.step`, computes the true values. A sharded model never has them.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from _elastic import native

from .._data.batches import Generators
from .._model.absent import METADATA, VALUE_ATTRIBUTES, unguarded
from .._process import device, reseed
from .._sharding.sharded import Sharded
from .._sharding.updates import is_muon
from .._training.replica import Replica
from .._training.script import Committed, Script
from .parts import parameters_of, settings_of

# What `zero_grad(set_to_none=False)` does to a gradient.
CLEARING = ("detach_", "requires_grad_", "zero_")
SHARDED = (
    "the script uses a gradient, but with shard=True no rank has a whole one. It can set one to "
    "None, and before that call accelerator.clip_grad_norm_ with all parameters and the 2-norm, "
    "which also returns the norm. For any other use, pass shard=False"
)

# Takes a parameter and the name of an operation, and gives the gradient for that operation.
Resolve = Callable[[Tensor, str], Tensor]


class Placeholder(Tensor):
    """A parameter's `grad`, whose values are computed when the script uses them."""

    parameter: Tensor
    resolve: Resolve

    @classmethod
    def __torch_function__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        is_attribute = name == "__get__"
        if is_attribute:
            name = getattr(func.__self__, "__name__", "")
        if name in METADATA or (is_attribute and name not in VALUE_ATTRIBUTES):
            with unguarded():  # This bypasses `__torch_function__`.
                return func(*args, **(kwargs or {}))
        args, kwargs = tree_map_only(
            Placeholder, lambda one: one.resolve(one.parameter, name), (args, kwargs or {})
        )
        return func(*args, **kwargs)


def attach(parameters: Iterable[Tensor], resolve: Resolve) -> dict[Tensor, Tensor]:
    """Sets each `grad` to a placeholder. `None` would make the script's own clipping do nothing."""
    placeholders = {}
    with unguarded():
        for parameter in parameters:
            placeholder = parameter.new_empty(()).expand(parameter.shape).as_subclass(Placeholder)
            placeholder.parameter = parameter
            placeholder.resolve = resolve
            parameter.grad = placeholders[parameter] = placeholder
    return placeholders  # type: ignore[return-value]


def zeros(parameter: Tensor, operation: str = "") -> Tensor:
    return torch.zeros(parameter.shape, dtype=parameter.dtype, device=parameter.device)


def refusing(why: str) -> Resolve:
    def resolve(parameter: Tensor, operation: str) -> Tensor:
        if operation not in CLEARING:
            raise RuntimeError(why)
        return parameter.new_empty(0)

    return resolve


class Update:
    """A committed step. As long as the script uses no gradient, scaling and clipping are fused."""

    def __init__(self, script: Script, committed: Committed, max_norm: float) -> None:
        """`max_norm` is the accelerator's argument."""
        self.script = script
        self.committed = committed
        self.declared_max_norm = max_norm
        self.max_norm = committed.max_norm
        self.is_clipped = False
        self.placeholders: dict[Tensor, Tensor] = {}
        self.gradients: dict[Tensor, Tensor] | None = None
        self.generators: Generators | None = None

    def attach_placeholders(self) -> None:
        self.placeholders = attach(self.script.used_parameters(), self.resolve)

    def coefficient(self) -> float:
        return native.clip_coefficient(self.committed.grad_norm, self.max_norm)

    def resolve(self, parameter: Tensor, operation: str) -> Tensor:
        if not isinstance(self.script, Replica):
            raise RuntimeError(SHARDED)
        return self.compute_gradients(self.script)[parameter]

    def compute_gradients(self, replica: Replica) -> dict[Tensor, Tensor]:
        if self.gradients is None:
            clip = self.coefficient() if self.is_clipped else 1.0
            scale = np.float32(self.committed.scale or 0.0) * np.float32(clip)
            self.gradients = replica.take_gradients(float(scale))
            for parameter, gradient in self.gradients.items():
                if parameter.grad is self.placeholders[parameter]:
                    parameter.grad = gradient
        return self.gradients

    def clip(self, parameters: list[Tensor], max_norm: float, norm_type: float) -> Tensor:
        """Returns the norm. If the known norm of the whole gradient applies, it clips later."""
        if self.committed.max_norm != self.declared_max_norm:
            # The command line has set training.max_norm.
            max_norm = self.committed.max_norm
        is_whole = norm_type == 2 and self.placeholders.keys() <= set(parameters)
        is_untouched = all(p.grad is placeholder for p, placeholder in self.placeholders.items())
        is_only_limit = not self.is_clipped or max_norm == self.max_norm
        if is_whole and is_untouched and is_only_limit:
            self.max_norm = max_norm
            self.is_clipped = True
            return torch.tensor(self.committed.grad_norm, device=device())
        if isinstance(self.script, Replica):
            self.compute_gradients(self.script)
        self.is_clipped = True
        return torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)

    def step(self, optimizer: Optimizer) -> None:
        if isinstance(self.script, Sharded):
            return self.plan_step(self.script, optimizer)
        assert isinstance(self.script, Replica)
        if not self.is_clipped and self.max_norm < math.inf:
            self.clip(self.script.parameters, self.max_norm, 2)
        self.compute_gradients(self.script)
        if not self.committed.applies:
            return
        # An optimizer that draws random numbers must not use up the script's.
        script_generators = Generators.save()
        if self.generators:
            self.generators.restore()
        else:
            reseed(self.committed.step, "update")
        with torch.autocast(device().type, enabled=False):
            optimizer.step()
        self.generators = Generators.save()
        script_generators.restore()

    def plan_step(self, sharded: Sharded, optimizer: Optimizer) -> None:
        """Records the settings. Rust updates all shards after the last optimizer has stepped."""
        own = parameters_of([optimizer])
        if any(p.grad is not None and p.grad is not self.placeholders.get(p) for p in own):
            raise RuntimeError(SHARDED)
        sharded.skip(p for p in own if p in self.placeholders and p.grad is None)
        groups = zip(settings_of(optimizer), optimizer.param_groups, strict=True)
        sharded.updates.stepped[optimizer] = [
            settings | {"params": group["params"]} for settings, group in groups
        ]
        if is_muon(optimizer) and self.max_norm != self.committed.max_norm:
            raise ValueError(
                "with shard=True, Muon orthogonalizes before clip_grad_norm_ is called: also pass "
                f"max_norm={self.max_norm} to elastic.Accelerator"
            )

    def leave_out(self, optimizers: list[Optimizer]) -> None:
        """Keeps Rust from updating the shards of optimizers that the script has not stepped."""
        if isinstance(self.script, Sharded):
            self.script.skip(self.placeholders.keys() & parameters_of(optimizers))
