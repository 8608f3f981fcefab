"""Ends training when the script leaves its loop, which Python does not tell an iterator.

A `for` statement usually holds the only reference, so the iterator is finalized at that moment. If
a variable holds one too, such as a progress bar, the loop's frame is traced while its body runs.
"""

import ast
import gc
import inspect
import linecache
import os
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType, TracebackType
from typing import Any, Protocol, TypeVar

from _elastic import files

from .._base.source import LOOPS, enclosing, in_scope, variables

Item = TypeVar("Item", covariant=True)
# A call site: the `id` of a frame, and a line number.
Site = tuple[int, int]


class Training(Protocol[Item]):
    """The items of a loop, and the two ways in which it ends early."""

    @property
    def items(self) -> Iterator[Item]: ...

    def finish(self) -> None:
        """Ends training at this step."""

    def abort(self) -> None:
        """An error has left the loop, so this process takes no further part."""


def site_of(frame: FrameType) -> Site:
    return id(frame), frame.f_lineno


class Iteration(Iterator[Item]):
    def __init__(self, training: Training[Item], created: Site) -> None:
        """`created` is where the script has called elastic."""
        self.training, self.created, self.owner = training, created, id(consumer())
        self.is_open = self.has_left = False  # It is open while the loop's body runs.
        # The lines of the traced loop, and those that leave it without an exception.
        self.lines: range | None = None
        self.exits: set[int] = set()
        self.error: TracebackType | None = None
        self.kind: type = BaseException

    def __next__(self) -> Item:
        if self.has_left:
            raise RuntimeError(
                "training has ended, because the script left its loop over the steps"
            )
        frame = consumer()
        if sys.gettrace() is ignore:
            sys.settrace(None)
        self.is_open = False
        item = next(self.training.items)
        self.is_open, self.error = True, None
        if self.lines is None:
            self.find_loop(frame)
        # A debugger keeps its own trace function.
        if self.lines and id(frame) == self.owner and sys.gettrace() is None:
            frame.f_trace = self.trace
            sys.settrace(ignore)
        return item

    def find_loop(self, frame: FrameType) -> None:
        """Finds the outermost loop to trace, unless it drops the iterator or later code uses it."""
        self.lines = range(0)
        scope, *chain = enclosing(frame.f_code, frame.f_lineno)
        loop = next((node for node in chain if isinstance(node, LOOPS)), None)
        if loop is None or id(frame) != self.owner:
            return
        lines = range(loop.lineno, (loop.body[-1].end_lineno or 0) + 1)
        created_frame, created_line = self.created
        is_anonymous = created_frame == id(frame) and created_line in lines
        own = {name for source in iterated(chain[-1], frame.f_lineno) for name in sources(source)}
        if not is_anonymous and own.isdisjoint(read_later(scope, lines.stop)):
            ends = (one for one in in_scope(loop) if isinstance(one, ast.Break | ast.Return))
            self.lines, self.exits = lines, {loop.lineno, *(one.lineno for one in ends)}

    def trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        """Calls `leave` when the frame leaves the loop, with the exception that caused it."""
        if event == "exception":
            if argument[0] is not StopIteration:
                self.kind, _, self.error = argument
        elif event == "line" and frame.f_lineno in (self.lines or ()):
            is_exit = frame.f_lineno in self.exits and not is_unmatched_handler(frame, self.kind)
            self.error = None if is_exit else self.error
        else:
            frame.f_trace = None
            sys.settrace(None)
            self.leave(frame, self.error)
            return None
        return self.trace

    def close(self) -> None:
        """Like a generator's `close`. `contextlib.closing` may call it during an exception."""
        self.leave(sys._getframe(1), sys.exc_info()[2])

    def __del__(self) -> None:
        if not self.is_open or sys.is_finalizing():
            return
        try:
            self.leave(sys._getframe(), error_in_flight(sys._getframe().f_back))
        except BaseException as error:
            # Python would ignore an exception here, and run the rest of the script.
            if not isinstance(error, SystemExit):
                traceback.print_exc()
                files.complete()  # This flushes the script's files.
                os._exit(1)

    def leave(self, frame: FrameType, error: TracebackType | None) -> None:
        if self.is_open:
            self.is_open, self.has_left, self.error = False, True, None
            is_orderly = error is None or is_control_flow(error, frame)
            self.training.finish() if is_orderly else self.training.abort()


def is_unmatched_handler(frame: FrameType, kind: type) -> bool:
    """Whether the frame is at an `except X: break` that does not name this kind of exception."""
    line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
    words = re.findall(r"\w+", line.partition(":")[0])
    names = {one.__name__ for one in kind.__mro__}
    return words[:1] == ["except"] and len(words) > 1 and names.isdisjoint(words)


def ignore(*_: object) -> None:
    """The global trace function: it enables tracing, but traces no new frame."""


