"""Compares a fine-tune under stock TRL, under `elastic.hf`, in the engine and the generated script.

`estimate` counts what each launches on the null runtime, and prices it on a model of a GPU
(`make bench-finetune`). `time` measures SmolLM2-135M on one CPU (`make bench-finetune-cpu`).
"""

import argparse
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from pricing import Gpu
from roofline import Json
from rows import LLAMA_8B, Failure, Job, read_lines, run_until
from ways import (
    LIKE_SCRIPT,
    MODELS,
    SETTINGS,
    WAYS,
    Finetune,
    chat_lengths,
    write_model,
    write_zero_weights,
)

HERE = Path(__file__).resolve().parent
METHODS = "lora", "qlora", "full"
ROWS = [*(f"{model}-{method}" for model in ("llama", "gemma") for method in METHODS), "qwen-lora"]
# The null runtime's GPUs: what `elastic plan` calls each, and its SMs.
GPUS = {"H100": ("H100", 132), "A100": ("A100-80GB", 108), "B200": ("B200", 148)}
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
DEVICES = 8
LARGEST_COSTS = 6
# How the tracer's line at the end of a step begins.
STEP = '{"name":"step"'
# The share of kernels by which a timed step may differ from the traced one.
STEP_TOLERANCE = 0.02


def output_of(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        raise Failure(f"{command[0]}: {done.stderr.strip()}")
    return done.stdout


def traced_environment(gpu: str) -> dict[str, str]:
    """That of the null runtime with the tracer, both of which are built once."""
    null = HERE.parent / "null"
    variables = output_of(null / "run.sh", "env", "-0").rstrip("\0").split("\0")
    environment = dict(variable.split("=", 1) for variable in variables)
    runtime = Path(environment["LD_PRELOAD"])
    source = HERE / "tracer.cpp"
    tracer = runtime.with_name(f"tracer-{hashlib.sha256(source.read_bytes()).hexdigest()[:12]}.so")
    if not tracer.exists():
        torch = Path(sysconfig.get_path("platlib"), "torch")
        unfinished = tracer.with_suffix(f".{os.getpid()}")
        flags = ["-std=c++20", "-O1", "-DNDEBUG", "-shared", "-fPIC", f"-isystem{torch}/include"]
        flags += [f"-Wl,--version-script={null}/exports.map", f"-L{torch}/lib"]
        output_of("c++", *flags, source, "-ltorch_cpu", "-lc10", "-o", unfinished)
        unfinished.rename(tracer)
    return environment | {
        "LD_PRELOAD": f"{runtime}:{tracer}",
        "CUDA_VISIBLE_DEVICES": "0",
        "NULL_CUDA_GPU": gpu,
        # One GPU holds the state that eight would share.
        "NULL_CUDA_MEMORY": str(1 << 40),
        "TRITON_CACHE_DIR": str(runtime.parents[2] / "triton"),
        "USE_HUB_KERNELS": "0",
        "ELASTIC_FAULT_ZERO_WEIGHTS": "1",
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
    }


def variants(options: argparse.Namespace, setting: str) -> Iterator[tuple[str, str]]:
    """Each way with each of TRL's settings, which the engine and the generated script lack."""
    for way in options.ways:
        settings = options.settings or [setting]
        if way == "stock" and "script" in options.ways:
            settings = dict.fromkeys([*settings, LIKE_SCRIPT])
        for chosen in settings if way in ("stock", "hf") else [""]:
            yield way, chosen


class Estimate:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.environment = traced_environment(options.gpu)
        name, sms = GPUS[options.gpu]
        job = Job(options.elastic, DEVICES, 1, ())
        plan = job.call("plan", "--json", f"--gpu={name}", "--gpus-per-node=8", *LLAMA_8B.split())
        self.gpu = Gpu(sms, json.loads(plan)["estimated_step"]["rates"])

    def trace(self, row: str, way: str, setting: str) -> tuple[list[str], Json]:
        """With the plan for one GPU, if the way is the generated script."""
        options = self.options
        model, method = row.split("-")
        depth = {"num_hidden_layers": options.layers} if options.layers else {}
        print("tracing", row, way, setting, file=sys.stderr)

        def finished(folder: Path) -> list[str] | None:
            for path in folder.glob("*.trace"):
                text = path.read_text()
                if text.count(STEP) >= 2 + options.timed_steps:
                    return text.splitlines()
            return None

        count = options.examples_per_step
        lengths = (
            [options.length] * count if options.length else chat_lengths(count, options.median)
        )
        # On a RAM disk, reading the sparse weights would fill it.
        on_disk = Path(self.environment["TRITON_CACHE_DIR"]).parent
        with TemporaryDirectory(dir=on_disk, ignore_cleanup_errors=True) as name:
            folder = Path(name)
            write_model(folder / "model", MODELS[model] | depth)
            job = Finetune(
                model=f"{folder}/model",
                lora=None if method == "full" else {"r": 16, "target_modules": "all-linear"},
                is_quantized=method == "qlora",
                is_on_gpu=True,
                lengths=lengths,
                examples_per_step=count,
                # One warms up, one is traced, and the job is killed during the last.
                steps=options.timed_steps + 3,
                devices=1 if options.one_micro_batch else DEVICES,
            )
            command = job.command(way, setting, options.elastic, options.port, folder)
            environment = self.environment | {"FINETUNE_TRACE": name, "XDG_CACHE_HOME": name}
            plan = {}
            if way == "script":
                write_zero_weights(folder / "model")
                gpu = f"--gpu={GPUS[options.gpu][0]}", "--nodes=1", "--gpus-per-node=1"
                arguments = "plan", "--json", *gpu, *job.script_arguments(folder)
                plan = json.loads(
                    output_of("env", f"XDG_CACHE_HOME={name}", options.elastic, *arguments)
                )
            try:
                return run_until(command, environment, folder, finished), plan
            finally:
                if options.keep:
                    kept = options.keep / f"{row}-{way}-{setting}".rstrip("-")
                    shutil.rmtree(kept, ignore_errors=True)
                    kept.mkdir(parents=True)
                    for path in [*folder.glob("log"), *folder.glob("*.trace")]:
                        shutil.copy(path, kept)

    def run(self, row: str, way: str, setting: str) -> Json:
        lines, plan = self.trace(row, way, setting)
        _, traced, *timed = (json.loads(line) for line in lines if line.startswith(STEP))
        launches = [step["launches"] for step in timed]
        if any(abs(count / traced["launches"] - 1) > STEP_TOLERANCE for count in launches):
            raise Failure(f"the traced step has {traced['launches']} kernels, the timed {launches}")
        step = self.gpu.price([line for line in lines if not line.startswith(STEP)])
        # Other work on the machine can only add time.
        host = min(step["nanoseconds"] for step in timed) / 1e9
        return {
            "useful_tokens": step["tokens", "useful"],
            "computed_tokens": step["tokens", "computed"],
            "launches": step.sum("launches"),
            "waits": step.sum("waits"),
            "flops": step.sum("flops"),
            "other_bytes": step.sum("bytes"),
            "fewest_blocks": min(step.of("blocks").values(), default=0),
            "peak_bytes": max(step["peak", "bytes"], *(one["peak"] for one in (traced, *timed))),
            "host_seconds": host,
            "gpu_seconds": step.sum("seconds"),
            "planned_seconds": plan["estimated_step"]["seconds"] if plan else None,
            "tokens_per_s": step["tokens", "useful"] / max(host, step.sum("seconds")),
            "tokens_per_gpu_s": step["tokens", "useful"] / step.sum("seconds"),
            "seconds_by_kernel": step.of("seconds"),
            "bytes_by_kernel": step.of("bytes"),
            "launches_by_kernel": step.of("launches"),
            "blocks_by_kernel": step.of("blocks"),
            "waits_by_operator": step.of("waits"),
            "unknown": step.of("unknown"),
        }


def estimate(options: argparse.Namespace, problems: list[str]) -> list[Json]:
    estimator = Estimate(options)
    results = []
    for row in options.rows:
        # The engine lacks Qwen3.5, and its linear attention would mix packed chats.
        is_qwen = row.startswith("qwen")
        for way, setting in variants(options, LIKE_SCRIPT if is_qwen else "packed"):
            if is_qwen and way == "engine":
                continue
            try:
                result = estimator.run(row, way, setting)
            except Failure as failure:
                problems.append(f"{row} {way}: {failure}")
                continue
            results.append({"row": row, "way": way, "setting": setting} | result)
            problems += [
                f"{row} {way}: UNKNOWN: {name}: see pricing.py" for name in result["unknown"]
            ]
    return results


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
        is_quantized=False,
        is_on_gpu=False,
        lengths=chat_lengths(options.steps * options.examples_per_step, options.median),
        examples_per_step=options.examples_per_step,
        steps=options.steps,
        devices=1,
    )
    times: dict[tuple[int, str, str], list[float]] = {}
    for _ in range(options.rounds):
        for devices in (1, DEVICES):
            for way, setting in variants(options, "single"):
                print("timing", way, setting, f"sized for {devices}", file=sys.stderr)
                seconds = time_epoch(replace(job, devices=devices), way, setting, options)
                times.setdefault((devices, way, setting), []).append(seconds)
    return [
        {"row": f"sized for {devices}", "way": way, "setting": setting}
        | {"useful_tokens": sum(job.lengths), "tokens_per_s": sum(job.lengths) / median(seconds)}
        | {"seconds": median(seconds), "least": min(seconds), "most": max(seconds)}
        for (devices, way, setting), seconds in times.items()
    ]


