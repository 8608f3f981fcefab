"""The generated pages of docs/reference are current, and the docstrings are complete."""

import os
from pathlib import Path

import pytest
import reference_commands
import reference_python
from harness import ROOT

PACKAGES = ROOT / "elastic/python/package"
UPDATE = "ELASTIC_UPDATE_DOCS=1 make check P=chaos-tests T=python::reference"


def check_is_current(name: str, source: str, text: str) -> None:
    path = ROOT / "docs/reference" / name
    title, body = text.split("\n", 1)
    current = f"{title}\n\n<!-- Generated from {source}. Update with: {UPDATE} -->\n{body}"
    if os.environ.get("ELASTIC_UPDATE_DOCS"):
        path.write_text(current)
    assert path.read_text() == current, f"docs/reference/{name} is out of date: run `{UPDATE}`"


def omissions(packages: Path) -> list[str]:
    items = reference_python.public_items(packages)
    return [line for name, item in items for line in reference_python.omissions(name, item)]


def test_the_page_of_commands_is_current() -> None:
    check_is_current("commands.md", "the commands' --help", reference_commands.page())


def test_the_page_of_the_python_api_is_current() -> None:
    check_is_current("python-api.md", "the docstrings", reference_python.page(PACKAGES))


def test_public_docstrings_describe_each_parameter_and_have_an_example() -> None:
    assert omissions(PACKAGES) == []


def test_an_incomplete_docstring_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reference_python, "FIRST", [])
    Path("elastic").mkdir()
    docstring = "Trains.\n\n    Args:\n        model: A module.\n        old: A number.\n    "
    source = f'__all__ = ["fit"]\ndef fit(model, *, new=1):\n    """{docstring}"""\n'
    Path("elastic/__init__.py").write_text(source)
    assert omissions(Path.cwd()) == [
        "elastic.fit has no example",
        "elastic.fit does not describe new",
        "elastic.fit has no old",
    ]
