"""Times a fine-tune of SmolLM2-135M on one CPU: with stock TRL, `elastic.hf` and the engine.

Start it with `make bench-finetune-cpu`.
"""

import argparse
import json
import os
import signal
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from roofline import Json
from rows import Failure, read_lines, run_until
from ways import SETTINGS, WAYS, Finetune, chat_lengths

SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
DEVICES = 8


def variants(options: argparse.Namespace) -> Iterator[tuple[str, str]]:
    """Each way with each of TRL's settings, which the engine lacks."""
    for way in options.ways:
        for setting in [""] if way == "engine" else options.settings:
            yield way, setting


def time_epoch(job: Finetune, way: str, setting: str, options: argparse.Namespace) -> float:
    """The seconds from the start of the first step to the end of the last."""

    def finished(folder: Path) -> list[Json] | None:
        if way != "engine":
            # Each step has a line for its start, and one for its end.
            lines = read_lines(folder / "clock.jsonl")[: 2 * job.steps]
            return lines if len(lines) == 2 * job.steps else None
        lines = [line for path in folder.rglob("metrics.jsonl") for line in read_lines(path)]
        return lines if len(lines) == job.steps else None

    # The callbacks of a script's last step wait for the final checkpoint, which TRL does not write.
    longer = job if way == "engine" else replace(job, steps=job.steps + 1)
    with TemporaryDirectory(ignore_cleanup_errors=True) as name:
        command = longer.command(way, setting, options.elastic, options.port, Path(name))
        environment = dict(os.environ, OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
        first, *_, last = run_until(command, environment, Path(name), finished)
    if way == "engine":
        return float(first["micros"] + last["seen"] - first["seen"]) / 1e6
    return float(last["seconds"] - first["seconds"])


def measure(options: argparse.Namespace) -> list[Json]:
    """The ways take turns, so that a change of the machine's speed affects all."""
    from huggingface_hub import snapshot_download

    job = Finetune(
        model=snapshot_download(SMOLLM, allow_patterns=["*.json", "model.safetensors"]),
        lora={"r": 8, "target_modules": ["q_proj", "v_proj"]},
        lengths=chat_lengths(options.steps * options.examples_per_step, options.median),
        examples_per_step=options.examples_per_step,
        steps=options.steps,
        devices=1,
    )
    times: dict[tuple[int, str, str], list[float]] = {}
    for _ in range(options.rounds):
        for devices in (1, DEVICES):
            for way, setting in variants(options):
                print("timing", way, setting, f"sized for {devices}", file=sys.stderr)
                seconds = time_epoch(replace(job, devices=devices), way, setting, options)
                times.setdefault((devices, way, setting), []).append(seconds)
    return [
        {"row": f"sized for {devices}", "way": way, "setting": setting}
        | {"useful_tokens": sum(job.lengths), "tokens_per_s": sum(job.lengths) / median(seconds)}
        | {"seconds": median(seconds), "least": min(seconds), "most": max(seconds)}
        for (devices, way, setting), seconds in times.items()
    ]


# The title, key and decimals of each column.
COLUMNS = [
    ("useful", "useful_tokens", 0),
    ("seconds", "seconds", 1),
    ("least", "least", 1),
    ("most", "most", 1),
    ("tokens/s", "tokens_per_s", 0),
    ("of stock", "of_stock", 2),
]


def compare(results: list[Json]) -> None:
    """Adds each speed relative to the fastest stock run of its row."""
    for result in results:
        stock = [one for one in results if (one["row"], one["way"]) == (result["row"], "stock")]
        if stock:
            result["of_stock"] = result["tokens_per_s"] / max(one["tokens_per_s"] for one in stock)


def report(results: list[Json]) -> None:
    columns = [column for column in COLUMNS if column[1] in results[0]]
    print("Measured: the steps of one epoch, on one thread.\n")
    print(" " * 36, *(f"{title:>8}" for title, _, _ in columns), sep="  ")
    for result in results:
        name = f"{result['row']:12} {result['way']} {result['setting']}"
        cells = (f"{result[key]:8,.{decimals}f}" for _, key, decimals in columns)
        print(f"{name:36}", *cells, sep="  ")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    add = parser.add_argument
    add("--elastic", type=Path, required=True, help="the Python package's command")
    add("--ways", nargs="+", choices=WAYS, default=WAYS)
    add("--settings", nargs="+", choices=SETTINGS, default=["single"], help="of TRL")
    add("--examples-per-step", type=int, default=8, help=f"a multiple of {DEVICES}")
    add("--median", type=int, default=60, help="of the chats' lengths")
    add("--steps", type=int, default=2, help="of the one epoch, at least 2")
    add("--rounds", type=int, default=2, help="runs of each way")
    add("--port", type=int, default=29600, help="on which the jobs listen")
    add("--json", action="store_true", help="print the figures as JSON")
    options = parser.parse_args()
    if options.examples_per_step < 1 or options.examples_per_step % DEVICES:
        parser.error(f"--examples-per-step must be a positive multiple of {DEVICES}")
    for name, least in {"steps": 2, "rounds": 1, "median": 1}.items():
        if getattr(options, name) < least:
            parser.error(f"--{name} must be at least {least}")
    return options


def main() -> int:
    options = parse_options()
    # The running job is then killed too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        results = measure(options)
    except Failure as failure:
        print(f"finetune: {failure}", file=sys.stderr)
        return 1
    compare(results)
    if options.json:
        print(json.dumps(results, indent=2))
    else:
        report(results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
