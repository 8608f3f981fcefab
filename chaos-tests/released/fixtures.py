"""Records what the programs of a release do, and checks a later build against that.

The fixtures in this folder were recorded with commit 9c79ed2, and those in a folder that is named
after a commit with that commit. tests/suite/released.rs runs the checks. Never record a fixture
again to make a test pass.
The keys and join tokens in the archives belong to those throwaway jobs.

  interface    check commands, flags, keys, JSON fields, metrics, routes and the Python API
  programs     run the frozen Python examples and documented programs, all or the named groups
  digests      check the digests of the named jobs, or of all, on pinned code paths
  native       check the unpinned digests of 9c79ed2, on the kind of machine that recorded them
  add-machine  record this machine's own pinned digests; give it the programs of --release
  snapshot     replace the interface and the frozen programs with those of a new release
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import interface
import jobs
import python_programs
from driver import HERE, RELEASES, SNAPSHOT, Elastic

INTERFACE = SNAPSHOT / "interface.txt"
ADVICE = """\
TRAJ-1: {names} ended with other digests than {release} did on
  {recorded}
This machine is
  {machine}
To tell a regression from a new kind of machine, build {release} here, and check its programs:
  python3 chaos-tests/released/fixtures.py digests OLD/target/release \\
    --source OLD --release {release}
If they pass, this build changed the rounding: fix that. If they fail too, this machine rounds
differently despite the pins. Record its digests with those programs, and commit digests.json:
  python3 chaos-tests/released/fixtures.py add-machine OLD/target/release \\
    --source OLD --release {release}
See "Released digests" in docs/internals/testing.md."""

# These have changed since the snapshot, with an upgrade step in the changelog.
CHANGED = (
    r"alias finetune.*: (lr_scheduler\.warmup_steps = 100|sft\.fit_seq_len = true)"
    r"|alias finetune.*: validation\.freq = 600"
    r"|python read_examples default max_length = 2048"
    r"|elastic data prepare --validation-fraction defaults to 0\.05"
    # `shm-copy` is a hidden alias of `shm`.
    r"|elastic bench collectives --backends( defaults to shm,shm-copy,tcp,nccl,gloo|=shm-copy)"
    # `--print-config` no longer lists these keys. aliases.txt checks that they are still accepted.
    r"|key (job\.revision|training\.dataset_reader)( defaults to unset)?"
    # It lists these only for a script that has reported them. defaults.toml checks that they load.
    r"|key job\.script_(facts|fingerprint|resumed_at|sizes)( defaults to .*)?"
)


def machine() -> str:
    """The CPU and the compiler of the engine's kernels."""
    cpu = Path("/proc/cpuinfo").read_text().split("\n\n")[0]
    model = re.findall(r"^(?:vendor_id|cpu family|model)\s*: (.*)$", cpu, re.MULTILINE)
    vectors = sorted(re.findall(r"\b(?:avx|amx|fma)\w*", cpu))
    compiler = subprocess.check_output(["c++", "--version"], text=True).splitlines()[0]
    return " ".join([*model, *vectors, compiler])


def required_arguments(line: str) -> tuple[str, set[str]] | None:
    match = re.fullmatch(r"python ([\w.]+) requires \[(.*)\]", line)
    return (match[1], set(re.findall(r"\w+", match[2]))) if match else None


def check_interface(elastic: Elastic) -> None:
    recorded = set(INTERFACE.read_text().splitlines())
    observed = interface.observe(elastic)
    required = dict(filter(None, map(required_arguments, observed)))
    missing = set()
    for line in recorded - observed:
        if re.fullmatch(CHANGED, line):
            continue
        # An argument may become optional.
        name, before = required_arguments(line) or ("", set())
        if name not in required or not required[name] <= before:
            missing.add(line)
    if missing:
        sys.exit("\n".join(["a release offered these, and this build does not:", *sorted(missing)]))


