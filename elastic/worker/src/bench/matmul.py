"""The three float32 matmuls of a 1024 x 1024 x 2816 linear layer, in GFLOP/s on one thread."""

import os
import statistics
import time
from collections.abc import Callable

os.environ.update(MKL_CBWR="AUTO", OMP_NUM_THREADS="1")

import torch

LIBRARIES: dict[str, Callable[[torch.Tensor, torch.Tensor], object]] = {
    "libtorch": torch.mm,
    "oneDNN": lambda a, b: torch.ops.mkldnn._linear_pointwise(a, b.T, None, "none", [], ""),
    "NumPy": lambda a, b: a.numpy() @ b.numpy(),
}

x, weight, gradient = torch.randn(1024, 1024), torch.randn(2816, 1024), torch.randn(1024, 2816)
cases = {"forward": (x, weight.T), "dgrad": (gradient, weight), "wgrad": (gradient.T, x)}
for case, operands in cases.items():
    rates: dict[str, list[float]] = {name: [] for name in LIBRARIES}
    for name, multiply in list(LIBRARIES.items()) * 11:
        start = time.thread_time_ns()
        multiply(*operands)
        rates[name].append(2 * len(x) * weight.numel() / (time.thread_time_ns() - start))
    print(case, {name: round(statistics.median(values)) for name, values in rates.items()})
