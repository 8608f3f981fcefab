"""Lets a job start from an adapter, by merging that into its base model first."""

import fcntl
import hashlib
import json
import shutil
import subprocess
import sys
from pathlib import Path

from _elastic import launch

from .._examples import PROGRAM


def is_adapter(name: str) -> bool:
    return Path(name, "adapter_config.json").exists() and not Path(name, "config.json").exists()


def with_weights(adapter: str) -> tuple[str, str | None]:
    """The name and revision of the merged model. A dry run needs only the base model's shapes."""
    run, config = launch.current, Path(adapter, "adapter_config.json").read_bytes()
    if run and run.is_dry_run:
        base = json.loads(config)
        return base["base_model_name_or_path"], base.get("revision")
    digest = hashlib.sha256(config)
    for file in sorted(Path(adapter).glob("adapter_model.*")):
        digest.update(file.read_bytes())
    # The new adapter names this folder as its base, so it belongs with the job and not in a cache.
    home = Path(run.home, run["job.dump_folder"]) if run else Path(adapter).absolute().parent
    folder = home / f"base-{digest.hexdigest()[:12]}"
    home.mkdir(parents=True, exist_ok=True)
    with open(home / ".base.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            merge(adapter, folder)
    return str(folder), None


def merge(adapter: str, folder: Path) -> None:
    said = launch.current.stderr if launch.current else sys.stderr
    print(f"elastic: merging the adapter {adapter} into {folder}", file=said, flush=True)
    scratch = folder.with_name(".base.partial")
    shutil.rmtree(scratch, ignore_errors=True)
    command = [str(PROGRAM), "ckpt", "to-hf", adapter, str(scratch)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ValueError(f"cannot merge the adapter {adapter}: {done.stderr.strip()}")
    scratch.rename(folder)
