"""The test double of `python` behaves as the real interpreter does."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

PYTHON = os.environ.get("ELASTIC_TEST_PYTHON", sys.executable)
# It asks for a fork, without the cost of the import in the real interpreter.
HEAD = "import atexit, os, sys, time\nif False:\n    import torch\n"

pytestmark = pytest.mark.skipif(
    not Path(PYTHON).with_name("socket").exists() or bool(os.getenv("ELASTIC_TEST_COLD")),
    reason="run.sh has started no server",
)


def start(*words: str, env: dict[str, str] | None = None, **options: Any) -> subprocess.Popen[str]:
    options |= dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen([PYTHON, *words], env=os.environ | (env or {}), text=True, **options)


def output(code: str, **env: str) -> str:
    return start("-c", HEAD + code, env=env).communicate()[0].strip()


@pytest.mark.parametrize(
    ("how", "end"),
    [
        ("script.py", "1 / 0"),
        ("script.py", "sys.exit('why')"),
        ("script.py", "raise KeyboardInterrupt"),
        ("-u -B script.py", "os.kill(os.getpid(), 15)"),
        ("-c", "sys.exit(3)"),
    ],
)
def test_a_fork_starts_and_ends_as_python_does(how: str, end: str, tmp_path: Path) -> None:
    code = f"""{HEAD}import tempfile, threading
print(__name__, sys.argv, sys.path, input(), os.getcwd(), os.umask(0), tempfile.gettempdir())
print(os.listdir("/proc/self/fd"), os.getppid(), threading.main_thread().native_id - os.getpid())
atexit.register(print, "at exit")
unclosed = open(int(sys.argv[1]), "w")
unclosed.write("flushed")
{end}
"""
    (tmp_path / "script.py").write_text(code)
    words, results = [how, code] if how == "-c" else how.split(), []
    for cold in ("", "1"):
        env = {"ELASTIC_TEST_COLD": cold, "TMPDIR": str(tmp_path), "PYTHONPATH": "a:/b"}
        with open(tmp_path / "file", "w") as file:
            fd = file.fileno()
            child = start(*words, str(fd), "", env=env, cwd=tmp_path, umask=0o27, pass_fds=[fd])
        results.append((child.communicate("in"), child.wait(), (tmp_path / "file").read_text()))
    assert results[0] == results[1]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_ends_the_fork_and_what_it_started(number: int) -> None:
    child = start("-u", "-c", HEAD + "os.system('setsid sleep 600 &'); print(); time.sleep(600)")
    assert child.stdout and child.stdout.readline()
    child.send_signal(number)
    # Both hold the pipes open.
    child.communicate(timeout=60)
    assert child.returncode == -number


def test_the_real_interpreter_runs_where_a_fork_would_differ(tmp_path: Path) -> None:
    forked = "print('torch' in sys.modules)"
    assert output(forked, PYTHONPATH=str(tmp_path)) == "True"
    (tmp_path / "numpy.py").touch()
    assert output(forked, PYTHONPATH=str(tmp_path)) == "False"
    for name in ("ELASTIC_TEST_COLD", "PYTHONHASHSEED", "LD_LIBRARY_PATH"):
        assert output(forked, **{name: "1"}) == "False"


def test_each_fork_has_its_own_seeds_and_cost(tmp_path: Path) -> None:
    draw = "import numpy, random, torch\n"
    draw += "print(numpy.random.rand(), random.random(), torch.initial_seed())"
    env = {"ELASTIC_TEST_COSTS": str(tmp_path / "costs"), "ELASTIC_TEST_NAME": "draws"}
    assert len({number for _ in range(2) for number in output(draw, **env).split()}) == 6
    assert (tmp_path / "costs").read_text().count("draws\t") == 2
