"""Runs the programs of one build, on code paths that do not depend on the CPU."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
# The fixtures of 9c79ed2 are in this folder, and those of each later release in its own.
RELEASES = [HERE / "27db1be", HERE / "2e5bf5e"]
TIMEOUT_S = 300
# A spurious failure on a busy machine would cost time, and change which JSON fields appear.
PATIENT = "--elastic.failure_budget_ms=6000"
# docs/arithmetic.md explains these.
PINS = {
    "MKL_CBWR": "COMPATIBLE",
    "ATEN_CPU_CAPABILITY": "avx2",
    "ONEDNN_MAX_CPU_ISA": "AVX2",
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
}
TABLES = {
    "baseline": "elastic_kernels",
    "avx2": "elastic_kernels_v3",
    "avx512": "elastic_kernels_v4",
}


@dataclass
class Elastic:
    """The programs of one build, its checkout, and their working directory."""

    programs: Path
    source: Path
    folder: Path
    environment: dict[str, str] = field(
        default_factory=lambda: dict(os.environ, HF_HUB_OFFLINE="1")
    )

    def run(self, *arguments: str, program: str = "elastic") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [str(self.programs / program), *arguments],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    def __call__(self, *arguments: str, program: str = "elastic", or_code: int = 0) -> str:
        """The standard output of a command that must succeed."""
        done = self.run(*arguments, program=program)
        if done.returncode not in (0, or_code):
            said = done.stdout + done.stderr
            raise RuntimeError(f"{done.args} exited with {done.returncode}:\n{said}")
        return done.stdout

    @contextlib.contextmanager
    def start(self, *arguments: str, stdout: Any = sys.stderr) -> Iterator[subprocess.Popen[str]]:
        command = [str(self.programs / "elastic"), *arguments]
        with subprocess.Popen(
            command, cwd=self.folder, env=self.environment, stdout=stdout, text=True
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def pin(self, kernels: str) -> None:
        """Fixes the code paths of libtorch, and makes the engine use this table of `TABLES`."""
        worker = self.programs / "elastic-worker"
        listing = subprocess.check_output(["nm", "--portability", worker], text=True)
        found = re.findall(r"^(elastic_kernels\w*) \w (\w+) (\w+)", listing, re.MULTILINE)
        address = {symbol: f"0x{start}" for symbol, start, _ in found}
        if address.keys() != set(TABLES.values()):
            raise RuntimeError(
                f"{worker} has the kernel tables {list(address)}, not {list(TABLES.values())}: "
                "do not strip its symbols, and add any new table to pin_kernels.c"
            )
        macros = [f"-D{name.upper()}={address[symbol]}" for name, symbol in TABLES.items()]
        macros += [f"-DCHOSEN={kernels.upper()}", f"-DSIZE=0x{found[0][2]}"]
        library = self.folder / "pin_kernels.so"
        compiler = ["cc", "-shared", "-fPIC", *macros, "-o", str(library)]
        subprocess.run([*compiler, HERE / "pin_kernels.c"], check=True)
        self.environment |= PINS | {"LD_PRELOAD": str(library)}

    def with_python(self) -> "Elastic":
        """The same build, with its Python package on the path of ELASTIC_TEST_PYTHON."""
        site = self.folder / "site"
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(self.source / "elastic/python/package", site)
        (site / "_elastic/native.abi3.so").symlink_to(self.programs / "libelastic_native.so")
        python = self.environment["ELASTIC_TEST_PYTHON"]
        # The wheel brings its own libtorch.
        environment = {k: v for k, v in self.environment.items() if k != "LD_LIBRARY_PATH"}
        environment |= {"PYTHONPATH": str(site), "ELASTIC_PYTHON": python}
        return Elastic(self.programs, self.source, self.folder, environment)

    def unpack(self, archive: Path, *members: str) -> None:
        tar = ["tar", "--extract", "--touch", "--no-same-owner", "--file", str(archive)]
        subprocess.run([*tar, *members], cwd=self.folder, check=True)

    def remove(self, *names: str) -> None:
        for name in names:
            shutil.rmtree(self.folder / name, ignore_errors=True)

    def new_job(self, nodes: int) -> list[str]:
        """Removes the previous job and returns the arguments that start a new one."""
        self.remove("outputs", "data")
        self.unpack(HERE / "stopped-job.tar.gz", "data")
        return ["run", str(HERE / "job.toml"), *standalone(nodes), PATIENT]

    def train(self, *arguments: str) -> dict[str, str]:
        """Trains a job to its end and returns its digests."""
        self(*arguments, "--summary=summary.json")
        summary = self.read("summary.json")
        return {key: summary[key] for key in ("weights_sha256", "state_sha256", "loss_sha256")}

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[None]:
        """Enters when a new job has a checkpoint, and stops the job on exit."""
        with self.start(*arguments) as job:
            deadline = time.monotonic() + TIMEOUT_S
            while not any(self.folder.glob("outputs/checkpoint/step-*")):
                if job.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"{arguments} saved no checkpoint")
                time.sleep(0.01)
            yield
            self("stop", "--dump-folder=outputs")
            if job.wait(TIMEOUT_S) != 130:
                raise RuntimeError(f"the stopped job exited with {job.returncode}, not 130")

    def read(self, name: str) -> Any:
        return json.loads((self.folder / name).read_text())

    def events(self, dump_folder: str = "outputs") -> list[Any]:
        lines = self("events", "--json", f"--dump-folder={dump_folder}").splitlines()
        return [json.loads(line) for line in lines]


def standalone(nodes: int) -> list[str]:
    return [f"--standalone={nodes}", f"--min-nodes={nodes}"]