# The title, key, unit and decimals of each column.
COLUMNS = [
    ("useful", "useful_tokens", 1, 0),
    ("computed", "computed_tokens", 1, 0),
    ("launches", "launches", 1, 0),
    ("waits", "waits", 1, 0),
    ("TFLOP", "flops", 1e12, 0),
    ("other GB", "other_bytes", 1e9, 0),
    ("fewest blocks", "fewest_blocks", 1, 0),
    ("peak GB", "peak_bytes", 1e9, 1),
    ("host ms", "host_seconds", 1e-3, 0),
    ("GPU ms", "gpu_seconds", 1e-3, 0),
    ("plan ms", "planned_seconds", 1e-3, 0),
    ("seconds", "seconds", 1, 1),
    ("least", "least", 1, 1),
    ("most", "most", 1, 1),
    ("tokens/s", "tokens_per_s", 1, 0),
    ("of stock", "of_stock", 1, 2),
    ("GPU alone", "of_stock_on_gpu", 1, 2),
    ("peak of stock", "peak_of_stock", 1, 2),
]


def compare(results: list[Json]) -> None:
    """Adds each speed relative to the fastest stock run of its row.

    The generated script's peak memory is relative to the stock run that has its batches.
    """
    for result in results:
        stock = [one for one in results if (one["row"], one["way"]) == (result["row"], "stock")]
        for speed, ratio in (("tokens_per_s", "of_stock"), ("tokens_per_gpu_s", "of_stock_on_gpu")):
            if stock and speed in result:
                result[ratio] = result[speed] / max(one[speed] for one in stock)
        for one in stock:
            if (result["way"], one["setting"]) == ("script", LIKE_SCRIPT):
                result["peak_of_stock"] = result["peak_bytes"] / one["peak_bytes"]


