"""The `elastic` command: tells the binary about this interpreter and its libtorch."""

import os
import sys
from importlib.util import find_spec


def main() -> None:
    os.environ.setdefault("ELASTIC_PYTHON", sys.executable)
    torch = find_spec("torch")
    if torch and torch.origin:
        os.environ["ELASTIC_LIBTORCH_LIB"] = os.path.join(os.path.dirname(torch.origin), "lib")
    os.execv(os.path.join(os.path.dirname(__file__), "bin", "elastic"), ["elastic", *sys.argv[1:]])
