"""Describes a job to `elastic run`: runs the script up to `fit`, which prints its config keys."""

import json
import os
import sys
from typing import Any, NoReturn

from _elastic import console
from _elastic.files import watch_writes
from _elastic.imports import when_imported
from _elastic.launch import Launch, Stored, clean_up, run_script
from _elastic.unprotected import stop_at_first_update

# transformers and PEFT open their safetensors unseen, but also read a `config.json`.
MODEL_FILES = (
    ".pt",
    ".pth",
    ".ckpt",
    ".tar",
    ".bin",
    ".pkl",
    ".npz",
    ".safetensors",
    "config.json",
)
MAX_LOADED = 64


def note_load(event: str, details: tuple[Any, ...]) -> None:
    if event == "open" and isinstance(details[0], str | os.PathLike):
        path, writes = str(details[0]), details[2] & (os.O_WRONLY | os.O_RDWR)
        is_model = path.endswith(MODEL_FILES) and "/snapshots/" not in path  # The hub's cache.
        if is_model and not writes and len(launch.loaded) < MAX_LOADED:
            launch.loaded.add(os.path.abspath(path))


def note_safetensors(module: Any) -> None:
    """`load_file` opens its file in native code, which raises no audit event."""
    load = module.load_file

    def load_file(filename: Any, *args: Any, **kwargs: Any) -> Any:
        note_load("open", (filename, "r", os.O_RDONLY))
        return load(filename, *args, **kwargs)

    module.load_file = load_file


def repeat(facts: dict[str, str]) -> NoReturn:
    clean_up()
    os.dup2(answer.fileno(), 1)
    os.chdir(launch.home)
    words = ["-u", "-m", "_elastic.describe", json.dumps([*request, facts]), *flags]
    os.execve(sys.executable, [sys.executable, *words], environment)


if __name__ == "__main__":
    request, flags, environment = json.loads(sys.argv[1]), sys.argv[2:], dict(os.environ)
    config, overrides, stored, *first = json.loads(sys.argv[1])
    answer = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # The script's own output must not mix with the answer.
    console.protect_standard_streams(user_stderr_fd=2)
    console.waits = True
    # `elastic run` reads until the pipe closes.
    os.register_at_fork(after_in_child=answer.close)
    launch = Launch(config, overrides, answer, sys.stderr)
    if first:
        (launch.first_facts,) = first
    else:
        launch.repeat = repeat
        print(file=answer, flush=True)  # The blank line shows that the package has loaded.
    seen = launch.overwrites
    watch_writes(lambda event, path: len(seen) < 10_000 and seen.setdefault(path, event))
    sys.addaudithook(note_load)
    when_imported("safetensors.torch", note_safetensors)
    launch.stored = stored and Stored(**stored)
    launch.is_dry_run, launch.is_trial = "--dry-run" in flags, bool(flags)
    if launch.is_dry_run and launch.is_finetune:
        config["elastic"]["device"] = "cpu"
    stop_at_first_update(launch)
    if run_script(launch):
        sys.exit(1)
