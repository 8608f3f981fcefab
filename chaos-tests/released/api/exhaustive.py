"""Fails if a library of the product has a new public type without `#[non_exhaustive]`.

Reads the JSON messages of a clippy run over the workspace that has the lints `exhaustive_enums`
and `exhaustive_structs` on, and prints all other messages. exhaustive.txt has a line for each
type that may be exhaustive. It lists names, not paths, so that types can move.
"""

import json
import re
import sys
from collections import Counter
from pathlib import Path

from product import libraries, metadata

LIST = Path(__file__).resolve().with_suffix(".txt")
LINTS = {"clippy::exhaustive_enums", "clippy::exhaustive_structs"}


def main() -> None:
    product = libraries(metadata(LIST.parent))
    # A library and its unit tests report the same.
    printed: set[str] = set()
    names: dict[str, str] = {}
    is_complete = False
    for line in sys.stdin:
        record = json.loads(line)
        if record["reason"] == "build-finished":
            is_complete = record["success"]
        if record["reason"] != "compiler-message":
            continue
        message = record["message"]
        if (message["code"] or {}).get("code") not in LINTS:
            if message["rendered"] not in printed:
                printed.add(message["rendered"])
                print(message["rendered"], end="", file=sys.stderr)
        elif record["target"]["src_path"] in product:
            span = next(span for span in message["spans"] if span["is_primary"])
            source = " ".join(line["text"] for line in span["text"])
            place = f"{span['file_name']}:{span['line_start']}"
            names[place] = re.findall(r"\b(?:enum|struct) \$?\w+", source)[0]

    found = Counter(names.values())
    listed = Counter(line for line in LIST.read_text().splitlines() if not line.startswith("#"))
    errors = []
    for name in found - listed:
        places = ", ".join(sorted(place for place in names if names[place] == name))
        known = f" ({listed[name]} of them listed)" if listed[name] else ""
        errors.append(f"mark the new public `{name}` #[non_exhaustive]: {places}{known}")
    if is_complete:
        errors += [f"{LIST} lists a `{name}` that clippy did not find" for name in listed - found]
    sys.exit("\n".join(f"error: {error}" for error in errors) or None)


if __name__ == "__main__":
    main()
