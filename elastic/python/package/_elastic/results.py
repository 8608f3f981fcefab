"""Keeps a script's models safe: copies them to a job's bucket, and guards them in a dry run."""

import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from _elastic import files, native

if TYPE_CHECKING:
    from _elastic.launch import Launch

STARTED = time.time()
# The folder `chaos-N` of the `elastic chaos` that has started this process.
CHAOS = os.environ.get("ELASTIC_CHAOS_FOLDER", "")
# These hold the script's arguments, and so perhaps a token.
PRIVATE = ("training_args.bin", "wandb")
# What elastic itself keeps in a dump folder.
OWN = re.compile(r"(nodes|token|tb|profile_traces|checkpoint|chaos-\d+)(\..*)?")
WEIGHTS = re.compile(r".*\.(safetensors|pt|pth|ckpt|gguf|onnx)|.*model.*\.bin")
# A Trainer replaces these before the weights beside them.
DESCRIPTIONS = ("config.json", "adapter_config.json", "trainer_state.json")

# A trainer's `output_dir`, and then the other folders to which it has saved a model after training.
folders: list[Path] = []


def transfer(
    run: "Launch", source: str | Path, target: str | Path, name: str, patience: int | None = None
) -> None:
    """Copies a folder to or from a bucket. See `hub::folders::upload` for `name`.

    It retries for `patience` seconds, or else as long as the job waits for its storage.
    """
    seconds = patience or run.config["elastic"].get("storage_timeout_s")
    native.upload(str(source), str(target), name, seconds)


def link_or_copy(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)


def upload(
    run: "Launch", paths: dict[Path, Path], name: str, scratch: Path, patience: int | None = None
) -> None:
    """Copies files to the folder `name` in the job's bucket. The keys are their names there."""
    with tempfile.TemporaryDirectory(prefix=".upload-", dir=scratch) as links:
        for short, path in paths.items():
            Path(links, short).parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(path, Path(links, short))
        transfer(run, links, run["checkpoint.folder"], name, patience)


def upload_outputs(run: "Launch") -> None:
    """Copies what this process has written to `folders` into `final` in the job's bucket."""
    if not folders or run.checkpoint_folder() or run.is_finetune:
        return
    dump = Path(run.home, run["job.dump_folder"]).resolve()
    paths: dict[Path, Path] = {}
    for folder in folders:
        is_inside = folder.is_relative_to(folders[0])
        place = folder.relative_to(folders[0]) if is_inside else Path(folder.name)
        paths |= {place / path.relative_to(folder): path for path in written(folder, dump)}
    if paths:
        upload(run, paths, "final", min(paths.values()).parent)
        target = f"{run['checkpoint.folder'].rstrip('/')}/final"
        print(f"the script's results are copied to {target}", file=run.stdout, flush=True)


def written(folder: Path, dump: Path) -> Iterator[Path]:
    """The new files below `folder`, which may be the working directory or the job's `dump`."""
    for path in folder.iterdir() if folder.is_dir() else ():
        is_other = path.name in PRIVATE or re.fullmatch(r"\..*|.*\.log|checkpoint-\d+", path.name)
        if is_other or path.is_symlink() or path == dump:
            continue
        if folder == dump and OWN.fullmatch(path.name):
            continue
        if path.is_dir():
            yield from written(path, dump)
        elif path.is_file() and path.stat().st_ctime >= STARTED:
            yield path


def protect_models(run: "Launch") -> None:
    """Raises before a dry run replaces, moves or removes a model that no dry run has written."""
    if not (run.is_trial or CHAOS):
        return
    jobs = Path(CHAOS).parent if CHAOS else Path(run.home, run["job.dump_folder"])
    began = Path(CHAOS, "job.toml").stat().st_mtime if CHAOS else STARTED

    def is_users(path: Path) -> bool:
        is_model = WEIGHTS.fullmatch(path.name) or (
            path.name in DESCRIPTIONS and any(path.parent.glob("*.safetensors"))
        )
        if not (is_model and path.is_file()) or (saved := path.stat().st_mtime) >= began:
            return False
        earlier = (it for it in jobs.glob("chaos-*/job.toml") if it.stat().st_mtime <= saved)
        return not any(
            saved <= it.lstat().st_mtime for job in earlier for it in job.parent.rglob("*")
        )

    def check(_: str, path: Path) -> None:
        if found := next(filter(is_users, path.rglob("*") if path.is_dir() else [path]), None):
            raise RuntimeError(
                f"this dry run would overwrite or remove {found}: give the script another output "
                "folder, or move that model"
            )

    files.watch_writes(check)
