"""The `elastic` command: tells the binary about this interpreter and its libtorch."""

import os
import re
import shlex
import sys
from importlib.util import find_spec

# elastic-worker links to the libtorch of this version.
ENGINE_TORCH = "2.11"


def find_torch() -> tuple[str, str] | None:
    """Finds torch's folder and version without importing it, which would take seconds."""
    spec = find_spec("torch")
    if not spec or not spec.origin:
        return None
    folder = os.path.dirname(spec.origin)
    try:
        with open(os.path.join(folder, "version.py")) as file:
            version = re.search(r"^__version__ = .([\w.]+)", file.read(), re.MULTILINE)
    except OSError:
        return None
    return (folder, version[1]) if version else None


def main() -> None:
    os.environ.setdefault("ELASTIC_PYTHON", sys.executable)
    torch = find_torch()
    if torch and torch[1].startswith(f"{ENGINE_TORCH}."):
        os.environ["ELASTIC_LIBTORCH_LIB"] = os.path.join(torch[0], "lib")
        os.environ.pop("ELASTIC_NO_ENGINE", None)
    else:
        found = f"torch {torch[1]} is installed" if torch else "torch is not installed"
        os.environ["ELASTIC_NO_ENGINE"] = (
            f"the built-in engine needs torch {ENGINE_TORCH}, but {found}: run "
            f"`{shlex.quote(sys.executable)} -m pip install 'elastic-train[engine]'`. "
            "Python scripts and `elastic torchrun` work without it"
        )
    os.execv(os.path.join(os.path.dirname(__file__), "bin", "elastic"), ["elastic", *sys.argv[1:]])
