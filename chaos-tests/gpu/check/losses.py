"""The engine's losses against those of transformers, from the same weights and chats."""

import json
from functools import partial

from . import inputs
from .bench import Bench, Failure, Group, Json, Row, free_address, read_steps

STEPS = 12
RATE = 1e-3
# Every step has all chats, so their order does not matter.
CHATS = 16
KEYS = f"""--training.steps={STEPS} --optimizer.lr={RATE} --optimizer.weight_decay=0
    --optimizer.beta1=0.9 --optimizer.beta2=0.95 --optimizer.eps=1e-8 --training.max_norm=1
    --lr_scheduler.warmup_steps=0 --lr_scheduler.min_lr_factor=1 --training.local_batch_size=4"""
# The largest difference from transformers' loss in float32.
TOLERANCES = {"float32": 1e-3, "bfloat16": 2e-2}


def compare(family: str, bench: Bench) -> Json:
    base = inputs.model(bench, family)
    chats = inputs.write_chats(bench.folder, inputs.chat_lengths(CHATS, 100, 512))
    job = {"model": str(base), "data": str(chats), "steps": STEPS, "rate": RATE}
    runs = [bench.start("transformers", bench.python("reference_losses", job))]
    file = inputs.starter(bench, base, chats, has_lora=False)
    for dtype in TOLERANCES:
        keys = *KEYS.split(), f"--training.mixed_precision_param={dtype}"
        runs.append(bench.start(dtype, bench.node(free_address(), dtype, file, *keys)))
    for process in runs:
        bench.finish(process)

    expected = json.loads((bench.folder / "losses.json").read_text())
    errors = {}
    for dtype, tolerance in TOLERANCES.items():
        found = [line["loss"] for line in read_steps(bench.folder / dtype)]
        errors[dtype] = max(abs(a - b) for a, b in zip(found, expected, strict=True))
        if not errors[dtype] <= tolerance:
            raise Failure(f"in {dtype}, the losses are {found}, but transformers has {expected}")
    within = ", ".join(f"{error:.1e} in {dtype}" for dtype, error in errors.items())
    return {"detail": f"loss {expected[0]:.3f} to {expected[-1]:.3f}, within {within}"}


ROWS = [Row(family, partial(compare, family)) for family in ("llama", "gemma3", "qwen3_moe")]
GROUPS = [Group("losses", "The engine's losses against transformers'", ROWS, 3, 120)]
