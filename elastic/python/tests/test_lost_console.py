"""The console holds up no step and no save, and at other times its reader gets everything."""

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import state_programs
from harness import ELASTIC, PATIENCE, SCRIPTS

PRINTS = "print('x' * 10_000, flush=True); print(1, file=sys.stderr); logging.warning('step')"
PRINTS += "; assert (sys.stdout.mode, sys.__stderr__.name) == ('w', '<stderr>')"
PLACES = {"module": "import sys", "setup": PRINTS, "main": PRINTS, "end": PRINTS}
RUN = [ELASTIC, "run", "--dump-folder=outputs"]


@contextlib.contextmanager
def console(kind: str) -> Iterator[int]:
    reader, writer = os.pipe()
    with open(reader) as reading, open(writer, "w"), open("/dev/full", "w") as disk:
        if kind == "closed":
            reading.close()
        yield disk.fileno() if kind == "full_disk" else writer


def check(front_end: str, kind: str) -> None:
    program = state_programs.source(front_end, PLACES, shard=False)
    Path("train.py").write_text(program)
    Path("state_parts.py").write_text((SCRIPTS / "state_parts.py").read_text())
    command = [*RUN, "--listen=127.0.0.1:0", "train.py"]
    with console(kind) as stream:
        done = subprocess.run(command, stdout=stream, stderr=stream, timeout=PATIENCE)
    logs = "".join(path.read_text() for path in Path().glob("outputs/nodes/*/worker-*.log"))
    assert done.returncode == 0 and "Traceback" not in logs, logs
    assert Path("outcome.json").exists()


def test_a_loop_ends_without_a_console() -> None:
    check("steps", "closed")


@pytest.mark.parametrize("kind", ["closed", "full_disk"])
def test_campaign_every_front_end_ends_without_a_console(kind: str, monkeypatch) -> None:
    for front_end in state_programs.FRONT_ENDS:
        Path(front_end).mkdir()
        with monkeypatch.context() as patch:
            patch.chdir(front_end)
            check(front_end, kind)


# Each call prints more than a pipe holds. The lines are equal, as a launcher's filter would notice.
LINES = 1000
FLOOD = f"""
import pathlib, sys
def flood(place, stream="stdout"):
    pathlib.Path(place).touch()
    for _ in range({LINES}):
        print(f"<{{place}}>".ljust(99), file=getattr(sys, stream))
"""
FLOODS = {
    "module": FLOOD,
    "setup": "flood('before')",
    "main": "if now == 2: flood('during')\nif now == STEPS: flood('last')",
    "end": "flood('after'); flood('errors', 'stderr')",
}
FIT_WITH_ON_END = f"""{FLOOD}
import elastic, torch
flood("before")
model = torch.nn.Linear(1, 1)
elastic.fit(
    model, torch.optim.SGD(model.parameters()), torch.ones(2, 1), lambda model, x: model(x).mean(),
    steps=3, global_batch_size=2, local_batch_size=2,
    on_step=lambda info: info.step == 2 and flood("during"), on_end=lambda: flood("last"),
)
flood("after"); flood("errors", "stderr")
"""
DROPPED = r"dropped ([\d,]+) lines \(([\d,]+) bytes\) of the script's stdout, because its reader"


def read_with_pauses(*flags: str, pause: float = 1.5, blocks: bool = True) -> None:
    """The reader stops for all of training, and for `pause` seconds at each other place."""
    reader, writer = os.pipe()
    os.set_blocking(writer, blocks)
    job = subprocess.Popen([*RUN, *flags, "train.py"], stdout=writer, stderr=writer)
    os.close(writer)
    lines = []
    with open(reader) as pipe, contextlib.ExitStack() as stack:
        stack.callback(job.kill)
        for place in ("before", "last", "after", "errors"):
            deadline = time.monotonic() + PATIENCE
            while not Path(place).exists():
                assert job.poll() is None and time.monotonic() < deadline, lines[-20:]
                time.sleep(0.05)
            time.sleep(pause if place == "last" else 1.5)
            count = 0
            while count < LINES:
                lines.append(pipe.readline())
                assert lines[-1], f"{count} lines of {place} have arrived"
                count += f"<{place}>" in lines[-1]
        output = "".join(lines) + pipe.read()
        assert job.wait() == 0, output[-2000:]
    counts = {place: output.count(f"<{place}>") for place in ("before", "last", "after", "errors")}
    assert set(counts.values()) == {LINES}, counts
    [reported] = re.findall(DROPPED, output)
    missing = LINES - output.count("<during>")
    assert missing and reported == (f"{missing:,}", f"{100 * missing:,}")


def test_only_training_drops_output_and_says_how_much() -> None:
    Path("train.py").write_text(FIT_WITH_ON_END)
    read_with_pauses("--standalone=1")


@pytest.mark.parametrize("front_end", ["accelerator", "steps", "hf"])
@pytest.mark.parametrize("blocks", [True, False])
def test_campaign_the_last_body_of_a_loop_waits_for_the_reader(front_end, blocks) -> None:
    Path("train.py").write_text(state_programs.source(front_end, FLOODS, shard=False))
    Path("state_parts.py").write_text((SCRIPTS / "state_parts.py").read_text())
    read_with_pauses("--listen=127.0.0.1:0", blocks=blocks)


def test_campaign_waiting_for_the_reader_is_no_hang() -> None:
    """`on_end` may take ten step timeouts."""
    Path("train.py").write_text(FIT_WITH_ON_END)
    read_with_pauses("--standalone=2", "--elastic.step_timeout_s=4", pause=50)


def test_results_that_a_full_disk_loses_are_counted() -> None:
    Path("train.py").write_text(FIT_WITH_ON_END.replace('flood("during")', "0"))
    with console("full_disk") as disk:
        command = [*RUN, "--listen=127.0.0.1:0", "train.py"]
        done = subprocess.run(command, stdout=disk, stderr=subprocess.PIPE, text=True)
    assert done.returncode == 0
    loss = "dropped 2,000 lines (200,000 bytes) of the script's stdout, because it could not be"
    assert f"{loss} written (No space left on device)" in done.stderr
