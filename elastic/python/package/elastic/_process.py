"""This process's device, seeds and other global settings on which reproducibility depends."""

import ctypes
import hashlib
import os
import random
import re
import sys
from typing import Any

import numpy as np
import torch

from _elastic import launch, native

from ._base import flash_attention

# The `seed` argument of `fit`. `derive_seed` combines it with `training.seed`.
script_seed: int | None = None
# The job's `torch.manual_seed`, which stands in for that argument. Only the founder's counts, so it
# is a fact, and must not change the fingerprint: a script may seed with the time.
adopted_seed: int | None = None
# The purposes of the random numbers in the data's fingerprint.
FINGERPRINT = [("fingerprint",), ("head",)]
# From glibc's malloc.h.
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3


def warn(text: str) -> None:
    stream = launch.current.stderr if launch.current else sys.stderr
    print(f"elastic: warning: {text}", file=stream, flush=True)


def note(text: str) -> None:
    """Prints a line under `elastic run`, from the first worker of each node."""
    run = launch.current
    if run and run.worker and not run.worker.slot:
        print(f"elastic: note: {text}", file=run.stderr, flush=True)


def setting(key: str, default: Any) -> Any:
    return launch.current[key] if launch.current else default


def device() -> torch.device:
    """The device that this worker trains on.

    Returns:
        This worker's GPU, or the CPU if there is none or `--elastic.device cpu` is set.

    Example:
        ```python
        model.to(elastic.device())
        ```
    """
    wanted = setting("elastic.device", "auto")
    if wanted == "cpu" or (wanted == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    worker = launch.current.worker if launch.current else None
    return torch.device("cuda", worker.slot if worker else 0)


def check_stream(where: torch.device, action: str) -> None:
    """Collectives are ordered only with the default stream."""
    if where.type == "cuda" and torch.cuda.current_stream(where).cuda_stream != 0:
        raise RuntimeError(f"{action} on the default CUDA stream, outside torch.cuda.stream(...)")


def set_script_seed(seed: int | None) -> None:
    global script_seed, adopted_seed
    run, stored, manual = launch.current, continued_job(), manual_seed()
    # A worker counts every setting of `training` as an override.
    is_chosen = seed is not None or not run or "training.seed" in run.overrides
    # `elastic.Accelerator` of 0.6.0 passed the manual seed as the argument.
    if seed is None and stored and (label := re.search(r", seed (\d+)(;|$)", stored.fingerprint)):
        seed = int(label[1])
    script_seed, adopted_seed = seed, job_seed()
    if not is_chosen and manual not in (None, seed, adopted_seed):
        warn(
            f"torch.manual_seed({manual}) does not change the order of samples or dropout in a "
            "job that has begun: to start another, add --fresh without checkpoint.load_step"
        )


def continued_job() -> launch.Stored | None:
    run = launch.current
    return run.stored if run and run.stored and (run.worker or run.stored.has_trained) else None


def job_seed() -> int | None:
    """The manual seed of the job's founder, unless `training.seed` is set. 0.6.0 stored none."""
    if stored := continued_job():
        return int(stored.facts["seed"]) if "seed" in stored.facts else None
    return None if launch.current and "training.seed" in launch.current.overrides else manual_seed()


def seed_label() -> str:
    return "" if script_seed is None else f", seed {script_seed}"


def derive_seed(*purpose: object) -> int:
    seed = adopted_seed if script_seed is None and purpose not in FINGERPRINT else script_seed
    purpose = purpose if seed is None else (*purpose, "seed", seed)
    key = repr((setting("training.seed", native.DEFAULT_SEED), *purpose))
    return int.from_bytes(hashlib.sha256(key.encode()).digest()[:8], "little")


def order_seed() -> int | None:
    return None if script_seed is None and adopted_seed is None else derive_seed("order")


def manual_seed() -> int | None:
    """What the script gave to `torch.manual_seed`. PyTorch's own seeds and ours are larger."""
    return seed if (seed := torch.initial_seed()) < 2**32 else None


def reseed(*purpose: object) -> None:
    seed = derive_seed(*purpose)
    # torch.manual_seed records a stack trace for each backend that is not initialized.
    torch.default_generator.manual_seed(seed)
    # Seeding calls the CUDA runtime, which fails in a forked process such as a loader worker.
    if not torch.cuda._is_in_bad_fork():
        for generator in torch.cuda.default_generators:
            generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)


def keep_freed_memory() -> None:
    """Otherwise glibc may return each micro-batch's activations, and the next faults them in."""
    is_chosen = any(name.startswith(("MALLOC_", "GLIBC_TUNABLES")) for name in os.environ)
    if not is_chosen and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)):
        mallopt(M_TRIM_THRESHOLD, -1)
        # That stops glibc from raising this threshold, which it would do up to this size.
        mallopt(M_MMAP_THRESHOLD, 32 << 20)


def prepare_process() -> None:
    os.environ.setdefault("MKL_CBWR", "AUTO")
    if setting("elastic.reduction", "ordered") != "fast":
        flash_attention.set_default()
    if "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(1)
    if device().type == "cuda":
        torch.cuda.set_device(device())
    if (seed := manual_seed()) is not None and (agreed := job_seed()) is not None:
        if seed != agreed:  # It may come from the clock.
            torch.manual_seed(agreed)
        # The script may not have seeded these, and all workers must agree.
        random.seed(agreed)
        np.random.seed(agreed)
        return
    if seed is not None and not (launch.current and launch.current.worker):
        warn(f"`import elastic` replaces torch.manual_seed({seed}): import it before seeding")
    reseed("initialization")
