"""Reads from the script's source which names may guard a set-up, as in `if not done:`."""

import ast
import sys
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from .._base.source import parse
from .nodes import attributes_of, is_own
from .walk import Change


def is_guard(change: Change) -> bool:
    """Whether an `if` may run only until this slot changes. Without its source, one may."""
    source = own_source()
    names = set(change.path[1:][-2:])  # The source may name only the dict that holds the slot.
    return change.old is True or bool(names & source.guards) or not names & source.used


def name_of(node: ast.AST | None) -> str | None:
    """The variable, attribute, key or function whose value the expression is."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name) | ast.Constant(str(name)):
            return name
        case ast.Call(ast.Name("getattr" | "hasattr"), [_, key, *_]):
            return name_of(key)
        case ast.Subscript(holder, key) | ast.Call(ast.Attribute(holder, "get"), [key, *_]):
            return name_of(key if isinstance(key, ast.Constant) else holder)
        case ast.Call(inner) | ast.Lambda(_, inner):
            return name_of(inner)
    return None


def tested(test: ast.AST | None, is_negated: bool = False) -> Iterator[tuple[str, bool]]:
    """The names that a condition tests, each with whether it asks for "not yet"."""
    match test:
        case ast.UnaryOp(ast.Not(), operand):
            yield from tested(operand, not is_negated)
        case ast.Compare(left, [operator], [ast.Constant(None | False | "" | 0 | 1 | 2)]):
            is_below = isinstance(operator, ast.Eq | ast.Is | ast.Lt | ast.LtE)
            yield from tested(left, is_negated != is_below)
        case ast.Compare(left, [operator, *_], others):
            for part in (left, *others):
                yield from tested(part, isinstance(operator, ast.NotIn))
        case ast.BoolOp() | ast.Lambda():
            for child in ast.iter_child_nodes(test):
                yield from tested(child, is_negated)
        case _ if name := name_of(test):
            yield name, is_negated


def aliases(tree: ast.AST) -> Iterator[tuple[str | None, ast.AST | None]]:
    """Each alias or helper function, with an expression that gives its value."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign):
            yield name_of(node.targets[0]), node.value
        elif isinstance(node, ast.FunctionDef) and isinstance(node.body[-1], ast.Return):
            yield node.name, node.body[-1].value


def guard_names(tree: ast.AST) -> set[str | None]:
    guards: set[str | None] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.If):
            # After an early exit, the code that follows runs while the condition is false.
            names = tested(node.test, isinstance(node.body[-1], ast.Return | ast.Continue))
            stores = (one for one in ast.walk(node) if type(vars(one).get("ctx")) is ast.Store)
            assigned = set(map(name_of, stores))
            guards |= {name for name, negated in names if negated or name in assigned}
    for alias, value in aliases(tree):
        guards |= {name for name, negated in tested(value) if negated}
        if alias in guards:
            guards |= {name_of(value)} - {None}
    return guards


def deciding_names(tree: ast.AST) -> set[str | None]:
    """The names that the script compares, tests, or passes to a function of its own."""
    functions = {one.name for one in ast.walk(tree) if isinstance(one, ast.FunctionDef)}
    names: set[str | None] = set()
    for node in ast.walk(tree):
        is_own_call = isinstance(node, ast.Call) and name_of(node) in functions
        if is_own_call or isinstance(node, ast.Compare) or hasattr(node, "test"):
            names.update(map(name_of, ast.walk(getattr(node, "test", node))))
    return names


class Source(NamedTuple):
    used: set[str | None]
    guards: set[str | None]
    deciding: set[str | None]


@lru_cache(1)
def analyze(files: frozenset[str]) -> Source:
    tree = ast.Module([one for file in files for one in parse(file).body], [])
    used = {name_of(one) for one in ast.walk(tree) if not isinstance(one, ast.Constant)}
    return Source(used, guard_names(tree), deciding_names(tree))


def own_source() -> Source:
    modules = (module for name, module in list(sys.modules.items()) if is_own(name))
    files = (attributes_of(module).get("__file__") for module in modules)
    return analyze(frozenset(file for file in files if isinstance(file, str)))
