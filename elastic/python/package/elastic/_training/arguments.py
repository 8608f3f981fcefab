"""A script's arguments, as a part of its job's identity. Only digests are stored.

An argument is *free* if a restart may change it: a path, a run name, a secret, a step count, or
something of its node.
"""

import os
import re
import shlex
from collections.abc import Iterator

from _elastic import native
from _elastic.launch import Launch

from .._base.tensors import digest

FACT = "arguments"
FLAG = re.compile(r"--?[A-Za-z]|[\w.+-]+=")
NO_PATH = re.compile(r"(?i)[-+]?[\d.]+(e[-+]?\d+)?|true|false|")
PATH_NAME = re.compile(r"(.*_)?(dir|directory|folder|path|file|root|out|output)s?")
RUN_NAME = r"(.*_)?(run|job|exp|experiment|wandb)_(name|id)|(.*_)?project(_name)?"
STEP_COUNT = r"((max|num|n|total|train|training|trainer|save|eval|log|logging|checkpointing)_)*"
STEP_COUNT += r"(step|iter|iteration|epoch)s?"
# Each node may have its own.
OF_NODE = r"(.*_)?(workers|num_proc|threads|(node|local|machine)_rank)|device"
FREE_NAME = re.compile(f"{RUN_NAME}|{STEP_COUNT}|{OF_NODE}|resume(_.*)?|overwrite_output_dir")


def record(run: Launch, steps: int) -> str:
    """The fact: `NAME:VALUE` for each argument, followed by `*` if it is free."""
    found = digests(run["job.script_args"], steps, run.home)
    return " ".join(sorted(f"{key}:{value}" for key, (_, value) in found.items()))


def changed(run: Launch, steps: int) -> list[str]:
    """The names of the arguments that make this another experiment than the stored job."""
    stored = run.stored
    if stored and FACT in stored.facts:
        old = dict(entry.split(":") for entry in stored.facts[FACT].split())
    elif stored and stored.arguments is not None and not run.is_finetune:
        whole = digests(stored.arguments, stored.steps or 0, run.home)
        old = {key: value for key, (_, value) in whole.items()}
    else:
        return []
    own, names = digests(run["job.script_args"], steps, run.home), []
    for key in own.keys() | old.keys():
        name, mine = own.get(key, ("one that is left out", "*"))
        theirs = old.get(key, "*")
        # An output folder does not look like a path until it exists.
        if mine.rstrip("*") != theirs.rstrip("*") and not mine[-1] == theirs[-1] == "*":
            names.append(name)
    return sorted(set(names))


def digests(line: str, steps: int, home: str) -> dict[str, tuple[str, str]]:
    """Each argument's name and the digest of its value, by the digest of its name."""
    found: dict[str, tuple[str, str]] = {}
    for flag, value in pairs(native.mask_secrets(shlex.split(line))):
        name = re.sub(r"[.-]", "_", flag.lstrip("-+"))
        is_free = FREE_NAME.fullmatch(name) or value in ("***", str(steps))
        mark = "*" if is_free or is_path(name, value, home) else ""
        while (key := digest(name)[:6]) in found:
            name += "+"  # A flag may be repeated.
        found[key] = flag, digest(value)[:6] + mark
    return found


def pairs(words: list[str]) -> Iterator[tuple[str, str]]:
    """Each flag with its value, which is empty for a switch. Other words are numbered."""
    position = 0
    while words:
        word = words.pop(0)
        if not FLAG.match(word):
            position += 1
            yield f"argument {position}", word
        elif "=" in word or not words or FLAG.match(words[0]):
            yield word.partition("=")[::2]
        else:
            yield word, words.pop(0)


def is_path(name: str, value: str, home: str) -> bool:
    if NO_PATH.fullmatch(value):  # As in `--drop_path 0.1`.
        return False
    is_named = PATH_NAME.fullmatch(name) or value.startswith(("/", "~")) or "://" in value
    return bool(is_named) or os.path.exists(os.path.join(home, value.partition("/")[0]))