def check_digests(elastic: Elastic, names: list[str]) -> None:
    """A machine without a record of its own must reproduce the first record."""
    here = machine()
    for release in RELEASES:
        records = json.loads((release / "digests.json").read_text())
        recorded = here if here in records else next(iter(records))
        own = [name for name in names if jobs.recorded_by(name) == release.name]
        changed = [it for it in own if jobs.digests(elastic, it) != records[recorded][it]]
        if changed := [it for it in changed if it not in jobs.ROUND_DIFFERENTLY]:
            facts = {"release": release.name, "recorded": recorded, "machine": here}
            sys.exit(ADVICE.format(names=", ".join(changed), **facts))


def check_native(elastic: Elastic) -> None:
    recorded = json.loads((HERE / "digests.json").read_text())
    if machine() != recorded["machine"]:
        print(f"only the pinned digests apply here; the others need {recorded['machine']}")
        return
    expected = {"9c79ed2-sharded": recorded["stopped-job"], **recorded["layouts"]}
    changed = [name for name, old in expected.items() if jobs.digests(elastic, name) != old]
    if {event.get("arithmetic") for event in elastic.events()} != {None, recorded["canary"]}:
        changed.append("the canary")
    if changed:
        sys.exit(f"TRAJ-1: other digests than 9c79ed2's for {', '.join(changed)}")


def add_machine(elastic: Elastic, release: str) -> None:
    file = HERE / release / "digests.json"
    records: dict[str, Any] = json.loads(file.read_text()) if file.exists() else {}
    if machine() in records:
        sys.exit(f"{file} has this machine already: other digests on it are a regression")
    names = [name for name in jobs.NAMES if jobs.recorded_by(name) == release]
    records[machine()] = {name: jobs.digests(elastic, name) for name in names}
    file.write_text(json.dumps(records, indent=2) + "\n")


def snapshot(elastic: Elastic) -> None:
    python_programs.record(elastic.source)
    lines = interface.observe(elastic)
    steady = sorted(line for line in lines if not line.startswith(interface.UNSTEADY))
    INTERFACE.write_text("\n".join(steady) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "action", choices=["interface", "programs", "digests", "native", "add-machine", "snapshot"]
    )
    parser.add_argument("programs", type=Path, help="folder with elastic and elastic-worker")
    parser.add_argument("names", nargs="*", help=f"groups or jobs: {' '.join(jobs.NAMES)}")
    parser.add_argument("--layouts", action="store_true", help="the new jobs, not the stopped ones")
    parser.add_argument("--release", choices=[it.name for it in RELEASES], help="only its jobs")
    parser.add_argument("--source", type=Path, default=HERE / "../..", help="their checkout")
    parser.add_argument("--folder", type=Path, help="work here, and keep the last job's files")
    parser.add_argument("--kernels", choices=["avx2", "baseline"], default="avx2")
    arguments = parser.parse_args()
    if arguments.action == "add-machine" and not arguments.release:
        parser.error("add-machine needs --release")
    with tempfile.TemporaryDirectory() as scratch:
        paths = (arguments.programs, arguments.source, arguments.folder or Path(scratch))
        programs, source, folder = (path.resolve() for path in paths)
        elastic = Elastic(programs, source, folder)
        if arguments.action in ("digests", "add-machine"):
            elastic.pin(arguments.kernels)
        match arguments.action:
            case "interface":
                check_interface(elastic)
            case "digests":
                names = [*jobs.LAYOUTS] if arguments.layouts else jobs.NAMES
                names = [it for it in names if arguments.release in (None, jobs.recorded_by(it))]
                check_digests(elastic, arguments.names or names)
            case "programs":
                python_programs.check(elastic.with_python(), arguments.names)
            case "native":
                check_native(elastic)
            case "add-machine":
                add_machine(elastic, arguments.release)
            case _:
                snapshot(elastic)


if __name__ == "__main__":
    main()
