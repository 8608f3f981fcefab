"""The speed of Llama 8B on GPUs, on one node and on several. Start it through make.

`estimate` traces the programs on the test doubles, and prices the trace on a model of an H100
(`make bench-gpu`). `time` measures on the GPUs of this machine (`make test-gpu`). Further
arguments of the form --section.key=value change the job.
"""

import argparse
import json
import sys
from pathlib import Path

from roofline import Json, Totals, add_host_update, second_step
from rows import COPIES, ONE_NODE, ROWS, Failure, Job

# Llama 8B at an eighth of each size but the depth. Bytes fall with the square, FLOPs with the cube.
NARROWER = 8
NARROW = "--model.dim=512 --model.hidden_dim=1792 --model.vocab_size=16032 --training.seq_len=1024"
FLOP_RATES = "matmul", "float8", "flash_attention", "cudnn_attention"
BANDWIDTHS = "memory", "nvlink", "network", "pcie"
# Llama 8B needs eight 80 GB GPUs. Fewer are timed with fewer layers.
LAYERS_PER_GPU = 4
LARGEST_COSTS = 8
DEFAULT_COPIES = 2


class Benchmark:
    def __init__(self, options: argparse.Namespace, keys: list[str]) -> None:
        self.options, self.keys = options, keys

    def job(self, row: str) -> Job:
        return Job.of(row, self.options.elastic, self.options.gpus, self.keys)

    def trace(self, name: str, job: Job, scale: int = 1) -> Totals:
        """A step on a GPU that is as much slower as the model is narrower, by `scale`."""
        path = self.options.traces and self.options.traces / f"{name}.json"
        if path and path.exists():
            events = json.loads(path.read_text())
        else:
            print("tracing", name, file=sys.stderr)
            events = job.trace()
        if path:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(events))
        rates = job.plan()["estimated_step"]["rates"]
        rates |= {key: rates[key] / scale**3 for key in FLOP_RATES}
        rates |= {key: rates[key] / scale**2 for key in BANDWIDTHS}
        return second_step(events, rates, job.gpus // job.nodes if job.nodes > 1 else None)

    def with_copies(self, row: str) -> Totals:
        """Copies take real host memory, so their cost is that of a narrow model on a slow GPU.

        Fewer layers would not do: a layer's gradient leaves several layers later.
        """
        job, off = self.job(row), "--elastic.peer_copies=off"
        narrow = job.having(*NARROW.split())
        more = self.trace(f"{row}-narrow", narrow, NARROWER)
        shards = more["host", "parameters"] * job.gpus / narrow.plan()["parameters"]
        if round(shards) != min(DEFAULT_COPIES, job.nodes - 1):
            raise Failure(f"this machine has memory for only {shards:.0f} peer copies")
        less = self.trace(f"{row}-narrow-off", narrow.having(off), NARROWER)
        cost = Totals().plus(1, more, less)
        for quantity, name in cost:
            if quantity in ("bytes", "sent") or name == "parameters":
                cost[quantity, name] *= NARROWER**2
        return self.trace(f"{row}-off", job.having(off)).plus(1, cost, Totals())

    def estimate(self, row: str) -> Json:
        planned = self.job(row).plan()
        rates, rate = (planned["estimated_step"][key] for key in ("rates", "tokens_per_s_per_gpu"))
        if row.endswith(COPIES):
            step = self.with_copies(row)
        else:
            step = self.trace(row, self.job(row))
        add_host_update(step, rates)
        seconds, moved = step.sum("seconds"), step.of("bytes")
        return {
            "seconds": seconds,
            "tokens_per_s_per_gpu": rate * planned["estimated_step"]["seconds"] / seconds,
            "planned_tokens_per_s_per_gpu": rate,
            "launches": round(step.sum("launches")),
            "matmul_flops": step["flops", "matmuls"],
            "attention_flops": step["flops", "attention"],
            "other_bytes": step.sum("bytes"),
            "optimizer_bytes": sum(value for name, value in moved.items() if "adam" in name),
            "nccl_bytes": step.sum("sent"),
            "network_bytes": step["sent", "network"],
            "seconds_by_cost": step.of("seconds"),
            "bytes_by_kernel": moved,
            "launches_by_kernel": step.of("launches"),
            "unknown": step.of("unknown"),
        }

    def time(self, row: str) -> Json:
        job = self.job(row)
        if not any(key.startswith("--model.n_layers=") for key in self.keys):
            layers = min(job.plan()["layers"], LAYERS_PER_GPU * job.gpus)
            job = job.having(f"--model.n_layers={layers}")
        print("timing", row, file=sys.stderr)
        plan, (seconds, tokens) = job.plan(), job.time(self.options.steps)
        return {
            "gpus": job.gpus,
            "layers": plan["layers"],
            "seconds": seconds,
            "tokens_per_s_per_gpu": tokens / job.gpus / seconds,
            "planned_tokens_per_s_per_gpu": plan["estimated_step"]["tokens_per_s_per_gpu"],
        }


# The title, key and unit of each column.
COLUMNS = [
    ("GPUs", "gpus", 1),
    ("layers", "layers", 1),
    ("matmul TFLOP", "matmul_flops", 1e12),
    ("other GB", "other_bytes", 1e9),
    ("launches", "launches", 1),
    ("NCCL GB", "nccl_bytes", 1e9),
    ("network GB", "network_bytes", 1e9),
    ("step ms", "seconds", 1e-3),
    ("tokens/s per GPU", "tokens_per_s_per_gpu", 1),
    ("elastic plan", "planned_tokens_per_s_per_gpu", 1),
]


def report(title: str, results: dict[str, Json]) -> None:
    columns = [column for column in COLUMNS if any(column[1] in row for row in results.values())]
    print(f"{title}\n\n{'':14}", *(name for name, _, _ in columns), sep="  ")
    for row, result in results.items():
        cells = (f"{result[key] / unit:,.0f}".rjust(len(name)) for name, key, unit in columns)
        print(f"{row:14}", *cells, sep="  ")
    for row, result in results.items():
        if costs := list(result.get("seconds_by_cost", {}).items())[:LARGEST_COSTS]:
            print(f"\n{'Largest costs of ' + row:36}{'ms':>6}{'GB':>8}{'launches':>10}")
        for name, seconds in costs:
            moved, launches = (result[f"{of}_by_kernel"].get(name) for of in ("bytes", "launches"))
            counts = f"{moved / 1e9:8.0f}" if moved else " " * 8
            counts += f"{launches:10,.0f}" if launches else ""
            print(f"  {name:34}{seconds * 1e3:6.0f}{counts}".rstrip())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("mode", choices=["estimate", "time"])
    parser.add_argument("--elastic", type=Path, required=True, help="the program")
    parser.add_argument("--gpus", type=int, default=8)
    parser.add_argument("--rows", help=f"some of {','.join(ROWS)}")
    parser.add_argument("--steps", type=int, default=20, help="steps that are timed")
    parser.add_argument("--traces", type=Path, help="keep traces here, and reuse those there")
    parser.add_argument("--json", action="store_true", help="print every count, as JSON")
    options, keys = parser.parse_known_args()
    is_estimate = options.mode == "estimate"
    if odd := [key for key in keys if not key.startswith("--") or "." not in key.split("=")[0]]:
        parser.error(f"{odd[0]}: write keys as --section.key=value")
    if options.steps < 1 or options.gpus < 1 + is_estimate:
        parser.error(f"--steps must be at least 1, and --gpus at least {1 + is_estimate}")
    possible = ROWS if options.gpus > 1 else [*ONE_NODE]
    if is_estimate:
        # The models of the other rows do not follow the keys.
        possible = [*ONE_NODE] if keys else ROWS
    rows = options.rows.split(",") if options.rows else possible
    rows = ["ordered-copies" if row == "peer-copies" else row for row in rows]  # Its former name.
    if odd := [row for row in rows if row not in possible]:
        parser.error(f"--rows {odd[0]}: with these arguments, choose from {','.join(possible)}")

    benchmark, results, problems = Benchmark(options, keys), {}, []
    for row in rows:
        try:
            results[row] = benchmark.estimate(row) if is_estimate else benchmark.time(row)
        except Failure as failure:
            problems.append(f"{row}: {failure}")
            continue
        for name, count in results[row].get("unknown", {}).items():
            problems.append(f"{row}: UNKNOWN cost of {name} ({count:.0f} times): see roofline.py")
    if options.json:
        print(json.dumps(results, indent=2))
    elif results:
        estimated = "Counted for one rank and step. Times are estimates for H100s, not measured."
        measured = "Measured, except for `elastic plan`, which estimates for H100s."
        report(estimated if is_estimate else measured, results)
    for problem in problems:
        print(f"speed: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
