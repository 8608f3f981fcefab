"""needs.py SCRIPT REQUIREMENTS [ARGUMENT...]: prints what a script would lack on a new machine.

`elastic init --spot` refuses that. This reads the source, so it misses paths that are computed.
"""

import ast
import contextlib
import json
import os
import re
import sys
from importlib import metadata
from pathlib import Path

from .requirements import Requirements

# Each node installs these.
WHEEL = ("elastic-train", "torch", "numpy")
# Packages that are loaded without an import: by the package that needs them, and a name in it.
IMPLIED = {("transformers", "Trainer"): "accelerate"}
# A folder whose name starts like this is probably the output of an earlier run.
OUTPUTS = ("out", "checkpoint", "log", "result", "run", "save")
# Every machine has its own.
SYSTEM = {("/", name) for name in ("bin", "etc", "proc", "sys")}


def name_of(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement.strip())[0]).lower()


def installed_by(requirements: list[str]) -> set[str]:
    """These packages, and those that their versions on this machine depend on."""
    seen: set[str] = set()
    while requirements:
        line = requirements.pop()
        if name_of(line) and line not in seen:
            seen.add(line)
            extras = set(re.findall(r"[\w-]+", "".join(re.findall(r"\[(.*?)]", line))))
            with contextlib.suppress(metadata.PackageNotFoundError):
                for other in metadata.requires(name_of(line)) or []:
                    needed = re.findall(r"extra *== *.([\w-]+)", other)
                    requirements += [other] if not needed or extras.intersection(needed) else []
    return set(map(name_of, seen))


def is_input(path: str) -> bool:
    parts = Path(path).parts
    if parts[:2] in SYSTEM or parts == ("/", "dev", "shm"):
        return False
    is_data = len(parts) > 2 * os.path.isabs(path) and not any(
        it.startswith(OUTPUTS) for it in parts
    )
    if not (os.path.isdir(path) and is_data and parts[-1] != ".."):
        return os.path.isfile(path)
    # An empty folder is an output, which the script may have created while it was planned.
    return any(files for _, _, files in os.walk(path))


def main(script: str, requirements: str, *arguments: str) -> None:
    folder = os.path.dirname(script)
    modules: set[str] = set()
    paths: dict[str, str] = {}
    files = [script]
    # The list grows by the modules beside the script.
    for file in files:
        source = Path(file).read_bytes()
        texts = [it.split("=", 1)[-1] for it in arguments] if file == script else []
        imported = []
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                imported += [alias.name.split(".")[0] for alias in node.names]
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                imported.append(node.module.split(".")[0])
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value:
                texts.append(node.value)
        for (module, name), package in IMPLIED.items():
            if module in imported and name.encode() in source:
                modules.add(package)
        for module in imported:
            own = os.path.join(folder, module)
            if os.path.isfile(f"{own}.py"):
                paths.setdefault(os.path.normpath(f"{own}.py"), file)
                files += [f"{own}.py"] if f"{own}.py" not in files else []
            elif os.path.isfile(os.path.join(own, "__init__.py")):
                paths.setdefault(os.path.normpath(own), file)
            else:
                modules.add(module)
        for text in texts:
            if found := next(filter(is_input, [os.path.join(folder, text), text]), None):
                paths.setdefault(os.path.normpath(found), file)
    named = Requirements()
    named.read(requirements)
    installed = installed_by([*WHEEL, *map(str, named.wanted)])
    providers = metadata.packages_distributions()
    choices = [list(map(name_of, providers[it])) for it in modules if it in providers]
    missing = {names[0] for names in choices if installed.isdisjoint(names)}
    imports = sorted(name for names in choices for name in names)
    print(json.dumps({"imports": imports, "packages": sorted(missing), "paths": paths}))


if __name__ == "__main__":
    main(*sys.argv[1:])
