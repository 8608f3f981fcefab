"""Runs the code blocks of a page of the manual, and checks that the output which it shows is real.

A block's language says what it is:

- `sh` has commands, which `bash -e` runs as they are typed.
- `text` has output. One of the page's commands must print all its lines. `…` matches any part of a
  line. Quantities, digests and the width of spaces may differ. So may the order, because a job's
  processes print concurrently.
- Any other block is a file, or a part of one.

A test names a block by words that it contains, and must run, save or skip every block.
"""

import contextlib
import os
import re
import shlex
import signal
import textwrap
from dataclasses import dataclass
from pathlib import Path

from harness import ROOT, Process

FENCE = re.compile(r"^ *```(\w*).*\n((?s:.*?))^ *```", re.MULTILINE)
# Buckets, other hosts, and the metadata service of a cloud.
REMOTE = re.compile(r"\w://|\bhost\d|preemption.notice")
NUMBER = r"-?\d+(?:[.,:]\d+)*(?:e[-+]?\d+)?"
UNIT = r"(?: ?(?:[kKMGT]i?B|[kKMGTB]|bytes|ms|s|min|h|seconds|minutes|hours)\b)?"
VARIABLE = re.compile(rf"\b[0-9a-f]{{8,}}\b|{NUMBER}{UNIT}(?: {NUMBER} ?(?:s|min)\b)?")


@dataclass
class Block:
    language: str
    text: str
    is_used: bool = False


def read_blocks(page: str) -> list[Block]:
    found = FENCE.findall((ROOT / page).read_text())
    return [Block(language, textwrap.dedent(text)) for language, text in found]


def mask(line: str) -> str:
    """Replaces what differs between two runs, or between a real model and a tiny one."""
    return VARIABLE.sub("#", " ".join(line.split()))


def missing_lines(shown: str, output: str) -> list[str]:
    real = [mask(line) for line in output.splitlines()]

    def is_real(line: str) -> bool:
        pattern = ".*".join(re.escape(part.strip()) for part in mask(line).split("…"))
        return any(re.fullmatch(pattern, candidate) for candidate in real)

    return [line for line in shown.splitlines() if line.strip(" …") and not is_real(line)]


class Page:
    """A page and the terminal of its reader.

    `substitutions` shrink the page's jobs. Each must apply to a command or a file. On leaving a
    `with` block, the page ends its processes, and then checks its blocks.
    """

    def __init__(self, path: str, substitutions: dict[str, str] | None = None) -> None:
        self.path = path
        blocks = read_blocks(path)
        self.outputs = [block.text for block in blocks if block.language == "text"]
        self.blocks = [block for block in blocks if block.language != "text"]
        for old, new in (substitutions or {}).items():
            self.substitute(old, new)
        self.shells: list[Process] = []
        self.variables = {"PWD": os.getcwd()}

    def __enter__(self) -> "Page":
        return self

    def __exit__(self, error: object, *_: object) -> None:
        self.kill_all()
        if error is None:
            self.check()

    @property
    def folder(self) -> Path:
        """The terminal's working directory."""
        return Path(self.variables["PWD"])

    def substitute(self, old: str, new: str) -> None:
        assert any(old in it.text for it in self.blocks), f"no block of {self.path} has {old!r}"
        for block in self.blocks:
            block.text = block.text.replace(old, new)

    def take(self, words: str) -> str:
        """The first unused block with these words. If all of them are used, the last."""
        found = [block for block in self.blocks if words in block.text]
        assert found, f"no block of {self.path} has {words!r}"
        block = next((it for it in found if not it.is_used), found[-1])
        block.is_used = True
        return block.text

    def skip(self, *blocks: str) -> None:
        for words in blocks:
            self.take(words)

    def save(self, name: str, *blocks: str) -> None:
        (self.folder / name).write_text("\n".join(map(self.take, blocks)))

    def patch(self, name: str, words: str) -> None:
        """Applies a `diff` block. A line `@@` separates its hunks, which need no line numbers."""
        text = (self.folder / name).read_text()
        for hunk in re.split(r"^@@.*\n", self.take(words), flags=re.MULTILINE):
            lines = hunk.splitlines(keepends=True)
            old = "".join(line[1:] for line in lines if line[0] != "+")
            new = "".join(line[1:] for line in lines if line[0] != "-")
            assert text.count(old) == 1, f"{name} must have this exactly once:\n{old}"
            text = text.replace(old, new)
        (self.folder / name).write_text(text)

    def local_commands(self, words: str) -> str:
        commands = self.take(words)
        assert not REMOTE.search(commands), f"substitute what leaves this machine in:\n{commands}"
        return commands

    def shell(self, script: str, folder: Path | str, **variables: str) -> Process:
        """Starts a script in its own process group, so that `kill_all` ends its children too."""
        command = ["setsid", "env", f"--chdir={folder}", "bash", "-ec", script]
        self.shells.append(Process(*command, **variables))
        return self.shells[-1]

    def start(self, words: str, **variables: str) -> Process:
        """Starts a block in another terminal. Later blocks follow its `cd`, but nothing else."""
        commands = self.local_commands(words)
        shell = self.shell(commands, self.folder, **self.variables | variables)
        if found := re.search(r"\bcd (\S+)", commands):
            self.variables["PWD"] = str(self.folder / found[1])
        return shell

    def run(self, words: str, code: int = 0) -> str:
        """Runs a block to its end. Its `cd` and `export` commands apply to later blocks."""
        saved = Path("variables").absolute()
        script = f"trap {shlex.quote(f'env -0 > {saved}')} EXIT\n{self.local_commands(words)}"
        output = self.shell(script, self.folder, **self.variables).finish(code)
        self.variables = dict(it.split("=", 1) for it in saved.read_text().split("\0") if it)
        return output

    def kill_all(self) -> None:
        for shell in self.shells:
            if shell.child.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(shell.child.pid, signal.SIGKILL)
                shell.child.wait()

    def check(self) -> None:
        problems = [f"its test does not use:\n{it.text}" for it in self.blocks if not it.is_used]
        outputs = [shell.output() for shell in self.shells] or [""]
        for shown in self.outputs:
            closest = min(outputs, key=lambda output: len(missing_lines(shown, output)))
            if missing := missing_lines(shown, closest):
                # One line of each kind, since a job prints hundreds of steps.
                kinds = {mask(line): line for line in closest.splitlines()}.values()
                problems.append("\n".join(["no command printed:", *missing, "Closest:", *kinds]))
        assert not problems, "\n".join(f"{self.path}: {problem}" for problem in problems)
