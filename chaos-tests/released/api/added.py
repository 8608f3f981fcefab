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
    recorded = recorded_lines()
    try:
        api = Api(load(document(HERE)), recorded)
    except OtherFormat as error:
        sys.exit(f"error: cannot check for new public items: {error}")
    listed = {line for line in LIST.read_text().splitlines() if not line.startswith("#")}
    # A new variant, field or trait changes the line of its type.
    new = {label for label, line in api.lines() if line not in recorded}
    errors = [
        f"`{label}` is public, and new or extended: use an `unstable` module, or list it in {LIST}"
        for label in sorted(new - listed)
    ]
    errors += [f"{LIST} lists `{label}`, which is no new item" for label in sorted(listed - new)]
    errors += [
        f"mark the new public type `{paths[0]}` #[non_exhaustive]"
        for defined, paths in api.paths.items()
        if not set(paths) & api.released
        and defined in api.items
        and not can_grow(api.items[defined][1])
    ]
    sys.exit("\n".join(f"error: {error}" for error in errors) or None)


if __name__ == "__main__":
    main()
