"""Records what the programs of a release write, and observes the same of a later build.

The files in this folder were recorded with commit 9c79ed2, and tests/suite/released.rs checks
the current build against them. Do not record them again to make a test pass. The keys and the
join token in stopped-job.tar.gz belong to that throwaway job.

  record     write the fixtures into this folder
  digests    print the float32 digests of each layout, as in digests.json
  interface  print commands, flags, config keys, JSON fields and metrics, as in interface.txt
  same-cpu   exit with 0 if this machine must reproduce digests.json
"""

import argparse
import contextlib
import json
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ARCHIVE = HERE / "stopped-job.tar.gz"
TIMEOUT_S = 120
SHORT = "--training.steps=6"
SHARDED = "--parallelism.sharding=FULL_SHARD"
TP = "--parallelism.tensor_parallel_degree=2"
CP = "--parallelism.context_parallel_degree=2"
PP = "--parallelism.pipeline_parallel_degree=2"
TIED = "--model.enable_weight_tying=true"
# Number of nodes and arguments.
LAYOUTS: dict[str, tuple[int, list[str]]] = {
    "replicated": (2, []),
    "full-shard": (3, [SHARDED]),
    "tp": (2, [TP]),
    "cp": (2, [CP]),
    "tied-full-shard": (2, [TIED, SHARDED]),
    "tied-pp": (2, [TIED, PP]),
    "sgd": (1, ["--optimizer.name=SGD", "--optimizer.momentum=0.9"]),
    "adam-zero1": (2, ["--optimizer.name=Adam", "--parallelism.sharding=zero1"]),
    "qwen3": (1, ["--model.name=qwen3"]),
    "gpt2-tp": (2, ["--model.name=gpt2", TP]),
    "wide": (2, ["--model.dim=192", "--model.hidden_dim=520", SHARDED]),
}


@dataclass
class Elastic:
    """The `elastic` program of one build, and its working directory."""

    program: Path
    folder: Path

    def __call__(self, *arguments: str) -> str:
        command = [str(self.program), *arguments]
        done = subprocess.run(
            command, cwd=self.folder, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        if done.returncode != 0:
            raise RuntimeError(f"{command} exited with {done.returncode}:\n{done.stderr}")
        return done.stdout

    def new_job(self, nodes: int) -> list[str]:
        """Removes the previous job and returns the arguments that start a new one."""
        shutil.rmtree(self.folder / "outputs", ignore_errors=True)
        return ["run", str(HERE / "job.toml"), f"--standalone={nodes}", f"--min-nodes={nodes}"]

    def train(self, nodes: int, *arguments: str) -> dict[str, str]:
        """Trains a new job to its end and returns its digests."""
        self(*self.new_job(nodes), "--summary=summary.json", *arguments)
        summary = json.loads((self.folder / "summary.json").read_text())
        return {key: summary[key] for key in ("weights_sha256", "state_sha256", "loss_sha256")}

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[None]:
        """Enters when a new sharded job has a checkpoint, and stops the job on exit."""
        command = [str(self.program), *self.new_job(3), SHARDED, *arguments]
        with subprocess.Popen(command, cwd=self.folder, stdout=sys.stderr) as job:
            try:
                deadline = time.monotonic() + TIMEOUT_S
                while not any(self.folder.glob("outputs/checkpoint/step-*")):
                    if job.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError(f"{command} saved no checkpoint")
                    time.sleep(0.01)
                yield
                self("stop", "--dump-folder=outputs")
                if job.wait(TIMEOUT_S) != 130:
                    raise RuntimeError(f"the stopped job exited with {job.returncode}, not 130")
            finally:
                job.kill()

    def events(self) -> list[Any]:
        lines = self("events", "--json", "--dump-folder=outputs").splitlines()
        return [json.loads(line) for line in lines]

    def canary(self) -> str:
        self.train(1, SHORT)
        return next(str(e["arithmetic"]) for e in self.events() if e["kind"] == "digests_recorded")


def machine() -> str:
    """The CPU and the compiler of the engine's kernels."""
    cpu = Path("/proc/cpuinfo").read_text().split("\n\n")[0]
    model = re.findall(r"^(?:vendor_id|cpu family|model)\s*: (.*)$", cpu, re.MULTILINE)
    vectors = sorted(re.findall(r"\b(?:avx|amx|fma)\w*", cpu))
    compiler = subprocess.check_output(["c++", "--version"], text=True).splitlines()[0]
    return " ".join([*model, *vectors, compiler])


def digests(elastic: Elastic) -> dict[str, Any]:
    layouts = {name: elastic.train(nodes, SHORT, *keys) for name, (nodes, keys) in LAYOUTS.items()}
    return {"canary": elastic.canary(), "layouts": layouts}


def flags(elastic: Elastic, *command: str) -> Iterator[str]:
    text = elastic(*command, "--help")
    found = re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)|\[env: (\w+)", text, re.MULTILINE)
    yield from (" ".join(["elastic", *command, name]) for names in found for name in names if name)
    subcommands = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
    for name in re.findall(r"^  ([\w-]+)", subcommands, re.MULTILINE):
        if name != "help":
            yield from flags(elastic, *command, name)


def keys(elastic: Elastic) -> Iterator[tuple[str, str]]:
    """Every config key with the description of its values."""
    section = ""
    for line in elastic("run", "--print-config").splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif found := re.match(r"(?:(\w+) = |# (\w+) is unset).*?# ([^;]*)", line):
            yield f"{section}.{found[1] or found[2]}", found[3]


def fields(path: str, value: Any) -> Iterator[str]:
    """The paths in a JSON value. Keys that name a node, step, file or tensor become `*`."""
    if isinstance(value, list):
        for item in value:
            yield from fields(f"{path}[]", item)
    elif isinstance(value, dict):
        for key, item in value.items():
            inner = path + "." + re.sub(r"^(n?\d+|.*\..*)$", "*", key)
            yield inner
            yield from fields(inner, item)


def interface(elastic: Elastic) -> set[str]:
    found = set(flags(elastic)) | {f"key {key}" for key, _ in keys(elastic)}
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    # A spurious failure on a busy machine would change which fields appear.
    patient = "--elastic.failure_budget_ms=4000"
    with elastic.running(
        patient, "--training.steps=1000000", f"--metrics.prometheus_listen={address}"
    ):
        status = elastic("status", "--json", "--dump-folder=outputs")
        found.update(fields("status", json.loads(status)))
        with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT_S)) as scraper:
            scraper.request("GET", "/metrics")
            metrics = scraper.getresponse().read().decode()
        found.update(f"metric {name}" for name in re.findall(r"# TYPE (.*)", metrics))
    events = elastic.events()
    elastic.train(1, patient, SHORT, "--validation.enable=true")
    for event in events + elastic.events():
        found.update(fields(f"event {event['kind']}", event))
    shown = elastic("ckpt", "show", "--json", "outputs/checkpoint/step-6")
    found.update(fields("ckpt show", json.loads(shown)))
    found.update(fields("summary", json.loads((elastic.folder / "summary.json").read_text())))
    for line in (elastic.folder / "outputs/nodes/n1/metrics.jsonl").read_text().splitlines():
        found.update(fields("metrics.jsonl", json.loads(line)))
    # The first may come after the end of a short job; the second repeats status.status.job.
    left_out = ("event reforming_set.", "status.agents[].job.")
    return {line for line in found if not line.startswith(left_out)}


