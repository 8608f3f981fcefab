"""Fault-tolerant, elastic training of any PyTorch module.

See `steps`, `fit`, `hf` and `Accelerator`.

Import it before building the model: the import seeds torch, random and numpy, and selects this
worker's GPU, also for the models that transformers and PEFT load.
"""

from typing import Any

from ._callbacks import StepInfo, ValidationInfo, stop
from ._chats import read_chats
from ._examples import read_examples
from ._fit import fit
from ._gpus import confine_libraries
from ._hf import hf
from ._hf.arguments import intercept_arguments
from ._kernels.autotuner import pin_autotuner
from ._kernels.choices import choose_cublas_workspace
from ._pretrained import Pretrained
from ._process import device, prepare_process
from ._state.restored import per_process
from ._steps import Step, steps

__all__ = [
    "Pretrained",
    "Step",
    "StepInfo",
    "ValidationInfo",
    "device",
    "fit",
    "hf",
    "per_process",
    "read_chats",
    "read_examples",
    "steps",
    "stop",
]


def __getattr__(name: str) -> Any:
    """`Accelerator` needs Accelerate, which other scripts need not have."""
    if name == "Accelerator":
        from ._accelerate.accelerator import Accelerator

        return Accelerator
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


prepare_process()
choose_cublas_workspace()
pin_autotuner()
confine_libraries()
intercept_arguments()
