"""The `elastic` command: tells the binary about this interpreter and its libtorch."""

import os
import shlex
import sys

from . import libtorch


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
    return {
        "ELASTIC_LIBTORCH_LIB": str(torch.folder / "lib"),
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
