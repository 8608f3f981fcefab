"""The wheel's build hook: compiles both programs and the extension module in one cargo run.

ELASTIC_CARGO_PROFILE selects the cargo profile. LIBTORCH defaults to the installed torch if that
is 2.11. Otherwise pip fetches 2.11 for the build alone, and leaves the installed one as it is.
ELASTIC_PREBUILT names a folder of cargo's outputs to package instead.
"""

import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

# What cargo builds, and its place in the package `_elastic`.
ARTIFACTS = {
    "elastic": "bin/elastic",
    "elastic-worker": "bin/elastic-worker.bin",
    "libelastic_native.so": "native.abi3.so",
}

# A run path cannot name torch, which may be in another site-packages or behind a symlink.
WORKER = """#!/bin/sh
if [ -n "$ELASTIC_NO_ENGINE" ]; then
    echo "elastic: $ELASTIC_NO_ENGINE" >&2
    exit 2
fi
lib=${ELASTIC_LIBTORCH_LIB:?start it through the elastic command}
export LD_LIBRARY_PATH="$lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
exec "$0.bin" "$@"
"""

FIND_TORCH = """
from importlib.metadata import distribution
torch = distribution("torch")
if torch.version.startswith("2.11."):
    print(torch.locate_file("torch"))
"""


def libtorch() -> str | None:
    if "LIBTORCH" in os.environ:
        return os.environ["LIBTORCH"]
    # -E looks past pip's build isolation, which saves a download of several gigabytes.
    for flags in (["-E"], []):
        found = subprocess.run([sys.executable, *flags, "-c", FIND_TORCH], capture_output=True)
        if found.stdout:
            return os.fsdecode(found.stdout.strip())
    return None


def build() -> dict[str, str]:
    """Returns the paths of cargo's outputs by file name."""
    if folder := os.environ.get("ELASTIC_PREBUILT"):
        return {name: os.path.join(folder, name) for name in ARTIFACTS}
    if not shutil.which("cargo"):
        sys.exit("building elastic-train needs Rust: install it from https://rustup.rs")
    os.environ["LIBTORCH"] = libtorch() or sys.exit("install torch 2.11, or set LIBTORCH")
    commit = subprocess.check_output(["sh", "scripts/commit.sh"], text=True)
    os.environ["ELASTIC_COMMIT"] = commit.strip()
    profile = "--profile=" + os.environ.get("ELASTIC_CARGO_PROFILE", "release")
    command = ["cargo", "build", "--locked", "--message-format=json-render-diagnostics"]
    packages = [f"--package={name}" for name in ("elastic", "worker", "python")]
    messages = map(json.loads, subprocess.check_output([*command, profile, *packages]).splitlines())
    return {Path(path).name: path for m in messages for path in m.get("filenames", [])}


class Hook(BuildHookInterface):  # type: ignore[misc]
    def dependencies(self) -> list[str]:
        return [] if os.environ.get("ELASTIC_PREBUILT") or libtorch() else ["torch==2.11.*"]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            sys.exit("elastic-train cannot be installed as editable: leave out -e")
        built = build()
        self.staging = tempfile.TemporaryDirectory()
        package = Path(self.staging.name)
        (package / "bin").mkdir()
        for name, place in ARTIFACTS.items():
            # The stacks of hangs and crashes need the symbols.
            subprocess.run(["strip", "-g", "-o", package / place, built[name]], check=True)
            # It names a folder of the build, which anyone may own on another machine.
            subprocess.run(["patchelf", "--remove-rpath", package / place], check=True)
        (package / "bin/elastic-worker").write_text(WORKER)
        (package / "bin/elastic-worker").chmod(0o755)
        build_data["force_include"][str(package)] = "_elastic"
        build_data.update(pure_python=False, tag=f"cp310-abi3-linux_{platform.machine()}")
