"""Fault-tolerant, elastic training of any PyTorch module. See `steps`, `fit` and `hf`.

Import it before building the model: the import seeds torch, random and numpy, and selects this
worker's GPU.
"""

from ._callbacks import StepInfo, ValidationInfo, stop
from ._fit import fit
from ._hf import hf
from ._process import device, prepare_process
from ._steps import Step, steps

__all__ = ["Step", "StepInfo", "ValidationInfo", "device", "fit", "hf", "steps", "stop"]

prepare_process()
