"""Reads a requirements.txt as a fleet's nodes will, and finds the lines that fail there."""

import os
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

NODE_PYTHON = "3.12.3"
NODE = {
    "python_version": "3.12",
    "python_full_version": NODE_PYTHON,
    "platform_machine": "x86_64",
    "extra": "",
}
OPTION = re.compile(r"(--[\w-]+|-\w)[\s=]*(.*)")
NAME = re.compile(r"[^\W_][\w-]*[^\W_]", re.ASCII)
NESTED = ("-r", "--requirement", "-c", "--constraint")
INDEXES = ("-i", "--index-url", "--extra-index-url", "-f", "--find-links")
ARCHIVES = (".whl", ".zip", ".tar.gz")


def applies(requirement: Requirement) -> bool:
    return not requirement.marker or requirement.marker.evaluate(NODE)


def is_foreign_wheel(source: str) -> bool:
    tags = re.search(r"-([\w.]+)-(\w+)-([\w.]+)\.whl(#|$)", source)
    return tags is not None and not re.fullmatch(
        r"(.*(py3|cp312).*-\w+|cp3\d+-abi3)-(any|.*linux.*x86_64)", "-".join(tags.groups()[:3])
    )


@dataclass
class Requirements:
    # What nodes get of this machine: paths and environment variables.
    copied: Collection[str] = ()
    secrets: Collection[str] = ()
    wanted: list[Requirement] = field(default_factory=list)
    constraints: list[Requirement] = field(default_factory=list)
    indexes: list[str] = field(default_factory=list)
    # The lines with each problem.
    problems: dict[str, list[str]] = field(default_factory=dict)
    seen: set[str] = field(default_factory=set)

    def read(self, file: str, is_constraint: bool = False) -> None:
        if not os.path.isfile(file) or os.path.realpath(file) in self.seen:
            return
        self.seen.add(os.path.realpath(file))
        data = Path(file).read_bytes()
        # PowerShell redirects `pip freeze` as UTF-16.
        text = data.decode("utf-16" if data[:2] == b"\xff\xfe" else "utf-8-sig", "replace")
        lines = "\n".join(re.sub(r"(^|\s)#.*", "", line) for line in text.splitlines())
        for line in filter(None, map(str.strip, lines.replace("\\\n", " ").splitlines())):
            line, *options = re.split(r"\s+(?=--)", line)
            # pip reads every option of a line that names no package.
            parts = [line, *options] if line.startswith("-") else [line]
            problems = [self.add(it, os.path.dirname(file), is_constraint) for it in parts]
            problem, line = next(filter(None, problems), None), " ".join(parts)
            if any(option.startswith("--hash") for option in options):
                problem = "has hashes, so pip refuses the wheel: export it without hashes"
            elif not set(re.findall(r"\$\{(\w+)}", line)).issubset(self.secrets):
                problem = "has a variable that the nodes lack: add a --secret"
            if problem:
                shown = re.sub(r"://[^/\s]*:[^/\s]*@", "://…@", line)
                self.problems.setdefault(f"{file} {problem}", []).append(f'"{shown}"')

    def add(self, line: str, folder: str, is_constraint: bool) -> str | None:
        """Returns the line's problem."""
        option = OPTION.fullmatch(line)
        flag, value = (option[1], option[2].strip("'\"")) if option else ("", line)
        beside = value if "://" in value else os.path.join(folder, value)
        if flag in NESTED:
            self.read(beside, is_constraint or flag in NESTED[2:])
            return self.check_source(beside)
        if flag in INDEXES:
            self.indexes.append(value)
            return self.check_source(beside if os.path.exists(beside) else value)
        if flag not in ("", "-e", "--editable"):
            return "keeps the nodes from PyPI: remove that" if flag == "--no-index" else None
        if (
            flag
            or re.match(r"[./~]|[\w+.-]+[:/]", value)
            or "@" not in value
            and value.endswith(ARCHIVES)
        ):
            value = re.split(r"\s*;\s|\[[\w,\s-]*]$", value)[0]
            # The last part of a path or URL is mostly the package's name.
            name = re.split(r"[@#]|\.git\b|-\d", re.split("/|#egg=", value.rstrip("/"))[-1])[0]
            requirement = Requirement(name if NAME.fullmatch(name) else "unnamed")
            requirement.url = value
        else:
            try:
                requirement = Requirement(value)
            except InvalidRequirement:
                return "has lines that pip cannot read, such as conda's: write NAME==VERSION"
        if not applies(requirement):
            return None
        requirement.name = canonicalize_name(requirement.name)
        (self.constraints if is_constraint else self.wanted).append(requirement)
        if requirement.url and requirement.name == "elastic-train":
            return "names another copy of elastic than --wheel: remove it"
        return self.check_source(requirement.url) if requirement.url else None

    def check_source(self, source: str) -> str | None:
        """The problem that a node has with a path or URL."""
        path = re.sub(r"^(\w+\+)?file:(//)?", "", source)
        if re.search(r"://([^/]*@)?(localhost|127\.|0\.0\.0\.0|\[::1])", source):
            return "names a server on this machine: use one that the nodes can reach"
        if re.match(r"\w+\+ssh:|git\+git@|git@", source):
            return "needs this machine's SSH key: use https"
        if source.startswith("git+http") and not re.search(r"@[0-9a-f]{7,40}\b|@v?\d", source):
            return "names no commit, so later nodes may get other code: add @COMMIT"
        if is_foreign_wheel(source):
            return "has wheels for another Python or system than the nodes' 3.12 on Linux x86-64"
        if "://" in path:
            return None
        if path.startswith(("/", "~")) or ".." in Path(os.path.normpath(path)).parts:
            return "has paths that the nodes lack: name a version, or --include a relative path"
        is_copied = any(Path(os.path.normpath(path)).is_relative_to(it) for it in self.copied)
        return None if is_copied else "names files that need an --include"
