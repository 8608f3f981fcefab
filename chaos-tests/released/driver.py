"""Runs the programs of one build, on code paths that do not depend on the CPU."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
# The fixtures of 9c79ed2 are in this folder, and those of each later release in its own.
COMMITS = ["27db1be", "2e5bf5e", "987d6b15", "f358a09f", "f820014b", "19da8548", "7d581d30"]
COMMITS += ["0844922c"]
RELEASES = [HERE / commit for commit in COMMITS]
# The interface and the documented programs of 0.6.0.
SNAPSHOT = HERE / "fb0798fe"
TIMEOUT_S = 300
# Under any other name, the package would count as a part of the script in the folder above it.
SITE = "site-packages"
# docs/internals/arithmetic.md explains these.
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
        return self.succeed(*arguments, program=program, or_code=or_code).stdout

    def succeed(
        self, *arguments: str, program: str = "elastic", or_code: int = 0
    ) -> subprocess.CompletedProcess[str]:
        done = self.run(*arguments, program=program)
        if done.returncode not in (0, or_code):
            said = done.stdout + done.stderr
            raise RuntimeError(f"{done.args} exited with {done.returncode}:\n{said}")
        return done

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

    def pin(self, kernels: str, program: str = "elastic-worker") -> None:
        """Fixes the code paths of libtorch, and makes the engine use this table of `TABLES`."""
        worker = self.programs / program
        listing = subprocess.check_output(["nm", "--portability", worker], text=True)
        found = re.findall(r"^(elastic_kernels\w*) \w (\w+) (\w+)", listing, re.MULTILINE)
        address = {symbol: f"0x{start}" for symbol, start, _ in found}
        if address.keys() != set(TABLES.values()):
            raise RuntimeError(
                f"{worker} has the kernel tables {list(address)}, not {list(TABLES.values())}: "
                "do not strip its symbols, and add any new table to pin_kernels.c"
            )
        macros = [f"-D{name.upper()}={address[symbol]}" for name, symbol in TABLES.items()]
        macros += [
            f"-DCHOSEN={kernels.upper()}",
            f"-DSIZE=0x{found[0][2]}",
            f'-DPROGRAM="{program}"',
        ]
        library = self.folder / "pin_kernels.so"
        compiler = ["cc", "-shared", "-fPIC", *macros, "-o", str(library)]
        subprocess.run([*compiler, HERE / "pin_kernels.c"], check=True)
        self.environment |= PINS | {"LD_PRELOAD": str(library)}

    def with_python(self) -> "Elastic":
        """The same build, with its Python package on the path of ELASTIC_TEST_PYTHON."""
        site = self.folder / SITE
        shutil.rmtree(site, ignore_errors=True)
        # Another test may be writing bytecode under a temporary name.
        temporary = shutil.ignore_patterns("*.pyc.*")
        shutil.copytree(self.source / "elastic/python/package", site, ignore=temporary)
        (site / "_elastic/native.abi3.so").symlink_to(self.programs / "libelastic_native.so")
        (site / "_elastic/bin").mkdir()
        (site / "_elastic/bin/elastic").symlink_to(self.programs / "elastic")
        python = self.environment["ELASTIC_TEST_PYTHON"]
        # The wheel brings its own libtorch, and scripts do not use the engine's kernels.
        unset = ("LD_LIBRARY_PATH", "LD_PRELOAD", "PYTHONDONTWRITEBYTECODE")
        environment = {k: v for k, v in self.environment.items() if k not in unset}
        environment |= {
            "PYTHONPATH": str(site),
            "ELASTIC_PYTHON": python,
            "CUDA_VISIBLE_DEVICES": "",
            # As in tests/suite/python.rs, so that both use one fork server.
            "HF_HOME": os.path.join(tempfile.gettempdir(), "huggingface"),
        }
        return Elastic(self.programs, self.source, self.folder, environment)

    def within(self, name: str) -> "Elastic":
        """The same build in a new subfolder."""
        (self.folder / name).mkdir(parents=True)
        return Elastic(self.programs, self.source, self.folder / name, dict(self.environment))

    def python(self, *arguments: str) -> str:
        return self(*arguments, program=os.path.abspath(self.environment["ELASTIC_PYTHON"]))

    def unpack(self, archive: Path, *members: str) -> None:
        tar = ["tar", "--extract", "--touch", "--no-same-owner", "--file", str(archive)]
        subprocess.run([*tar, *members], cwd=self.folder, check=True)

    def remove(self, *names: str) -> None:
        for name in names:
            shutil.rmtree(self.folder / name, ignore_errors=True)

    def new_job(self, nodes: int, spares: int = 0) -> list[str]:
        """Removes the previous job and returns the arguments that start a new one."""
        self.remove("outputs", "data")
        self.unpack(HERE / "stopped-job.tar.gz", "data")
        return ["run", str(HERE / "job.toml"), *standalone(nodes, spares)]

    def train(self, *arguments: str) -> dict[str, str]:
        """Trains a job to its end and returns its digests. Leaves its notes in `stderr.txt`."""
        done = self.succeed(*arguments, "--summary=summary.json")
        (self.folder / "stderr.txt").write_text(done.stderr)
        summary = self.read("summary.json")
        return {key: summary[key] for key in ("weights_sha256", "state_sha256", "loss_sha256")}

    @contextlib.contextmanager
    def paced(self, step_s: float) -> Iterator[None]:
        """Slows the steps of jobs that start meanwhile, as the harness's `Pacer` does."""
        done = threading.Event()

        def release() -> None:
            while not done.wait(step_s):
                (self.folder / "computing").write_text("")

        self.environment["ELASTIC_FAULT_BREAKPOINTS"] = str(self.folder)
        threading.Thread(target=release).start()
        try:
            yield
        finally:
            done.set()
            del self.environment["ELASTIC_FAULT_BREAKPOINTS"]

    @contextlib.contextmanager
    def running(
        self,
        *arguments: str,
        until: str = "outputs/checkpoint/step-*",
        step_s: float = 0.1,
        dump_folder: str = "outputs",
    ) -> Iterator[None]:
        """Enters when a new job has written such a file, and stops the job on exit."""
        with self.paced(step_s), self.start(*arguments) as job:
            wait_for(until, lambda: self.has(until) or job.poll() is not None)
            if job.returncode is not None:
                raise RuntimeError(f"{arguments} exited with {job.returncode}")
            yield
            self("stop", f"--dump-folder={dump_folder}")
            if job.wait(TIMEOUT_S) != 130:
                raise RuntimeError(f"the stopped job exited with {job.returncode}, not 130")

    def read(self, name: str) -> Any:
        return json.loads((self.folder / name).read_text())

    def has(self, pattern: str) -> bool:
        return any(self.folder.glob(pattern))

    def status(self) -> Any:
        return json.loads(self("status", "--json", "--dump-folder=outputs"))

    def events(self, dump_folder: str = "outputs") -> list[Any]:
        lines = self("events", "--json", f"--dump-folder={dump_folder}").splitlines()
        return [json.loads(line) for line in lines]


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT_S} s for {what}")
        time.sleep(0.05)


def standalone(nodes: int, spares: int = 0) -> list[str]:
    return [f"--standalone={nodes + spares}", f"--min-nodes={nodes}"]
