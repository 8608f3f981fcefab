"""chaos-tests/warnings.tsv judges every warning and note on data, models, settings and scripts."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from harness import ROOT

TABLE = ROOT / "chaos-tests/warnings.tsv"
CLASSES = {"speed", "harmless", "chosen", "stored", "guess", "relay"}
# Never raise it: find out whether the result is wrong, or say nothing.
GUESSES = 38

# The paths below elastic/ that are scanned, and those among them that are not.
SCOPE = r"(\.\./engine/settings|startup|chat|prepare|hub|script-export)/src/"
SCOPE += r"|src/command/(run|plan|init|finetune|preflight|checkpoint)\b"
LEFT_OUT = [
    r"tests(/.*)?\.rs$",
    r"init/spot/|run/machine/preemption/",  # Fleets.
    r"run/(torchrun/|watch/(command|outbox)\.rs)",  # Other programs, and retries to reach them.
]
# A site prints a message, adds one to a list, or is a function that words one.
SITE = re.compile(
    r"""(?: "(?:elastic:\s)?(?:warning|note):\s | \bfn\s(?:\w+_note|\w*warning)\(
    | (?<![\w.])(?<!fn\s)(?:note|warn)\( | \bimport\.skip\( | \blines\.extend\((?:builder|recipe)
    | \b(?:notes|warnings|skipped|differences)\s*\.(?:push|extend|insert)\(
    | \bwarnings?(?::|\s=)\s(?:Some\(|vec!\[) | \blet\s(?:note|warning)\s=\s*(?:format!|\w+\.then)
    | Remark::\w+[^;\n]*\s=>\s(?:\{\s*)?format! | Verdict::(?:Note|Warning)\((?!\w+\)\s=>)
    )""",
    re.VERBOSE,
)
# All of the Python package is scanned. These functions print a message, or yield messages.
PACKAGE = "python/package"
PRINTERS = re.compile(r"(.*\.)?warn(_once|_on_main)?|note|.*\bnotes\.append")
GENERATORS = {"notes", "differences", "rank_warnings"}


@pytest.fixture(scope="session")
def package() -> None:
    """Only sources are read, so this replaces the fixture that assembles the package."""


def source(path: Path) -> str:
    """The code without its tests and comments. Lines keep their numbers."""
    code = re.split(r"#\[cfg\(test\)\]\s*(?:#.*\s*)?mod \w+ \{", path.read_text())[0]
    return re.sub(r"(?m)^ *//.*", "", code)


def sources() -> dict[str, str]:
    root = ROOT / "elastic"
    paths = {str(path.relative_to(root)): path for path in sorted(root.rglob("*.rs"))}
    paths |= {f"../{it.relative_to(ROOT)}": it for it in (ROOT / "engine/settings").rglob("*.rs")}
    names = [it for it in paths if re.match(SCOPE, it) and not re.search("|".join(LEFT_OUT), it)]
    scripts = {str(path.relative_to(root)): path for path in (root / PACKAGE).rglob("*.py")}
    code = {name: source(paths[name]) for name in names}
    return code | {name: path.read_text() for name, path in scripts.items()}


def python_sites(code: str) -> Iterator[ast.expr | ast.stmt]:
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Call):
            callee, arguments = ast.unparse(node.func), list(map(ast.unparse, node.args))
            is_bound = callee == "partial" and PRINTERS.fullmatch(arguments[0])
            if PRINTERS.fullmatch(callee) or is_bound:
                yield node
        elif isinstance(node, ast.Constant):
            yield from [node] if re.match("elastic: (warning|note): ", str(node.value)) else []
        elif isinstance(node, ast.FunctionDef) and node.name in GENERATORS:
            texts = (one.value for one in ast.walk(node) if isinstance(one, ast.Yield))
            yield from (one for one in texts if one and not isinstance(one, ast.Tuple))
        elif isinstance(node, ast.ClassDef) and node.name == "Reason":
            yield from node.body


def rows() -> list[list[str]]:
    return [line.split("\t") for line in TABLE.read_text().splitlines() if line[0] != "#"][1:]


def places(fragment: str, code: str) -> list[int]:
    """Where the fragment ends. A space also matches a line break, in a string or in code."""
    pattern = r"[\s\\]+".join(map(re.escape, fragment.split()))
    return [found.end() for found in re.finditer(pattern, code)]


def test_every_site_has_a_row() -> None:
    """A site needs a fragment that ends before the next site, and a call within its statement."""
    table, missing = rows(), []
    for name, code in sources().items():
        ends = [end for file, text, *_ in table if file == name for end in places(text, code)]
        if name.startswith(PACKAGE):
            lines = {len(code[:end].splitlines()) for end in ends}
            for node in python_sites(code):
                if lines.isdisjoint(range(node.lineno, (node.end_lineno or 0) + 1)):
                    missing.append(f"elastic/{name}:{node.lineno}")
            continue
        starts = [site.start() for site in SITE.finditer(code)]
        for start, following in zip(starts, [*starts[1:], len(code)], strict=False):
            stop = code.find("\n}\n" if code.startswith("fn ", start) else ";\n", start)
            if not any(start < end <= min(following, stop % len(code) + 1) for end in ends):
                missing.append(f"elastic/{name}:{len(code[: start + 1].splitlines())}")
    assert not missing, f"judge these messages in {TABLE.name}:\n" + "\n".join(missing)


def test_every_row_has_one_place() -> None:
    code = sources()
    assert [row[:2] for row in rows() if len(places(row[1], code.get(row[0], ""))) != 1] == []


def test_rows_are_judged_and_no_guess_is_added() -> None:
    assert [row for row in rows() if len(row) != 4 or row[2] not in CLASSES or not row[3]] == []
    assert sum(row[2] == "guess" for row in rows()) == GUESSES