def report(title: str, results: list[Json]) -> None:
    columns = [
        column for column in COLUMNS if any(one.get(column[1]) is not None for one in results)
    ]
    names = [f"{result['row']:12} {result['way']} {result['setting']}" for result in results]
    print(f"{title}\n\n{'':36}", *(name.rjust(6) for name, *_ in columns), sep="  ")
    for name, result in zip(names, results, strict=True):
        cells = (
            " " * max(len(column), 6)
            if result.get(key) is None
            else f"{result[key] / unit:{max(len(column), 6)},.{decimals}f}"
            for column, key, unit, decimals in columns
        )
        print(f"{name:36}", *cells, sep="  ")
    for name, result in zip(names, results, strict=True):
        if costs := list(result.get("seconds_by_kernel", {}).items())[:LARGEST_COSTS]:
            listed = ", ".join(f"{kernel} {seconds * 1e3:.0f}" for kernel, seconds in costs)
            print(f"\nGPU ms of {' '.join(name.split())}: {listed}", end="")
    print()


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    modes = parser.add_subparsers(dest="mode", required=True)
    for mode, examples, length in (("estimate", 64, 300), ("time", 8, 60)):
        add = modes.add_parser(mode, allow_abbrev=False).add_argument
        add("--elastic", type=Path, required=True, help="the Python package's command")
        ways = [way for way in WAYS if mode == "estimate" or way != "script"]
        add("--ways", nargs="+", choices=ways, default=ways)
        add("--settings", nargs="+", choices=SETTINGS, help="of TRL, instead of its best")
        add("--examples-per-step", type=int, default=examples, help="a multiple of the GPUs")
        add("--median", type=int, default=length, help="of the chats' lengths")
        add("--port", type=int, default=29600, help="on which the jobs listen")
        add("--json", action="store_true", help="print every count, as JSON")
        if mode == "time":
            add("--steps", type=int, default=2, help="of the one epoch, at least 2")
            add("--rounds", type=int, default=2, help="runs of each way")
        else:
            add("--rows", nargs="+", choices=ROWS, default=ROWS)
            add("--gpu", choices=GPUS, default="H100")
            add("--one-micro-batch", action="store_true", help="size the job for one GPU")
            add("--length", type=int, help="of every chat, instead of --median")
            add("--layers", type=int, help="instead of the models' own depth")
            add("--timed-steps", type=int, default=6, help="of which the host's fastest counts")
            add("--keep", type=Path, help="a folder for each job's log and trace")
    options = parser.parse_args()
    devices = 1 if getattr(options, "one_micro_batch", False) else DEVICES
    if options.examples_per_step < 1 or options.examples_per_step % devices:
        parser.error(f"--examples-per-step must be a positive multiple of {devices}")
    least = {"steps": 2, "rounds": 1, "timed_steps": 1, "layers": 1, "median": 1, "length": 4}
    for name, value in vars(options).items():
        if name in least and value is not None and value < least[name]:
            parser.error(f"--{name.replace('_', '-')} must be at least {least[name]}")
    return options


def main() -> int:
    options = parse_options()
    # The running job is then killed too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    problems: list[str] = []
    try:
        results = estimate(options, problems) if options.mode == "estimate" else measure(options)
    except Failure as failure:
        results = []
        problems.append(str(failure))
    compare(results)
    if options.json:
        print(json.dumps(results, indent=2))
    elif results and options.mode == "estimate":
        title = f"Counted for one step. Host times are measured, the {options.gpu}'s are estimates."
        report(title, results)
    elif results:
        report("Measured: the steps of one epoch, on one thread.", results)
    for problem in problems:
        print(f"finetune: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
