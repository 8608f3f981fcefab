"""Which crates of a workspace have an API that is promised to users, and what that API is."""

import json
import os
import subprocess
import tempfile
from pathlib import Path

from rust_syntax import Json

# Of these, only what another crate re-exports is promised.
INTERNAL = {"appender", "bench", "common", "config", "hub", "prepare", "script_export"}
# These are internal too. Their items are known by their paths in the crate that re-exports them.
HOMES = {"job_types": "job", "layouts": "job"}
HERE = Path(__file__).resolve().parent
FORMAT_VERSION = 57
# As a variable of cargo's, RUSTC_BOOTSTRAP would rebuild the dependencies.
RUSTDOC = """#!/bin/sh
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format json \\
    --document-hidden-items --cap-lints allow
"""


class OtherFormat(Exception):
    """rustdoc's JSON is not stable, so only one Rust version will do."""


def metadata(folder: Path) -> Json:
    command = ["cargo", "metadata", "--no-deps", "--format-version=1"]
    workspace: Json = json.loads(subprocess.check_output(command, cwd=folder))
    return workspace


def libraries(workspace: Json) -> dict[str, str]:
    """The name of each Rust library outside the tests and examples, by its root file."""
    exempt = [Path(workspace["workspace_root"], folder) for folder in ("chaos-tests", "examples")]
    return {
        target["src_path"]: target["name"]
        for package in workspace["packages"]
        for target in package["targets"]
        if "lib" in target["kind"] and not any(map(Path(target["src_path"]).is_relative_to, exempt))
    }


def document(source: Path) -> list[Path]:
    """Writes rustdoc's JSON for the product's libraries, and returns the files."""
    workspace = metadata(source)
    with tempfile.TemporaryDirectory() as folder:
        rustdoc = Path(folder, "rustdoc")
        rustdoc.write_text(RUSTDOC)
        rustdoc.chmod(0o755)
        command = ["cargo", "doc", "--quiet", "--release", "--workspace", "--lib", "--no-deps"]
        command += ["--exclude=released-api", "--exclude=chaos-tests", "--exclude=gpu-tests"]
        subprocess.run(command, cwd=source, env=os.environ | {"RUSTDOC": str(rustdoc)}, check=True)
    names = libraries(workspace).values()
    return [Path(workspace["target_directory"], "doc", f"{name}.json") for name in names]


def load(files: list[Path]) -> dict[str, Json]:
    """rustdoc's JSON by crate."""
    crates = {file.stem: json.loads(file.read_text()) for file in sorted(files)}
    if versions := {crate["format_version"] for crate in crates.values()} - {FORMAT_VERSION}:
        raise OtherFormat(f"rustdoc wrote format {versions}, not {FORMAT_VERSION}: use Rust 1.95")
    return crates


def recorded_lines(without: Path | None = None) -> set[str]:
    """The lines of the releases' fixtures. Each check ends in a comment with its label."""
    files = [file for file in (HERE / "src").glob("*.rs") if file != without]
    return {line for file in files for line in file.read_text().splitlines()}
