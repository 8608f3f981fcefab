"""Once the file `take` exists, keeps taking the GPU's memory until only `free` bytes are left."""

import json
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch

BLOCK = 32 << 20

wanted = json.loads(Path(sys.argv[1]).read_text())["free"]
blocks = [torch.empty(1, device="cuda")]
print("ready")
while not Path("take").exists():
    time.sleep(0.01)
for attempt in range(1 if wanted else 3_000):
    # Without `free`, it also takes what a worker returns from its cache.
    with suppress(torch.OutOfMemoryError):
        while (excess := torch.cuda.mem_get_info()[0] - wanted) > BLOCK:
            size = max(excess // 2 // BLOCK, 1) * BLOCK
            blocks.append(torch.empty(size, dtype=torch.uint8, device="cuda"))
    if attempt == 0:
        print("taken")
    time.sleep(0.01)
# Without a limit, a check that was killed would leave the GPU full.
time.sleep(120)
