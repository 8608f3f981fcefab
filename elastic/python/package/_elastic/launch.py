"""Runs the user's script for `elastic run`."""

import os
import runpy
import shlex
import sys
import traceback
from dataclasses import dataclass
from typing import Any, TextIO

from _elastic import native


@dataclass
class Launch:
    """How `elastic run` started this process."""

    config: dict[str, dict[str, Any]]
    # Keys that override the arguments of `fit`.
    overrides: list[str]
    stdout: TextIO
    stderr: TextIO
    # None while the script is only asked to describe its job.
    worker: native.Worker | None = None

    def __getitem__(self, key: str) -> Any:
        section, name = key.split(".")
        return self.config[section][name]


current: Launch | None = None


def run_script(launch: Launch) -> None:
    global current
    current = launch
    script = launch["job.script"]
    sys.argv = [script, *shlex.split(launch["job.script_args"])]
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = os.path.dirname(os.path.realpath(script))
    try:
        runpy.run_path(script, run_name="__main__")
    except Exception as error:
        frames = error.__traceback__
        while frames and frames.tb_frame.f_code.co_filename != script:
            frames = frames.tb_next
        traceback.print_exception(type(error), error, frames)
        sys.exit(1)