def choices(elastic: Elastic) -> Iterator[str]:
    """Each value of an enumerated key that is valid without setting other keys."""
    for key, values in keys(elastic):
        if re.fullmatch(r"\w+( \| \w+)*", values) and values != "any":
            for argument in (f"--{key}={value}" for value in values.split(" | ")):
                with contextlib.suppress(RuntimeError):
                    elastic("run", "--print-config", argument)
                    yield argument


def record(elastic: Elastic) -> None:
    shutil.copyfile(HERE / "../../LICENSE-APACHE", elastic.folder / "text.txt")
    elastic("data", "prepare", "text.txt", "--out=data")
    with elastic.running():
        pass
    tar = ["tar", "--create", "--gzip", "--numeric-owner", "--exclude=*.log", "--exclude=join-line"]
    subprocess.run([*tar, "--file", ARCHIVE, "data", "outputs"], cwd=elastic.folder, check=True)
    recorded = {"machine": machine(), "stopped-job": elastic.train(1), **digests(elastic)}
    (HERE / "digests.json").write_text(json.dumps(recorded, indent=2) + "\n")
    (HERE / "interface.txt").write_text("\n".join(sorted(interface(elastic))) + "\n")
    (HERE / "choices.txt").write_text("\n".join(choices(elastic)) + "\n")
    lines = (
        line.partition("#")[0].strip() for line in elastic("run", "--print-config").split("\n")
    )
    (HERE / "defaults.toml").write_text("\n".join(filter(None, lines)) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=["record", "digests", "interface", "same-cpu"])
    parser.add_argument("programs", type=Path, help="folder with elastic and elastic-worker")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        elastic = Elastic(arguments.programs.resolve() / "elastic", Path(folder))
        if arguments.action == "record":
            record(elastic)
            return
        subprocess.run(["tar", "--extract", "--file", ARCHIVE, "data"], cwd=folder, check=True)
        if arguments.action == "digests":
            print(json.dumps(digests(elastic)))
        elif arguments.action == "interface":
            print("\n".join(sorted(interface(elastic))))
        else:
            recorded = json.loads((HERE / "digests.json").read_text())
            # On the recording machine, another canary digest is a regression, not a reason to skip.
            if machine() != recorded["machine"] and elastic.canary() != recorded["canary"]:
                sys.exit("this CPU computes another canary digest than the recorded one")


if __name__ == "__main__":
    main()
