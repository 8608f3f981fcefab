"""float16 loss scaling, for a gradient that the optimizer gets unscaled."""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from .._process import device
from .script import Scaling


@dataclass
class Scaler:
    # A `GradScaler`, or `None`. It belongs to the training state.
    inner: Any

    def state(self) -> dict[str, Any]:
        return {"scaler": self.inner} if self.inner else {}

    def scale(self, loss: Tensor) -> Any:
        return self.inner.scale(loss) if self.inner else loss

    def scaling(self, divisor: float) -> Scaling:
        """As in the built-in engine, an overflow counts as divergence once the scale is 1."""
        factor = self.inner.get_scale() if self.inner else 1.0
        return Scaling(divisor / factor, factor > 1)

    def update(self, applied: bool) -> bool:
        """Updates the scale after a step. Returns whether an overflow has skipped the step."""
        if not self.inner:
            return False
        # `GradScaler` learns of an overflow only from an optimizer's gradients.
        weight = nn.Parameter(self.inner.scale(torch.zeros((), device=device())))
        weight.grad = torch.full_like(weight, 0.0 if applied else torch.inf)
        type(self.inner).unscale_(self.inner, torch.optim.SGD([weight]))
        self.inner.update()
        return not applied
