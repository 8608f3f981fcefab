"""Prints `CRATE TEST_FILTER` for the tests near what differs from a commit, for `make quick`."""

import json
import subprocess
import sys
from pathlib import Path

SUITE = Path("chaos-tests/tests/suite")


def output(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def selection(path: Path, crates: dict[Path, str]) -> str | None:
    """The unit tests of the file's crate, or the file's own tests if it is a test module."""
    folder = next((parent for parent in path.parents if parent in crates), None)
    if folder is None or path.suffix == ".md":
        return None
    crate, parts = crates[folder], path.relative_to(folder).with_suffix("").parts
    if crate == "python":
        return "chaos-tests test(/^python::/)"
    if parts[0] == "tests" and len(parts) > 2 and parts[2] != "main":
        return f"{crate} package({crate}) & test(/^{parts[2]}::/)"
    if path.is_relative_to(SUITE) or parts[0] != "tests":
        return f"{crate} package({crate}) & kind(lib)"
    return f"{crate} package({crate}) & kind(test)"


def main(base: str) -> None:
    metadata = json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1"))
    root = metadata["workspace_root"]
    crates = {
        Path(package["manifest_path"]).parent.relative_to(root): package["name"]
        for package in metadata["packages"]
    }
    changed = output("git", "diff", "-z", "--name-only", base, "--")
    changed += output("git", "ls-files", "-z", "--others", "--exclude-standard")
    selections = {selection(Path(name), crates) for name in changed.split("\0") if name}
    for line in sorted(filter(None, selections)):
        print(line)


if __name__ == "__main__":
    try:
        main(sys.argv[1])
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)
