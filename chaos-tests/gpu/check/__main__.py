"""Checks elastic on this machine's first GPU, and times it beside other trainers.

It needs no network: models have random weights. Each group of rows ends within ten minutes, and can
be run alone. The exit code is 1 if a row has failed.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from . import bits, doctor, losses, shortage, timing
from .bench import Bench, Failure, Group, Json, Machine, NotRun, Row, Timeout
from .table import FAILED, NOT_RUN, PASSED, table

GROUPS = {it.name: it for kind in (doctor, bits, losses, shortage, timing) for it in kind.GROUPS}
GROUP_SECONDS = 570
# A row does not begin with less time left.
LEAST_SECONDS = 20
PACKAGES = "elastic-train torch transformers trl peft liger-kernel bitsandbytes torchtitan torchao"
# The wheel's own script would name the interpreter that has installed it.
ELASTIC = sys.executable, "-c", "from _elastic.cli import main; main()"
LOGS = "*.log", "*.json", "*/metrics.jsonl", "*/nodes/*/*.log", "*/nodes/*/*.jsonl"


class Check:
    def __init__(self, options: argparse.Namespace, machine: Machine) -> None:
        self.options, self.machine = options, machine
        self.deadline = time.time() + options.seconds
        self.benches: list[Bench] = []
        # The results so far, by group and row.
        self.results: dict[str, dict[str, Json]] = {}

    def run_group(self, group: Group) -> None:
        deadline = min(self.deadline, time.time() + GROUP_SECONDS)
        results = self.results[group.name] = {row.name: {"status": NOT_RUN} for row in group.rows}

        def record(row: Row) -> None:
            results[row.name] = self.run_row(group, row, deadline)

        # A node and its worker keep about two CPUs busy.
        width = max(min(group.width, len(os.sched_getaffinity(0)) // 2), 1)
        pool = ThreadPoolExecutor(width)
        try:
            list(pool.map(record, group.rows))
        finally:
            # After Ctrl-C, the rows that are running fail at their next wait.
            pool.shutdown(wait=False, cancel_futures=True)
            for bench in self.benches:
                bench.deadline = 0
            pool.shutdown()

    def run_row(self, group: Group, row: Row, deadline: float) -> Json:
        name, began = f"{group.name}/{row.name}", time.time()
        if not self.options.rows.search(name):
            return {"status": NOT_RUN}
        if began + LEAST_SECONDS > deadline:
            return {"status": NOT_RUN, "detail": "no time was left"}
        folder = self.machine.work / name
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        bench = Bench(self.machine, folder, min(deadline, began + group.row_seconds))
        self.benches.append(bench)
        try:
            result = row.run(bench)
            bench.check_kernels()
        except NotRun as reason:
            result = {"status": NOT_RUN, "detail": str(reason)}
        except Failure as failure:
            result = {"failure": str(failure)}
            if isinstance(failure, Timeout) and time.time() < began + group.row_seconds:
                result = {"status": NOT_RUN, "detail": f"no time was left: {failure}"}
        except Exception as error:
            # A fault of the check itself must not cost the other rows.
            (folder / "traceback.log").write_text(traceback.format_exc())
            result = {"failure": repr(error)}
        finally:
            bench.close()
        result.setdefault("status", FAILED if "failure" in result else PASSED)
        result["seconds"] = time.time() - began
        print(f"{name}: {result['status']} after {result['seconds']:.0f} s", file=sys.stderr)
        self.keep_logs(folder)
        return result

    def keep_logs(self, folder: Path) -> None:
        """The rest goes, because the checkpoints of large models would fill the disk."""
        for path in (path for pattern in LOGS for path in folder.glob(pattern)):
            kept = self.machine.work / "logs" / path.relative_to(self.machine.work)
            kept.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, kept)
        shutil.rmtree(folder, ignore_errors=True)

    def write(self, description: str) -> None:
        out, logs = self.options.out, self.machine.work / "logs"
        report = {"machine": description, "groups": self.results}
        (out / "results.json").write_text(json.dumps(report, indent=1))
        logs.mkdir(exist_ok=True)
        with tarfile.open(out / "logs.tar.gz", "w:gz", compresslevel=1) as archive:
            archive.add(logs, "logs")


def first_gpu() -> str:
    return os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]


def describe(machine: Machine) -> str:
    versions = []
    for name in PACKAGES.split():
        with suppress(metadata.PackageNotFoundError):
            versions.append(f"{name} {metadata.version(name)}")
    hardware = "A rehearsal with tiny models"
    if not machine.is_small:
        query = machine.query_gpu("name,driver_version,power.limit")
        hardware = subprocess.check_output(query, text=True).strip()
    cpus = len(os.sched_getaffinity(0))
    return f"{hardware}; {cpus} CPUs. Weights are random.\n{', '.join(versions)}\n"


def parse_options() -> argparse.Namespace:
    listed = "\n".join(f"  {name:10}{group.title}" for name, group in GROUPS.items())
    parser = argparse.ArgumentParser(
        prog="run",
        description=__doc__,
        epilog=f"groups:\n{listed}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("groups", nargs="*", metavar="GROUP", help="all, unless you name some")
    add("--rows", default="", help="run only the GROUP/ROW that match this regular expression")
    add("--seconds", type=float, default=float("inf"), help="the time limit of the whole check")
    add("--out", type=Path, default=Path("gpu-check-results"), help="for results.json and the logs")
    add("--work", type=Path, help="keep the models here, and reuse them; it needs 60 GB")
    add("--small", action="store_true", help="rehearse with tiny models in place of the large ones")
    add("--cpu", action="store_true", help="rehearse without a GPU; implies --small")
    add("--elastic", type=Path, help="the program, instead of the installed package's")
    add("--unsloth", type=Path, help="a folder with Unsloth and its own versions of packages")
    options = parser.parse_args()
    if unknown := [name for name in options.groups if name not in GROUPS]:
        parser.error(f"there is no group {unknown[0]}: choose from {', '.join(GROUPS)}")
    try:
        options.rows = re.compile(options.rows)
    except re.error as error:
        parser.error(f"--rows is no regular expression: {error}")
    groups = [GROUPS[name] for name in options.groups or GROUPS]
    if not any(options.rows.search(f"{it.name}/{row.name}") for it in groups for row in it.rows):
        parser.error("--rows matches no row of these groups")
    options.groups, options.small = groups, options.small or options.cpu
    if not (options.cpu or first_gpu() and (options.small or shutil.which("nvidia-smi"))):
        parser.error("this machine has no visible NVIDIA GPU: --cpu rehearses without one")
    return options


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="gpu-check.") as temporary:
        machine = Machine(
            elastic=(str(options.elastic.resolve()),) if options.elastic else ELASTIC,
            gpu="" if options.cpu else first_gpu(),
            is_small=options.small,
            work=(options.work or Path(temporary)).resolve(),
            unsloth=options.unsloth and options.unsloth.resolve(),
        )
        machine.work.mkdir(parents=True, exist_ok=True)
        check, description = Check(options, machine), describe(machine)
        print(description, flush=True)
        for group in options.groups:
            try:
                check.run_group(group)
            finally:
                print(table(f"{group.name}: {group.title}", check.results[group.name]), flush=True)
                check.write(description)
    statuses = [result["status"] for rows in check.results.values() for result in rows.values()]
    counts = ", ".join(f"{statuses.count(it)} {it.lower()}" for it in (PASSED, FAILED, NOT_RUN))
    print(f"{counts}. The figures and the logs are in {options.out}")
    return int(FAILED in statuses)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
