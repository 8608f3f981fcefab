"""Records the public Rust API of a release as src/NAME.rs, and adds it to src/lib.rs.

The file leaves out new `#[doc(hidden)]` items, the lines that the other files in src have, and
the labels that exceptions/NAME.txt lists. Do not record a release again to make it compile.
"""

import argparse
import sys
from pathlib import Path

from checks import Api
from product import HERE, OtherFormat, document, load, recorded_lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="the release's commit")
    parser.add_argument("--source", type=Path, default=HERE, help="a checkout of the release")
    parser.add_argument("--json", type=Path, nargs="+", help="rustdoc's output, if it exists")
    args = parser.parse_args()

    try:
        crates = load(args.json or document(args.source))
    except OtherFormat as error:
        parser.error(str(error))

    fixture, exceptions = HERE / f"src/{args.name}.rs", HERE / f"exceptions/{args.name}.txt"
    known = recorded_lines(without=fixture)
    listed = exceptions.read_text().splitlines() if exceptions.exists() else []
    broken = {line.split(": ")[0] for line in listed}
    lines = [line for label, line in Api(crates, known).lines(sys.stderr) if label not in broken]
    lines = [line for line in lines if line not in known]
    header = f"// The public API of {args.name}, written by record.py. Do not edit."
    fixture.write_text("\n".join([header, *lines, ""]))
    if (include := f'include!("{fixture.name}");') not in known:
        with (HERE / "src/lib.rs").open("a") as lib:
            print(include, file=lib)
    print(f"{fixture}: {len(lines)} checks")


if __name__ == "__main__":
    main()