@contextmanager
def untraced() -> Iterator[None]:
    """Suspends tracing, which would slow down long calls in a loop body."""
    if is_traced := sys.gettrace() is ignore:
        sys.settrace(None)
    try:
        yield
    finally:
        if is_traced:
            sys.settrace(ignore)


def is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def consumer() -> FrameType:
    """The frame whose loop takes the items, through any iterators that wrap this one."""
    frame = sys._getframe(1)
    iterator_methods = ("__init__", "__iter__", "__next__")
    while frame.f_back and (is_generator(frame) or frame.f_code.co_name in iterator_methods):
        frame = frame.f_back
    return frame


def read_later(scope: ast.AST, first_line: int) -> set[str]:
    """The variables that are read from this line on, other than for an attribute."""
    nodes = list(in_scope(scope))
    owners = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    names = (node for node in nodes if isinstance(node, ast.Name) and node not in owners)
    return {one.id for one in names if one.lineno >= first_line and isinstance(one.ctx, ast.Load)}


def iterated(root: ast.AST, line: int) -> Iterator[ast.expr]:
    """The expressions that loops and `next` take items from, near one line."""
    for node in (root, *in_scope(root)):
        is_next = isinstance(node, ast.Call) and ast.unparse(node.func) in ("next", "list")
        found = [node.iter] if isinstance(node, ast.For | ast.comprehension) else []
        found += node.args[:1] if is_next else []  # type: ignore[attr-defined]
        yield from (one for one in found if one.lineno <= line + 1)


def sources(expression: ast.expr) -> set[str]:
    """The variables in `expression`, without the functions that it calls."""
    calls = (node for node in ast.walk(expression) if isinstance(node, ast.Call))
    return variables(expression) - {name for call in calls for name in variables(call.func)}


def error_in_flight(frame: FrameType | None) -> TracebackType | None:
    """The traceback of an exception that is unwinding the frame which has dropped the iterator.

    A traceback may also be that of a handled exception which the script has kept. That is assumed
    only at a statement that leaves the loop: to take an error for a `break` would end the job.
    """
    while frame:
        errors = [one for one in gc.get_referrers(frame) if isinstance(one, TracebackType)]
        # A generator that wraps the iterator gets a `GeneratorExit` at its `yield`.
        errors = [one for one in errors if not (is_generator(frame) and may_yield(one))]
        lines = exit_at(frame) if errors else range(0)
        for error in sorted(errors, key=lambda one: one.tb_lasti != one.tb_frame.f_lasti):
            if not lines or error.tb_lineno in lines or error.tb_lasti == frame.f_lasti:
                return error
        frame = frame.f_back if is_generator(frame) else None
    return None


def exit_at(frame: FrameType) -> range:
    """The lines of the `break`, `return` or `for` header that the frame is at, if it is at one."""
    statement = enclosing(frame.f_code, frame.f_lineno)[-1]
    line = linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)
    # An exception that a handler does not match is raised again on the handler's line.
    if line.lstrip().startswith(("except", "finally")):
        return range(0)
    if isinstance(statement, ast.Break | ast.Return | ast.For):
        last = statement.iter if isinstance(statement, ast.For) else statement
        return range(statement.lineno, (last.end_lineno or 0) + 1)
    return range(0)


def may_yield(error: TracebackType) -> bool:
    _, *chain = enclosing(error.tb_frame.f_code, error.tb_lineno)
    yields = ast.Yield | ast.YieldFrom
    return not chain or any(isinstance(one, yields) for one in ast.walk(chain[-1]))


def is_control_flow(error: TracebackType, frame: FrameType) -> bool:
    """Whether the error acts as a `break`: a `raise X` caught by an `except X` around the loop."""
    *_, (origin, line) = traceback.walk_tb(error)
    statement = enclosing(origin.f_code, line)[-1]
    if not isinstance(statement, ast.Raise) or statement.exc is None:
        return False
    raised = statement.exc.func if isinstance(statement.exc, ast.Call) else statement.exc
    places = [(error.tb_frame, error.tb_lineno), *traceback.walk_stack(frame)]
    around = (node for at, line in places for node in enclosing(at.f_code, line))
    return any(ast.unparse(raised) in map(ast.unparse, swallowed_by(node)) for node in around)


def swallowed_by(node: ast.AST) -> Iterator[ast.expr]:
    """The exception classes that a statement catches and does not raise again."""
    for handler in node.handlers if isinstance(node, ast.Try) else ():
        if handler.type and not any(isinstance(one, ast.Raise) for one in ast.walk(handler)):
            yield from getattr(handler.type, "elts", [handler.type])
    for item in node.items if isinstance(node, ast.With) else ():
        if isinstance(call := item.context_expr, ast.Call):
            yield from call.args if ast.unparse(call.func).endswith("suppress") else ()
