"""Decides which kernel choices apply: a new job takes all, and keeps those that it began with."""

import importlib.util
import os

import torch

from _elastic import launch

from .._process import device, setting

# The entry of `job.script_facts` that lists the job's choices.
FACT = "kernels"
DEFAULT_WORKSPACE = "default_cublas_workspace"
PINNED_AUTOTUNER = "pinned_autotuner"
VARLEN_ATTENTION = "varlen_attention"
# transformers uses this package whenever it is installed. The job records that for its fleets.
LINEAR_ATTENTION = "flash_linear_attention"
CHOICES = (DEFAULT_WORKSPACE, PINNED_AUTOTUNER, VARLEN_ATTENTION, LINEAR_ATTENTION)
# Any value of this variable disables `DEFAULT_WORKSPACE`. 0 in one of `VARIABLES` disables its key.
WORKSPACE = "CUBLAS_WORKSPACE_CONFIG"
VARIABLES = {
    PINNED_AUTOTUNER: "ELASTIC_PIN_AUTOTUNER",
    VARLEN_ATTENTION: "ELASTIC_VARLEN_ATTENTION",
}

# The choices that this process uses. `Script.canary` covers them, so a node that has fallen back or
# has another environment is refused instead of changing the job's bits.
in_effect: set[str] = set()


def of_job(is_on_gpu: bool) -> list[str]:
    """The choices that the job has recorded, or will record if it has not trained yet."""
    stored = launch.current.stored if launch.current else None
    if stored and stored.has_trained:
        return stored.facts.get(FACT, "").split()
    return [choice for choice in CHOICES if is_on_gpu and is_allowed(choice)]


def applies(choice: str, is_on_gpu: bool) -> bool:
    if not is_on_gpu or setting("elastic.reduction", "ordered") == "fast":
        return False
    return choice in of_job(is_on_gpu) and is_allowed(choice)


def is_allowed(choice: str) -> bool:
    if choice == DEFAULT_WORKSPACE:
        # Earlier versions refuse deterministic matrix multiplications without the variable.
        return WORKSPACE not in os.environ and torch.__version__ >= "2.10"
    if choice == LINEAR_ATTENTION:
        return importlib.util.find_spec("fla") is not None
    variable = VARIABLES[choice]
    value = os.environ.get(variable) or "1"
    if value not in ("0", "1"):
        raise ValueError(f"{variable} must be 0 or 1, not {value!r}")
    return value == "1"


def choose_cublas_workspace() -> None:
    """Runs at `import elastic`. If the variable is set, libtorch parses it anew for each matmul."""
    if device().type != "cuda":
        return
    if DEFAULT_WORKSPACE in of_job(True) and is_allowed(DEFAULT_WORKSPACE):
        in_effect.add(DEFAULT_WORKSPACE)
    else:
        os.environ.setdefault(WORKSPACE, ":4096:8")
