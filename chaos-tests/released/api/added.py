"""Fails if the product has a public item that is neither released nor listed in added.txt.

A `#[doc(hidden)]` item that no release has is internal, and so is everything in such a module.
A listed struct or enum must be able to grow.
"""

import sys

from checks import Api
from product import HERE, OtherFormat, document, load, recorded_lines
from rust_syntax import Json, variant

LIST = HERE / "added.txt"


def can_grow(item: Json) -> bool:
    kind, of = variant(item["inner"])
    if kind not in ("enum", "struct") or "non_exhaustive" in item["attrs"]:
        return True
    shape, fields = variant(of.get("kind", "enum"))
    return (
        None in fields if shape == "tuple" else shape == "plain" and fields["has_stripped_fields"]
    )


def main() -> None:
    try:
        api = Api(load(document(HERE)), recorded_lines())
    except OtherFormat as error:
        print(f"lint: SKIPPED the check for new public items: {error}")
        return
    listed = {line for line in LIST.read_text().splitlines() if not line.startswith("#")}
    new = {label for label, _ in api.checks()} - api.released
    errors = [
        f"`{label}` is a new public item: move it to an `unstable` module, or list it in {LIST}"
        for label in sorted(new - listed)
    ]
    errors += [f"{LIST} lists `{label}`, which is no new item" for label in sorted(listed - new)]
    errors += [
        f"mark the new public type `{paths[0]}` #[non_exhaustive]"
        for defined, paths in api.paths.items()
        if set(paths) <= listed and defined in api.items and not can_grow(api.items[defined][1])
    ]
    sys.exit("\n".join(f"error: {error}" for error in errors) or None)


if __name__ == "__main__":
    main()
