"""Generates docs/reference/python-api.md from the package's signatures and docstrings."""

from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import griffe

INTRODUCTION = """\
# Python API

These are the functions and classes of the package `elastic`. For a first script, follow the guide
for [your own loop](../guides/own-loop.md), [a `Trainer`](../guides/trainer.md) or
[Accelerate](../guides/accelerate.md). The examples leave out imports, the model and the data.
"""
# The page begins with these. `Accelerator` is public, but `__all__` cannot list it, because it
# needs Accelerate.
FIRST = ["fit", "steps", "Step", "hf", "_accelerate.accelerator.Accelerator"]
# Members that the package calls itself, although their names have no underscore.
INTERNAL = {"set_rank"}
MAX_SIGNATURE_WIDTH = 80


def public_items(packages: Path) -> list[tuple[str, Any]]:
    """Each function, class and method of the API, with the name under which a script finds it."""
    package: Any = griffe.load(
        "elastic", search_paths=[packages], docstring_parser="google", allow_inspection=False
    )
    items = []
    for path in dict.fromkeys([*FIRST, *map(str, package.exports)]):
        item = package[path]
        items.append((f"elastic.{item.name}", item))
        methods = [it for it in public_members(item) if it.is_function and not is_override(it)]
        items += [(f"{item.name}.{it.name}", it) for it in methods]
    return items


def public_members(item: Any) -> list[Any]:
    members = item.members.values() if item.is_class else []
    return [it for it in members if not it.name.startswith("_") and it.name not in INTERNAL]


def is_override(member: Any) -> bool:
    """Accelerate documents the parameters of its own methods. Importing it would take seconds."""
    if member.parent.name != "Accelerator":
        return False
    source = Path(find_spec("accelerate").origin).with_name("accelerator.py")
    return f"    def {member.name}(" in source.read_text()


def sections(item: Any) -> dict[str, Any]:
    """The parts of a docstring by their kind, such as `parameters`."""
    found: dict[str, Any] = {}
    for part in item.docstring.parse(warnings=False) if item.docstring else []:
        kind = part.value.kind if part.kind.value == "admonition" else part.kind.value
        assert kind not in found, f"the docstring of {item.path} has several {kind} sections"
        found[kind] = part.value
    return found


def parameters(item: Any) -> dict[str, Any]:
    """The parameters that a script passes. It gets instances of dataclasses, and builds none."""
    if "dataclass" in item.labels:
        return {}
    stars = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}
    return {stars.get(it.kind, "") + it.name: it for it in item.parameters if it.name != "self"}


def omissions(name: str, item: Any) -> Iterator[str]:
    """What the docstring lacks, or describes although it does not exist."""
    found = sections(item)
    if "text" not in found:
        yield f"{name} has no description"
    if "dataclass" in item.labels:
        fields = [it for it in public_members(item) if it.is_attribute and not it.docstring]
        wanted, described = {it.name for it in fields}, found.get("attributes", [])
    else:
        wanted, described = set(parameters(item)), found.get("parameters", [])
        if "example" not in found:
            yield f"{name} has no example"
    names = {it.name for it in described if it.description}
    yield from (f"{name} does not describe {it}" for it in sorted(wanted - names))
    yield from (f"{name} has no {it}" for it in sorted(names - wanted))


def signature(name: str, item: Any) -> str:
    words: list[str] = []
    for label, parameter in parameters(item).items():
        is_keyword = parameter.kind is griffe.ParameterKind.keyword_only
        if is_keyword and not any(word.startswith("*") for word in words):
            words.append("*")
        has_default = parameter.default is not None and not label.startswith("*")
        default = f" = {parameter.default}" if has_default else ""
        words.append(f"{label}: {parameter.annotation}{default}")
    result = f" -> {item.returns}" if item.is_function else ""
    line = f"{name}({', '.join(words)}){result}"
    if len(line) <= MAX_SIGNATURE_WIDTH:
        return line
    return f"{name}(\n" + "".join(f"    {word},\n" for word in words) + f"){result}"


def table(heading: str, rows: list[tuple[str, str]]) -> str:
    lines = [f"| `{name}` | {' '.join(text.split())} |" for name, text in rows]
    return "\n".join([f"| {heading} | Description |", "|---|---|", *lines])


def paragraphs(name: str, item: Any) -> Iterator[str]:
    found = sections(item)
    yield f"{'##' if name.startswith('elastic.') else '###'} `{name}`"
    if "dataclass" not in item.labels:
        yield f"```python\n{signature(name, item)}\n```"
    yield found.pop("text")
    if described := found.pop("parameters", []):
        yield table("Parameter", [(it.name, it.description) for it in described])
    attributes = [(it.name, it.description) for it in found.pop("attributes", [])]
    members = [it for it in public_members(item) if it.docstring]
    attributes += [(it.name, it.docstring.value) for it in members if it.is_attribute]
    if attributes:
        yield table("Attribute", attributes)
    if changed := [it for it in members if it.is_function and is_override(it)]:
        yield table("Changed method", [(it.name, it.docstring.value) for it in changed])
    if lines := found.pop("returns", []):
        yield "**Returns:** " + "\n".join(it.description for it in lines)
    for error in found.pop("raises", []):
        yield f"**Raises** `{error.annotation}`: {error.description}"
    if example := found.pop("example", None):
        yield f"**Example:**\n\n{example.contents}"
    assert not found, f"the page cannot show these sections of {name}: {list(found)}"


def page(packages: Path) -> str:
    parts = [part for name, item in public_items(packages) for part in paragraphs(name, item)]
    return INTRODUCTION + "".join(f"\n{part}\n" for part in parts)
