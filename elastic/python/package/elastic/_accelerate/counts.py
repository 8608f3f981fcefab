"""Finds code that relies on the number of processes, or on a rank's number of iterations.

Outside a micro-batch, every rank has all of the data, but `num_processes` is still `devices`,
because scripts also size their schedules by it. So dividing work or a gathered value is a mistake.
"""

import ast
import linecache
import re
from types import FrameType
from typing import TYPE_CHECKING

from .._base.division import may_divide
from .._base.source import LOOPS, enclosing, in_scope, is_library, place_of, variables
from .._inspection.processes import COLLECTIVES

if TYPE_CHECKING:
    from .accelerator import Accelerator

COMPARISON = re.compile(r"num_processes\s*[<>=!]")
# What an assignment or a call changes, if its values decide the update.
SETTINGS = re.compile(r".*(group|\bg|\bpg)\w*(\[.*\])?\['(lr|weight_decay|momentum)'\]")
ARITHMETIC = re.compile(r"min|max|abs|pow|int|float|math\.\w+|get_lr")
UPDATES = re.compile(
    r".*(accelerator\.backward|sched\w*\.step(_update)?|\b(adjust|set)_(lr|learning_rate))"
)


class ProcessCounts:
    def __init__(self, accelerator: "Accelerator") -> None:
        self.accelerator = accelerator
        # The function and iteration of the last `note`, and the line that used each name there.
        self.scope: object = None
        self.places: dict[str, str] = {}

    def note(self, name: str, caller: FrameType) -> None:
        """Records a use of `num_processes`, `process_index` or one of `COLLECTIVES`."""
        processes = self.accelerator.processes
        driver = self.accelerator._driver
        # `tape` is set only during a micro-batch.
        if processes.size() == 1 or processes.tape or is_library(caller):
            return
        if name == "process_index" and not may_divide(caller, processes.rank is None):
            return
        line = linecache.getline(caller.f_code.co_filename, caller.f_lineno)
        if name == "num_processes" and COMPARISON.search(line):
            return
        scope = caller.f_code, driver and id(driver.iterations.iteration)
        self.places = self.places if scope == self.scope else {}
        self.scope = scope
        self.places[name] = place_of(caller)
        place = self.places.get("num_processes")
        if place and place == self.places.get("process_index"):
            processes.warn_once(
                f"{place}: num_processes is {processes.devices}, but no rank may have the other "
                "values of process_index. Do not divide data or work by them: elastic divides the "
                "training data, and every rank evaluates all of the rest"
            )
        for collective in COLLECTIVES if place and driver else ():
            if collective in self.places:
                processes.warn_once(
                    f"{self.places[collective]}: outside a micro-batch, {collective} returns one "
                    f"rank's values, but num_processes at {place} is {processes.devices}. Every "
                    "rank evaluates all of the data, so take a mean, and do not divide by that"
                )


def used_index(frame: FrameType) -> str | None:
    """The index variable of `enumerate` in the frame's innermost loop, if the loop uses it."""
    loops = [one for one in enclosing(frame.f_code, frame.f_lineno) if isinstance(one, LOOPS)]
    loop = loops[-1] if loops else None
    if not (isinstance(loop, ast.For) and isinstance(loop.target, ast.Tuple)):
        return None
    index = ast.unparse(loop.target.elts[0])
    is_used = any(index in variables(statement) for statement in loop.body)
    if not (is_used and "enumerate(" in ast.unparse(loop.iter)):
        return None
    if line := decided_by(index, loop):
        raise ValueError(
            f"{frame.f_code.co_filename}:{line}: the update depends on {index}, which counts the "
            "iterations of one rank, and so changes with the number of nodes and with a restart: "
            "use accelerator.completed_steps"
        )
    return index


def decided_by(index: str, loop: ast.For) -> int | None:
    """The line where a value that comes from the index reaches the loss or the learning rate."""
    derived = {index}
    for node in in_scope(ast.Module(loop.body, [])):
        if isinstance(node, ast.Assign | ast.AugAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if not follows(node.value, derived):
                derived -= variables(target) if isinstance(node, ast.Assign) else set()
            elif SETTINGS.fullmatch(ast.unparse(target)):
                return node.lineno
            elif isinstance(target, ast.Name):
                derived.add(target.id)
        elif isinstance(node, ast.For):
            derived -= variables(node.target)
        elif isinstance(node, ast.Call) and UPDATES.fullmatch(ast.unparse(node.func)):
            if any(follows(one, derived) for one in node.args):
                return node.lineno
    return None


def follows(value: ast.AST, names: set[str]) -> bool:
    """Whether arithmetic computes the value from these variables. Other calls may only log them."""
    if isinstance(value, ast.Call) and ARITHMETIC.fullmatch(ast.unparse(value.func)):
        return any(follows(one, names) for one in value.args)
    if isinstance(value, ast.BinOp | ast.UnaryOp):
        return any(follows(one, names) for one in ast.iter_child_nodes(value))
    return isinstance(value, ast.Name) and value.id in names
