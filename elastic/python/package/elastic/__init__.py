"""Fault-tolerant, elastic training of any PyTorch module. See `fit`.

Import it before building the model: the import seeds torch, random and numpy, and selects this
worker's GPU.
"""

from ._fit import fit
from ._process import device, prepare_process
from ._replica import StepInfo

__all__ = ["StepInfo", "device", "fit"]

prepare_process()
