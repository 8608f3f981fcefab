"""The `elastic` command: tells the binary about this interpreter and its libtorch."""

import os
import shlex
import sys
from importlib import metadata
from pathlib import Path

from . import libtorch


def nvidia_wheels_elsewhere(torch_site: Path) -> list[Path]:
    """The libraries that `import torch` finds in other folders of `sys.path` than its own."""
    sites = (
        Path(site) for site in sys.path if site and Path(site).resolve() != torch_site.resolve()
    )
    found = [lib for site in sites for lib in sorted(site.glob("nvidia/*/lib"))]
    # A torch that was not built for these wheels must keep its own libraries.
    if found and any(it.startswith("nvidia-") for it in metadata.requires("torch") or []):
        return found
    return []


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
