"""Queries on the script's syntax tree and bytecode. Code without a source file has no tree."""

import ast
import dis
import inspect
import linecache
import sys
import sysconfig
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FrameType, FunctionType

# Packages whose use of processes and of training state is known.
LIBRARIES = {"elastic", "_elastic", "torch", "transformers", "trl", "accelerate", "peft"}
LIBRARIES |= {"evaluate_modules"}  # The metrics that `evaluate.load` copies into its cache.
# The path of an installed module contains one of these.
INSTALLED = (sysconfig.get_path("stdlib"), "site-packages", "dist-packages")
SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
LOOPS = (ast.For, ast.While)


def package(definition: object) -> str:
    return str(getattr(definition, "__module__", "")).partition(".")[0]


def is_library(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in LIBRARIES


def script_frame() -> FrameType:
    """The innermost calling frame outside the known libraries, or else the outermost frame."""
    frame = sys._getframe(1)
    while frame.f_back and (
        is_library(frame) or frame.f_globals.get("__package__") == "safetensors"
    ):
        frame = frame.f_back
    return frame


def place_of(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


@lru_cache(64)
def parse(filename: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):
        return ast.Module([], [])


@lru_cache(256)
def enclosing(code: CodeType, line: int | None) -> list[ast.AST]:
    """The statements around a line: first its function or module, and last its own."""
    node: ast.AST = parse(code.co_filename)
    chain = [node]
    while inner := [one for one in statements(node) if spans(one, line or 0)]:
        node = inner[0]
        is_scope = isinstance(node, SCOPES) and node.name == code.co_name
        chain = [node] if is_scope else [*chain, node]
    return chain


def statements(node: ast.AST) -> Iterator[ast.stmt]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        elif isinstance(child, ast.ExceptHandler | ast.match_case):
            yield from child.body


def spans(node: ast.stmt | ast.expr, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or node.lineno)


def expects_error(frame: FrameType, error: type[Exception]) -> bool:
    """Whether the frame's statement stands directly in a block that would swallow the error."""
    line, names = frame.f_lineno, {kind.__name__ for kind in error.__mro__}
    block = enclosing(frame.f_code, line)[-2:][0]  # The parent statement, if there is one.
    if isinstance(block, ast.With):
        contexts = [item.context_expr for item in block.items]
        return any("suppress(" in ast.unparse(one) and variables(one) & names for one in contexts)
    if isinstance(block, ast.Try) and any(spans(one, line) for one in block.body):
        for handler in block.handlers:
            if handler.type is None or variables(handler.type) & names:
                return not any(isinstance(one, ast.Raise) for one in handler.body)
    return False


def conditions(frame: FrameType) -> str:
    """The text of the conditions around the frame's statement, within its function."""
    blocks = enclosing(frame.f_code, frame.f_lineno)
    return " ".join(ast.unparse(one.test) for one in blocks if isinstance(one, ast.If))


def compares_with_literal(frame: FrameType) -> bool:
    return frame.f_lasti in literal_comparisons(frame.f_code)


@lru_cache(256)
def literal_comparisons(code: CodeType) -> set[int]:
    """The offsets of the comparisons that have a literal on either side."""
    found = set()
    # For each depth of the stack, whether the value there is a literal.
    is_literal: dict[int, bool] = {}
    depth = 0
    for one in dis.get_instructions(code):
        if one.opname in ("COMPARE_OP", "CONTAINS_OP"):
            if is_literal.get(depth) or is_literal.get(depth - 1):
                found.add(one.offset)
        effect = dis.stack_effect(one.opcode, one.arg, jump=False)
        depth += effect
        if one.opname != "EXTENDED_ARG":
            written = range(depth - max(effect, 1) + 1, depth + 1)
            is_literal |= dict.fromkeys(written, one.opname in ("LOAD_CONST", "LOAD_SMALL_INT"))
    return found


def in_scope(node: ast.AST) -> Iterator[ast.AST]:
    """The descendants of `node` in evaluation order, without the bodies of nested functions."""
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr) and node.value:
        children.sort(key=lambda child: child is not node.value)
    elif isinstance(node, ast.For | ast.comprehension):
        children.sort(key=lambda child: child is not node.iter)
    elif isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
        children.sort(key=lambda child: not isinstance(child, ast.comprehension))
    for child in children:
        yield child
        if not isinstance(child, (*SCOPES, ast.Lambda)):
            yield from in_scope(child)


def variables(node: ast.AST) -> set[str]:
    return {one.id for one in ast.walk(node) if isinstance(one, ast.Name)}


def names_in(code: object) -> set[str]:
    """The attributes and globals that a code object uses."""
    if not isinstance(code, CodeType):
        return set()
    return set(code.co_names).union(*map(names_in, code.co_consts))


def names_used(*functions: object) -> set[str]:
    """The attributes and globals used by `functions` and the global functions that they call."""
    names, seen, waiting = set[str](), set[object](), list(functions)
    while waiting:
        function = waiting.pop()
        function = inspect.unwrap(getattr(function, "__func__", function))  # type: ignore[arg-type]
        if isinstance(function, FunctionType) and package(function) not in LIBRARIES:
            if function not in seen:
                seen.add(function)
                own = names_in(function.__code__)
                names |= own
                called = map(function.__globals__.get, own)
                waiting += [one for one in called if isinstance(one, FunctionType)]
    return names


def own_methods(owner: object) -> list[object]:
    """The methods that the script, and no library, defines for an object."""
    places = [owner, *(kind for kind in type(owner).__mro__ if package(kind) not in LIBRARIES)]
    members = (one for place in places for one in getattr(place, "__dict__", {}).values())
    functions = (one for one in members if inspect.isfunction(one) or inspect.ismethod(one))
    return [one for one in functions if package(one) not in LIBRARIES]


def names_of(owner: object) -> set[str]:
    return names_used(*own_methods(owner))
