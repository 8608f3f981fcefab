"""Process-wide settings on which equal results depend."""

import hashlib
import os
import random
import sys
from typing import Any

import numpy as np
import torch

from _elastic import launch, native


def setting(key: str, default: Any) -> Any:
    return launch.current[key] if launch.current else default


def device() -> torch.device:
    """This worker's GPU, or the CPU if there is none or `--elastic.device=cpu` is set."""
    wanted = setting("elastic.device", "auto")
    if wanted == "cpu" or (wanted == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    worker = launch.current.worker if launch.current else None
    return torch.device("cuda", worker.slot if worker else 0)


def reseed(*purpose: object) -> None:
    key = repr((setting("training.seed", native.DEFAULT_SEED), *purpose))
    seed = int.from_bytes(hashlib.sha256(key.encode()).digest()[:8], "little")
    # torch.manual_seed records a stack trace for each backend that is not initialized.
    torch.default_generator.manual_seed(seed)
    for generator in torch.cuda.default_generators:
        generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)


def prepare_process() -> None:
    os.environ.setdefault("MKL_CBWR", "AUTO")
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    if "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(1)
    if device().type == "cuda":
        torch.cuda.set_device(device())
    reseed("initialization")


def require_determinism(model_device: torch.device) -> None:
    if setting("elastic.reduction", "ordered") == "fast":
        return
    if model_device.type == "cuda":
        torch.use_deterministic_algorithms(True)
        torch.backends.cudnn.benchmark = False
    if dynamo := sys.modules.get("torch._dynamo"):
        # Otherwise a rank's kernels depend on the shapes that it happened to see before.
        dynamo.config.automatic_dynamic_shapes = False
        dynamo.config.fail_on_recompile_limit_hit = not dynamo.config.suppress_errors
