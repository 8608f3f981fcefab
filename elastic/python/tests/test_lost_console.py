"""A script that prints trains to its end, whatever has become of the console."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import state_programs
from harness import ELASTIC, PATIENCE, SCRIPTS

PRINTS = "print('x' * 10_000, flush=True); print(1, file=sys.stderr); logging.warning('step')"
PRINTS += "; assert (sys.stdout.mode, sys.__stderr__.name) == ('w', '<stderr>')"
PLACES = {"module": "import sys", "setup": PRINTS, "main": PRINTS, "end": PRINTS}


@contextlib.contextmanager
def console(kind: str) -> Iterator[int]:
    reader, writer = os.pipe()
    with open(reader) as reading, open(writer, "w"), open("/dev/full", "w") as disk:
        if kind == "closed":
            reading.close()
        elif kind != "full_disk":
            os.set_blocking(writer, False)
            with contextlib.suppress(BlockingIOError):
                while os.write(writer, b"x"):
                    pass
            os.set_blocking(writer, kind == "unread")
        yield disk.fileno() if kind == "full_disk" else writer


def check(front_end: str, kind: str) -> None:
    program = state_programs.source(front_end, PLACES, shard=False)
    Path("train.py").write_text(program)
    Path("state_parts.py").write_text((SCRIPTS / "state_parts.py").read_text())
    command = [ELASTIC, "run", "--dump-folder=outputs", "--listen=127.0.0.1:0", "train.py"]
    with console(kind) as stream:
        done = subprocess.run(command, stdout=stream, stderr=stream, timeout=PATIENCE)
    logs = "".join(path.read_text() for path in Path().glob("outputs/nodes/*/worker-*.log"))
    assert done.returncode == 0 and "Traceback" not in logs, logs
    assert Path("outcome.json").exists()


@pytest.mark.parametrize("kind", ["closed", "unread"])
def test_a_loop_ends_without_a_console(kind: str) -> None:
    check("steps", kind)


@pytest.mark.parametrize("kind", ["closed", "unread", "unread_nonblocking", "full_disk"])
def test_campaign_every_front_end_ends_without_a_console(kind: str, monkeypatch) -> None:
    for front_end in state_programs.FRONT_ENDS:
        Path(front_end).mkdir()
        with monkeypatch.context() as patch:
            patch.chdir(front_end)
            check(front_end, kind)
