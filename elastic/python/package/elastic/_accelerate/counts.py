"""Warns of code that divides work, or a gathered value, by the number of processes.

Outside a micro-batch, every rank has all of the data, but `num_processes` is still `devices`,
because scripts also size their schedules by it.
"""

import linecache
import re
from types import FrameType
from typing import TYPE_CHECKING

from .._base.source import is_library, place_of
from .._inspection.processes import COLLECTIVES

if TYPE_CHECKING:
    from .accelerator import Accelerator

COMPARISON = re.compile(r"num_processes\s*[<>=!]")


class ProcessCounts:
    def __init__(self, accelerator: "Accelerator") -> None:
        self.accelerator = accelerator
        # Where the current function has used each name, since the last training batch.
        self.stretch: object = None
        self.places: dict[str, str] = {}

    def note(self, name: str, caller: FrameType) -> None:
        processes, driver = self.accelerator.processes, self.accelerator._driver
        if processes.size() == 1 or processes.tape or is_library(caller):
            return
        line = linecache.getline(caller.f_code.co_filename, caller.f_lineno)
        if name == "num_processes" and COMPARISON.search(line):
            return
        stretch = caller.f_code, driver and id(driver.iterations.iteration)
        self.places = self.places if stretch == self.stretch else {}
        self.stretch = stretch
        self.places[name] = place_of(caller)
        count = self.places.get("num_processes")
        if count and count == self.places.get("process_index"):
            processes.warn_once(
                f"{count}: num_processes is {processes.devices}, but no rank may have the other "
                "values of process_index. Do not divide data or work by them: elastic divides the "
                "training data, and every rank evaluates all of the rest"
            )
        for collective in COLLECTIVES if count and driver else ():
            if collective in self.places:
                processes.warn_once(
                    f"{self.places[collective]}: outside a micro-batch, {collective} returns one "
                    f"rank's values, but num_processes at {count} is {processes.devices}. Every "
                    "rank evaluates all of the data, so take a mean, and do not divide by that"
                )
