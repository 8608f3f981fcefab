"""Rust's calls into Python have the names and types of Python's protocols."""

import inspect
import re
import typing

from harness import ROOT

RENAMED = {
    r"Vec<u8>": "bytes",
    r"\b(u32|u64|i64|usize)\b": "int",
    r"\bf(32|64)\b": "float",
    r"\bString\b": "str",
    r"\bBlock\b": "Part",
    r"\bVec\b": "list",
    r"\bBTreeMap\b": "dict",
    r"\bOption\b": "typing.Optional",
    r"\bPathBuf\b": "PathLike[str]",
    r"\(": "tuple[",
    r"<": "[",
    r"[)>]": "]",
    r"&": "",
    r"^$": "type(None)",
}


def test_the_calls_of_rust_are_the_methods_of_the_protocols() -> None:
    from _elastic import native
    from elastic import _calls

    def in_python(rust_type):
        text = re.sub(r"\s", "", rust_type)
        for pattern, replacement in RENAMED.items():
            text = re.sub(pattern, replacement, text)
        return eval(text, vars(_calls) | {"typing": typing})

    of_rust = {
        (protocol, name): [(argument, in_python(kind)) for argument, kind in arguments]
        + [("return", in_python(result))]
        for protocol, name, arguments, result in native.signatures()
    }
    of_python = {}
    for protocol, kind in vars(_calls).items():
        for name, method in vars(kind).items() if protocol.endswith("Calls") else ():
            if not name.startswith("_"):
                hints = typing.get_type_hints(method)
                _, *arguments = inspect.signature(method).parameters
                of_python[protocol, name] = [(key, hints[key]) for key in (*arguments, "return")]
    assert of_rust == of_python


def test_only_one_module_of_rust_names_a_method_in_a_string() -> None:
    by_name = re.compile(r"""(call_method\d?|getattr|\.call(::<.*>)?)\(.*?\"\w+\"\s*[,)]""")
    sources = (ROOT / "elastic/python/src").rglob("*.rs")
    assert [path.name for path in sources if by_name.search(path.read_text())] == ["calls.rs"]
