"""Warns of a script that would call `fit` again after its job has ended."""

import ast
import linecache
import os
from types import FrameType

from .._process import warn

PACKAGE = os.path.dirname(os.path.dirname(__file__))
ONE_CALL = "`elastic run` trains one call of fit, and a second one fails: run each as its own job"


def check_is_only_call(frame: FrameType | None) -> None:
    """Warns if a calling line of the script is in a loop, or another call of `fit` follows it."""
    # A second call fails anyway, but only after the first has trained.
    while frame and not frame.f_code.co_filename.endswith("_elastic/launch.py"):
        file, line = frame.f_code.co_filename, frame.f_lineno
        is_library, frame = "-packages/" in file or file.startswith(PACKAGE), frame.f_back
        if is_library:
            continue
        for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            body = getattr(node, "body", None)
            body = body if isinstance(body, list) else []
            for at, statement in enumerate(body):
                is_definition = isinstance(statement, ast.FunctionDef | ast.ClassDef)
                if is_definition or not statement.lineno <= line <= statement.end_lineno:
                    continue
                if isinstance(node, ast.For | ast.While) or any(map(calls_fit, body[at + 1 :])):
                    warn(f"{file}:{line}: {ONE_CALL}")
                    return


def calls_fit(statement: ast.AST) -> bool:
    calls = (node.func for node in ast.walk(statement) if isinstance(node, ast.Call))
    return any(ast.unparse(function) in ("fit", "elastic.fit") for function in calls)
