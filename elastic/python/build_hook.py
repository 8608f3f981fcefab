"""The wheel's build hook: compiles both programs and the extension module in one cargo run.

ELASTIC_CARGO_PROFILE selects the cargo profile. LIBTORCH defaults to the installed torch if that
is 2.11. Otherwise pip fetches 2.11 for the build alone, and leaves the installed one as it is.
ELASTIC_PREBUILT names a folder of cargo's outputs to package instead. ELASTIC_MANYLINUX names a
conda environment with an older glibc and libstdc++ to link to, and ELASTIC_NEWEST_TORCH a second
torch to compile the engine's bindings for. scripts/wheel.sh sets both.
"""

import json
import os
import platform
import runpy
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ENGINE = runpy.run_path(str(Path(__file__).with_name("build_engine.py")))

# What cargo builds, and its place in the package `_elastic`.
ARTIFACTS = {
    "elastic": "bin/elastic",
    "libelastic_native.so": "native.abi3.so",
}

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


def build(linker: Path | None = None) -> Path:
    """Returns the folder of cargo's outputs. `linker` is a `cc` to link them with again."""
    if folder := os.environ.get("ELASTIC_PREBUILT"):
        return Path(folder).absolute()
    commit = subprocess.check_output(["sh", "scripts/commit.sh"], text=True)
    os.environ["ELASTIC_COMMIT"] = commit.strip()
    profile = "--profile=" + os.environ.get("ELASTIC_CARGO_PROFILE", "release")
    command = ["cargo", "build", "--locked", "--message-format=json-render-diagnostics", profile]
    command += [f"--package={name}" for name in ("elastic", "worker", "python")]
    messages = map(json.loads, subprocess.check_output(command).splitlines())
    built = {Path(path).name: Path(path) for m in messages for path in m.get("filenames", [])}
    if linker:
        # Cargo links a missing output again, and does not notice another `cc` on the path.
        for output in (built[name] for name in ARTIFACTS):
            for original in list(filter(output.samefile, (output.parent / "deps").iterdir())):
                original.unlink()
        env = os.environ | {"PATH": f"{linker.parent}:{os.environ['PATH']}"}
        subprocess.run(command, stdout=subprocess.DEVNULL, env=env, check=True)
    return built["elastic"].parent


def fill(package: Path, scratch: Path) -> None:
    """Builds the programs, the extension module and the bindings into `package`."""
    if not shutil.which("cargo"):
        sys.exit("building elastic-train needs Rust: install it from https://rustup.rs")
    os.environ["LIBTORCH"] = libtorch() or sys.exit("install torch 2.11, or set LIBTORCH")
    torches = [
        Path(os.environ[it]) for it in ("LIBTORCH", "ELASTIC_NEWEST_TORCH") if it in os.environ
    ]
    programs = build()
    (package / "bin").mkdir()
    engine = ENGINE["Engine"](programs, torches, package, scratch)
    engine.compile()
    is_linked = False
    if prefix := os.environ.get("ELASTIC_MANYLINUX"):
        linker = write_linker(Path(prefix), scratch)
        try:
            engine.link(str(linker))
            build(linker)
            is_linked = True
        except subprocess.CalledProcessError:
            print("cannot link to the older glibc: the wheel needs this machine's", file=sys.stderr)
            build()
    if not is_linked:
        engine.link("cc")
    for name, place in ARTIFACTS.items():
        # The stacks of hangs and crashes need the symbols.
        subprocess.run(["strip", "-g", "-o", package / place, programs / name], check=True)
        # It names a folder of the build, which anyone may own on another machine.
        subprocess.run(["patchelf", "--remove-rpath", package / place], check=True)


def write_linker(prefix: Path, folder: Path) -> Path:
    """Writes a `cc` that links to the libraries of a conda environment."""
    root, shim = prefix / "x86_64-conda-linux-gnu/sysroot", folder / "manylinux.o"
    source = Path(__file__).with_name("manylinux.cpp")
    subprocess.run(["c++", "-std=c++2a", "-O2", "-fPIC", "-c", source, "-o", shim], check=True)
    # -B selects the start-up files, which must be those of the same glibc.
    flags = [f"--sysroot={root}", f"-B{root}/usr/lib64", f"-L{root}/usr/lib64", f"-L{prefix}/lib"]
    # This machine's libgcc_s needs its own glibc, but is not shipped.
    linker = shlex.join([shutil.which("cc") or "cc", *flags, "-Wl,--allow-shlib-undefined"])
    (folder / "cc").write_text(
        f'#!/bin/sh\ncase "$*" in *-lstdc++*) set -- {shlex.quote(str(shim))} "$@" ;; esac\n'
        f'exec {linker} "$@"\n'
    )
    (folder / "cc").chmod(0o755)
    return folder / "cc"


class Hook(BuildHookInterface):  # type: ignore[misc]
    def dependencies(self) -> list[str]:
        return [] if libtorch() else ["torch==2.11.*"]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            sys.exit("elastic-train cannot be installed as editable: leave out -e")
        self.staging = tempfile.TemporaryDirectory()
        package = Path(self.staging.name)
        with tempfile.TemporaryDirectory() as scratch:
            fill(package, Path(scratch))
        build_data["force_include"][str(package)] = "_elastic"
        build_data.update(pure_python=False, tag=f"cp310-abi3-linux_{platform.machine()}")
