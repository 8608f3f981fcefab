"""observed.py -u -m MODULE ARGUMENT…: runs a module of the package, as ELASTIC_PYTHON would.

With KILL_AT, the first worker that begins that step dies. With MEASURE_AT, each worker then writes
its peak GPU memory and its peak private host memory to `peak-PID`, and waits. With KILL_UPLOAD, the
first worker that is to upload the result dies.
"""

import os
import re
import runpy
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import torch
import transformers

from _elastic import native

stock = transformers.DefaultFlowCallback.on_step_begin
host_peak = 0


def watch_host_memory():
    global host_peak
    while True:
        sizes = re.findall(r"Rss(?:Anon|Shmem):\s*(\d+)", Path("/proc/self/status").read_text())
        host_peak = max(host_peak, 1024 * sum(map(int, sizes)))
        time.sleep(0.05)


def die_once():
    with suppress(FileExistsError):
        Path("killed").mkdir()
        os.kill(os.getpid(), signal.SIGKILL)


def on_step_begin(self, args, state, control, **others):
    step = str(state.global_step + 1)
    if step == os.environ.get("KILL_AT"):
        die_once()
    if step == os.environ.get("MEASURE_AT"):
        part = Path(f"part-{os.getpid()}")
        part.write_text(f"{torch.cuda.max_memory_allocated()} {host_peak}")
        part.rename(f"peak-{os.getpid()}")
        time.sleep(600)
    return stock(self, args, state, control, **others)


if "KILL_UPLOAD" in os.environ:
    upload = native.upload
    native.upload = lambda *arguments: die_once() or upload(*arguments)
if "MEASURE_AT" in os.environ:
    threading.Thread(target=watch_host_memory, daemon=True).start()
transformers.DefaultFlowCallback.on_step_begin = on_step_begin
del sys.argv[:3]
runpy.run_module(sys.argv[0], run_name="__main__")
