"""kills_gpu_0.py SCRIPT ARGUMENT…: runs a script, whose worker on GPU 0 dies once while it trains.

The worker on GPU 1 then becomes the main one, if it can keep its state.
"""

import os
import runpy
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from _elastic import launch

# Up to two backward passes are trials, before the first step.
FATAL_PASS = 5
stock = torch.autograd.backward
passes = 0


def backward(*arguments: Any, **options: Any) -> Any:
    global passes
    passes += 1
    worker = launch.current and launch.current.worker
    if worker and worker.slot == 0 and passes == FATAL_PASS:
        with suppress(FileExistsError):
            Path("killed").mkdir()
            os.kill(os.getpid(), signal.SIGKILL)
    return stock(*arguments, **options)


torch.autograd.backward = backward
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
