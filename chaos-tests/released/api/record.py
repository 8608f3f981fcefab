"""Records the public Rust API of a release as src/NAME.rs, and adds it to src/lib.rs.

The file leaves out the lines that the other files in src have, and the labels that
exceptions/NAME.txt lists. Do not record a release again to make it compile.
"""

import argparse
import json
import os
import subprocess
import tempfile
from pathlib import Path

from checks import Api
from product import libraries, metadata

HERE = Path(__file__).resolve().parent
FORMAT_VERSION = 57
# As a variable of cargo's, RUSTC_BOOTSTRAP would rebuild the dependencies.
RUSTDOC = """#!/bin/sh
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format json --document-hidden-items
"""


def document(source: Path) -> list[Path]:
    """Writes rustdoc's JSON for the product's libraries, and returns the files."""
    workspace = metadata(source)
    with tempfile.TemporaryDirectory() as folder:
        rustdoc = Path(folder, "rustdoc")
        rustdoc.write_text(RUSTDOC)
        rustdoc.chmod(0o755)
        command = ["cargo", "doc", "--workspace", "--lib", "--no-deps"]
        subprocess.run(command, cwd=source, env=os.environ | {"RUSTDOC": str(rustdoc)}, check=True)
    names = libraries(workspace).values()
    return [Path(workspace["target_directory"], "doc", f"{name}.json") for name in names]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="the release's commit")
    parser.add_argument("--source", type=Path, default=HERE, help="a checkout of the release")
    parser.add_argument("--json", type=Path, nargs="+", help="rustdoc's output, if it exists")
    args = parser.parse_args()

    files = sorted(args.json or document(args.source))
    crates = {file.stem: json.loads(file.read_text()) for file in files}
    if versions := {crate["format_version"] for crate in crates.values()} - {FORMAT_VERSION}:
        parser.error(f"rustdoc wrote format {versions}, not {FORMAT_VERSION}: use Rust 1.95")

    fixture, exceptions = HERE / f"src/{args.name}.rs", HERE / f"exceptions/{args.name}.txt"
    others = [file for file in fixture.parent.glob("*.rs") if file != fixture]
    known = {line for file in others for line in file.read_text().splitlines()}
    listed = exceptions.read_text().splitlines() if exceptions.exists() else []
    broken = {line.split(": ")[0] for line in listed}
    lines = [
        f"const _: () = {{ {code} }}; // {label}"
        for label, code in Api(crates).lines()
        if label not in broken
    ]
    lines = [line for line in lines if line not in known]
    header = f"// The public API of {args.name}, written by record.py. Do not edit."
    fixture.write_text("\n".join([header, *lines, ""]))
    if (include := f'include!("{fixture.name}");') not in known:
        with (HERE / "src/lib.rs").open("a") as lib:
            print(include, file=lib)
    print(f"{fixture}: {len(lines)} checks")


if __name__ == "__main__":
    main()
