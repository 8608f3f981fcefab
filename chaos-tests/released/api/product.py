"""Which crates of a workspace have an API that is promised to users."""

import json
import subprocess
from pathlib import Path

from rust_syntax import Json

# Of these, only what another crate re-exports is promised.
INTERNAL = {"bench", "common", "config", "hub", "prepare"}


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
