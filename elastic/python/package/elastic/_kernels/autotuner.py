"""Makes Triton's autotuner choose the first candidate that launches.

It normally times the candidates in each process, so ranks could choose kernels that round
differently.
"""

import math
from collections.abc import Callable
from functools import cache
from types import ModuleType
from typing import Any

from _elastic import launch
from _elastic.imports import when_imported

from .._process import device, warn
from . import choices


def pin_autotuner() -> None:
    """Runs at `import elastic`, because a kernel keeps the choice of its first call."""
    if choices.applies(choices.PINNED_AUTOTUNER, device().type == "cuda"):
        choices.in_effect.add(choices.PINNED_AUTOTUNER)
        when_imported("triton.runtime.autotuner", pin)


def pin(module: ModuleType) -> None:
    autotuner = module.Autotuner
    if not (hasattr(autotuner, "_bench") and hasattr(autotuner, "prune_configs")):
        warn("this version of Triton cannot be pinned, so its autotuned kernels may vary")
        return
    stock_prune = autotuner.prune_configs
    stock_bench = autotuner._bench

    def prune_configs(self: Any, *args: Any, **kwargs: Any) -> Any:
        """Triton calls this at the start of each search."""
        self._elastic_has_chosen = False
        return stock_prune(self, *args, **kwargs)

    def bench(self: Any, *args: Any, **kwargs: Any) -> list[float]:
        """Returns three quantiles of the time. Later candidates are not even compiled."""
        announce()
        if getattr(self, "_elastic_has_chosen", False):
            return [math.inf] * 3
        self.do_bench = launch_once
        times: list[float] = stock_bench(self, *args, **kwargs)
        self._elastic_has_chosen = math.isfinite(times[0])
        return times

    def check_disk_cache(self: Any, key: Any, configs: Any, search: Callable[[], None]) -> bool:
        """Bypasses the disk cache: it has other processes' timings, and must not get fake ones."""
        search()
        return False

    autotuner.prune_configs = prune_configs
    autotuner._bench = bench
    autotuner.check_disk_cache = check_disk_cache


def launch_once(kernel: Callable[[], object], **_: object) -> list[float]:
    """Triton's own benchmark would repeat the kernel for 125 ms, and allocate 256 MB."""
    kernel()
    return [0.0] * 3


@cache
def announce() -> None:
    """Warns in each node's first worker. The process that describes the job may run no model."""
    run = launch.current
    if run is None or (run.worker and run.worker.slot == 0):
        warn(
            "Triton's autotuner takes each kernel's first candidate, so that all ranks round "
            f"alike. It may not be the fastest: {choices.VARIABLES[choices.PINNED_AUTOTUNER]}=0 "
            "times them all, and gives up bit-identical results"
        )
