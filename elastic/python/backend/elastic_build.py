"""The wheel's build backend: maturin, plus the two programs that it would leave out.

ELASTIC_CARGO_PROFILE selects the cargo profile. LIBTORCH defaults to the installed torch.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import maturin

BIN = Path("elastic/python/package/_elastic/bin")

# A run path cannot name torch, which may be in another site-packages or behind a symlink.
WORKER = """#!/bin/sh
lib=${ELASTIC_LIBTORCH_LIB:?torch is not installed}
export LD_LIBRARY_PATH="$lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
exec "$0.bin" "$@"
"""

FIND_TORCH = """
from importlib.metadata import distribution
torch = distribution("torch")
if torch.version.startswith("2.11."):
    print(torch.locate_file("torch"))
"""

os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"


def libtorch() -> str | None:
    if "LIBTORCH" in os.environ:
        return os.environ["LIBTORCH"]
    # -E looks past pip's build isolation, which saves a download of several gigabytes.
    for flags in (["-E"], []):
        found = subprocess.run([sys.executable, *flags, "-c", FIND_TORCH], capture_output=True)
        if found.stdout:
            return os.fsdecode(found.stdout.strip())
    return None


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    return [] if libtorch() else ["torch==2.11.*"]


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    if not shutil.which("cargo"):
        sys.exit("building elastic-train needs Rust: install it from https://rustup.rs")
    os.environ["LIBTORCH"] = libtorch() or sys.exit("install torch 2.11, or set LIBTORCH")
    profile = "--profile=" + os.environ.get("ELASTIC_CARGO_PROFILE", "release")
    command = ["cargo", "build", "--locked", "--bins", "--message-format=json-render-diagnostics"]
    packages = [f"--package={name}" for name in ("elastic", "worker")]
    messages = map(json.loads, subprocess.check_output([*command, profile, *packages]).splitlines())
    built = {m["target"]["name"]: m["executable"] for m in messages if m.get("executable")}
    BIN.mkdir(exist_ok=True)
    try:
        for program, name in (("elastic", "elastic"), ("elastic-worker", "elastic-worker.bin")):
            subprocess.run(["strip", "-o", BIN / name, built[program]], check=True)
        (BIN / "elastic-worker").write_text(WORKER)
        (BIN / "elastic-worker").chmod(0o755)
        return str(maturin.build_wheel(wheel_directory, {"maturin.build-args": profile}))
    finally:
        shutil.rmtree(BIN)
