"""Builds the releases' Python packages from git, once, and prints their folders.

They train under plain `python`: they have the extension module, but not the programs. They are kept
in DEPS, which is `.deps` by default.
"""

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

# Those that have `elastic.steps` and run the trainer's own loop.
RELEASES = ["987d6b15", "f358a09f", "f820014b", "19da8548", "7d581d30", "0844922c"]
ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / os.environ.get("DEPS", ".deps") / "released"
# Tiny models train no faster in an optimized build. The flags override each crate's own level.
UNOPTIMIZED = {
    "CARGO_INCREMENTAL": "0",
    "CARGO_PROFILE_DEV_OPT_LEVEL": "0",
    "RUSTFLAGS": "-C opt-level=0 -C debug-assertions=off",
    "RUSTC_WRAPPER": "",
    "PYO3_NO_PYTHON": "1",
}


def build(commit: str, destination: Path, target: Path) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode:
        sys.exit(f"{ROOT} lacks the commit {commit}: use a clone with the whole history")
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        source = Path(folder)
        # With the commit's old file times, cargo would reuse the previous release's crates.
        subprocess.run(["tar", "-x", "--touch"], input=archive.stdout, cwd=source, check=True)
        env = os.environ | UNOPTIMIZED | {"CARGO_TARGET_DIR": str(target), "ELASTIC_COMMIT": commit}
        command = ["cargo", "build", "--locked", "--package=python"]
        subprocess.run(command, cwd=source, env=env, check=True)
        package = source / "elastic/python/package"
        shutil.copy(target / "debug/libelastic_native.so", package / "_elastic/native.abi3.so")
        package.rename(destination)


def main() -> None:
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock, tempfile.TemporaryDirectory(dir=CACHE) as target:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for commit in RELEASES:
            if not (CACHE / commit).exists():
                build(commit, CACHE / commit, Path(target))
            print(CACHE / commit)


if __name__ == "__main__":
    main()
