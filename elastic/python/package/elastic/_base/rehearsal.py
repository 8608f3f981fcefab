"""Records digests of a script's files and variables for `elastic chaos` (see its outputs.rs)."""

import json
import os
from contextlib import suppress
from pathlib import Path
from zlib import crc32

import torch
from torch.serialization import _is_zipfile

from _elastic import files

from .tensors import digest

FOLDER = os.environ.get("ELASTIC_REHEARSAL", "")


def is_late() -> bool:
    return bool(FOLDER) and Path(FOLDER, "late").exists()


def note_write(_: str, path: Path) -> None:
    # A Trainer records `training.steps` in this file, and `elastic chaos` changes that key.
    if path.name != "trainer_state.json":
        with open(Path(FOLDER, "written"), "ab") as journal:
            journal.write(bytes(path) + b"\0")


def write_digests(variables: dict[str, str]) -> None:
    files.flush(files.writable())
    digests = {f"variable {name}": value for name, value in variables.items()}
    with open(Path(FOLDER, "written"), "a+b") as journal:
        journal.seek(0)
        for path in filter(os.path.isfile, set(journal.read().split(b"\0"))):
            digests[f"file {os.path.relpath(path).decode(errors='replace')}"] = digest_file(path)
    Path(FOLDER, "digests.json").write_text(json.dumps(digests))


def digest_file(path: bytes) -> str:
    """Hashes a `torch.save` file by value: a restart changes which objects its pickle shares."""
    with open(path, "rb") as file:
        with suppress(Exception):
            if _is_zipfile(file):
                return digest(torch.load(os.fsdecode(path), "cpu", weights_only=True, mmap=True))
        return digest([crc32(chunk) for chunk in iter(lambda: file.read(1 << 20), b"")])
