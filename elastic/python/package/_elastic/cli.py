"""The `elastic` command: tells the binary about this interpreter and its libtorch."""

import os
import shlex
import sys
from importlib import metadata
from pathlib import Path

from . import libtorch


def nvidia_wheels_elsewhere(torch_site: Path) -> list[Path]:
    """The folders of `sys.path` in which `import torch` finds libraries that its own site lacks."""
    found = []
    names = {file.name for file in torch_site.glob("nvidia/*/lib/*.so*")}
    for lib in (lib for site in sys.path if site for lib in Path(site).glob("nvidia/*/lib")):
        own = {file.name for file in lib.glob("*.so*")}
        # Another version of a library must not be mixed with the one that is found first.
        if own and own.isdisjoint(names):
            found.append(lib)
            names |= own
    return found if found and is_built_for_nvidia_wheels() else []


def is_built_for_nvidia_wheels() -> bool:
    """A torch from conda, or from source, must keep its own libraries."""
    try:
        return any(name.startswith("nvidia-") for name in metadata.requires("torch") or [])
    except metadata.PackageNotFoundError:
        return False


def engine_variables() -> dict[str, str]:
    """What the binary and the worker's wrapper need to start the built-in engine."""
    torch, oldest = libtorch.installed(), libtorch.BUNDLED[0]
    if not torch or libtorch.numbers(torch.release) < libtorch.numbers(oldest):
        found = f"torch {torch.version} is installed" if torch else "torch is not installed"
        return {
            "ELASTIC_NO_ENGINE": f"the built-in engine needs torch {oldest} or newer, but {found}: "
            f"run `{shlex.quote(sys.executable)} -m pip install 'torch>={oldest}'`. "
            "Python scripts and `elastic torchrun` work without it"
        }
    library = torch.bindings()
    # Only commands that need the engine run this, because it may compile.
    prepare = [sys.executable, "-I", libtorch.__file__, str(torch.folder), str(library)]
    folders = [torch.folder / "lib", *nvidia_wheels_elsewhere(torch.folder.parent)]
    return {
        "ELASTIC_LIBTORCH_LIB": os.pathsep.join(map(str, folders)),
        "ELASTIC_BINDINGS": str(library),
        "ELASTIC_PREPARE_ENGINE": shlex.join(prepare),
    }


def main() -> None:
    os.environ.setdefault("ELASTIC_PYTHON", sys.executable)
    # They may come from the command of another environment.
    for name in ("ELASTIC_NO_ENGINE", "ELASTIC_PREPARE_ENGINE"):
        os.environ.pop(name, None)
    os.environ.update(engine_variables())
    os.execv(os.path.join(os.path.dirname(__file__), "bin", "elastic"), ["elastic", *sys.argv[1:]])
