"""Runs campaigns one at a time: the Rust tests `campaign_*` and pytest's cases `test_campaign_*`.

Start it through `make campaigns`, which builds the tests and sets the environment.
"""

import argparse
import contextlib
import hashlib
import json
import math
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# A slice is cut off after so many seconds. Its estimates add up to at most SLICE_PLAN, unless its
# first campaign alone takes longer.
SLICE_LIMIT = 295
SLICE_PLAN = 180
# Outside a slice, a campaign that takes longer has failed.
CAMPAIGN_LIMIT = 3600
# Marks the processes of a campaign. Its jobs leave its process group.
MARK = "ELASTIC_TEST_CAMPAIGN"

# Rough estimates for two idle cores, by a part of the name. The last match counts.
SECONDS: dict[str, float] = {
    ".py::": 30,
    "test_campaign_what_accelerate": 10,
    "test_hf": 150,
    "test_steps.py": 80,
    "test_network.py": 150,
    "in_the_body[slow]": 150,
    "test_campaign_examples": 120,
    "test_campaign_model_families": 90,
    "chaos_command::outages": 170,
    "chaos_command::gray": 130,
    "campaign_gray_1_worlds": 290,
    "campaign_a_failing_disk": 290,
    "campaign_a_failing_disk_of_one_node": 170,
    "campaign_a_hanging_bucket": 290,
    "campaign_every_accepted_configuration": 170,
    "campaign_every_family": 170,
    "campaign_every_parallelism": 170,
    "campaign_every_mesh": 290,
    "campaign_all_meshes": 170,
    "campaign_random_configs": 170,
    "campaign_the_debug_flavors": 290,
    "campaign_100m": 290,
    "campaign_agent_memory": 290,
    "campaign_peer_1_twenty_kills": 170,
    "campaign_sec_1": 120,
    "campaign_traj_1_136_workers": 120,
    "real_nccl::campaign::campaign_the_engine": 90,
    "real_nccl::campaign::campaign_sharded_python": 150,
    "published_model": 170,
    "SmolLM2": 290,
    "real_trackers": 170,
    "within_5_percent": 170,
    "campaign_link_1": 90,
    "test_campaign_the_wheel": 150,
    # These install 5 GB or build the whole workspace again, so no slice has them.
    "on_another_torch": math.inf,
    "test_campaign_an_installation": math.inf,
}
# What a campaign needs, and a shell command that fetches it or fails.
TOOLS = "wandb, MLflow and LitGPT from PyPI", "scripts/tools_venv.sh"
HUB = "the Hugging Face hub", '"$ELASTIC_TEST_PYTHON" chaos-tests/oracles/smollm2.py "$TMPDIR/hub"'
NEEDS = {"real_trackers": TOOLS, "campaign_litgpt": TOOLS, "published_model": HUB, "SmolLM2": HUB}


@dataclass
class Campaign:
    name: str
    command: list[str]
    folder: Path = ROOT
    seconds: float = 60
    needs: tuple[str, str] | None = None


def rust_campaigns(binaries: Path) -> list[Campaign]:
    """`binaries` is nextest's list of test programs."""
    command = ["cargo", "nextest", "list", f"--binaries-metadata={binaries}", "--run-ignored=all"]
    command += ["--filterset=test(/(^|::)campaign_/)", "--message-format=json"]
    suites = json.loads(subprocess.check_output(command))["rust-suites"].values()
    return [
        Campaign(
            f"{suite['package-name']}::{name}",
            [suite["binary-path"], "--include-ignored", "--nocapture", "--exact", name],
            Path(suite["cwd"]),
        )
        for suite in suites
        for name, test in suite["testcases"].items()
        if test["filter-match"]["status"] == "matches"
    ]


def python_campaigns() -> list[Campaign]:
    programs = os.environ.get("ELASTIC_TEST_PROGRAMS", f"{os.environ['CARGO_TARGET_DIR']}/debug")
    # The wheel of torch brings its own libtorch.
    pytest = ["env", "-u", "LD_LIBRARY_PATH", f"ELASTIC_TEST_PROGRAMS={programs}"]
    pytest += [os.environ["ELASTIC_TEST_PYTHON"], "-m", "pytest", "-p", "no:cacheprovider", "-q"]
    listing = subprocess.check_output([*pytest, "--collect-only"], cwd=ROOT, text=True)
    cases = [line for line in listing.splitlines() if "::test_campaign_" in line]
    # Without spaces and brackets, which make and the shell would interpret.
    names = (re.sub(r"[^\w.:]+", "-", case.partition("tests/")[2]).rstrip("-") for case in cases)
    return [Campaign(name, [*pytest, case]) for name, case in zip(names, cases, strict=True)]


def describe(campaigns: list[Campaign]) -> None:
    for part, seconds in SECONDS.items():
        for campaign in named(campaigns, part):
            campaign.seconds = seconds
    for part, needs in NEEDS.items():
        for campaign in named(campaigns, part):
            campaign.needs = needs


def named(campaigns: list[Campaign], part: str) -> list[Campaign]:
    """The one with this name, or else those whose name contains it."""
    exact = [campaign for campaign in campaigns if part == campaign.name]
    return exact or [campaign for campaign in campaigns if part in campaign.name]


def choose(campaigns: list[Campaign], seed: str) -> list[Campaign]:
    """A slice. Each campaign that fits the limit comes first for some seeds."""
    fitting = [campaign for campaign in campaigns if campaign.seconds < SLICE_LIMIT]
    fitting.sort(key=lambda it: hashlib.sha256(f"{seed} {it.name}".encode()).digest())
    chosen = fitting[:1]
    for campaign in fitting[1:]:
        if sum(it.seconds for it in chosen) + campaign.seconds <= SLICE_PLAN:
            chosen.append(campaign)
    return chosen


def kill_marked(mark: str) -> None:
    """Kills until none is left, because launchers restart their nodes."""
    # A process shows no environment during `execve`, so one empty scan proves nothing.
    empty_scans = 0
    while empty_scans < 3:
        killed = 0
        for file in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if f"{MARK}={mark}".encode() in file.read_bytes():
                    os.kill(int(file.parent.name), signal.SIGKILL)
                    killed += 1
        empty_scans = 0 if killed else empty_scans + 1
        time.sleep(0.05)


def execute(command: list[str], folder: Path, deadline: float) -> tuple[int | None, str]:
    """The exit code, or None after the deadline, and the output. No process outlives the call."""
    mark = uuid.uuid4().hex
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        try:
            code = subprocess.call(
                command,
                cwd=folder,
                env=os.environ | {MARK: mark},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                timeout=deadline - time.monotonic(),
            )
        except subprocess.TimeoutExpired:
            code = None
        finally:
            kill_marked(mark)
        log.seek(0)
        return code, log.read()


def attempt(campaign: Campaign, slice_end: float) -> tuple[str, str]:
    """The result, and the output or reason that explains it."""
    if time.monotonic() >= slice_end:
        return "NOT FINISHED", "the slice ended before it began"
    deadline = min(slice_end, time.monotonic() + CAMPAIGN_LIMIT)
    code: int | None = 0
    if campaign.needs:
        what, command = campaign.needs
        code, output = execute(["sh", "-c", command], ROOT, deadline)
        if code:
            return "SKIPPED", f"needs {what}"
    if code is not None:
        code, output = execute(campaign.command, campaign.folder, deadline)
    if code is None and deadline == slice_end:
        return "NOT FINISHED", "the slice's time limit cut it off"
    if code != 0:
        return "FAILED", output if code else f"{output}\nno end within {CAMPAIGN_LIMIT} s"
    return ("passed", "") if re.search(r"\b1 passed", output) else ("SKIPPED", output)


def run(campaigns: list[Campaign], slice_end: float = math.inf) -> bool:
    """Returns whether none has failed."""
    results = []
    for campaign in campaigns:
        began = time.monotonic()
        result, detail = attempt(campaign, slice_end)
        results.append(result)
        print(f"campaigns: {result} in {time.monotonic() - began:.0f} s: {campaign.name}")
        if detail:
            print(f"{detail}\nrun it alone: make campaigns T={campaign.name}")
        sys.stdout.flush()
    counts = (f"{results.count(it)} {it.lower()}" for it in dict.fromkeys(["passed", *results]))
    print(f"campaigns: {', '.join(counts)}")
    return "FAILED" not in results


def main() -> None:
    began = time.monotonic()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="nextest's list of test programs")
    parser.add_argument("names", nargs="*", help="only campaigns whose name contains one of these")
    parser.add_argument("--slice", metavar="SEED", help="only those that this seed chooses")
    parser.add_argument("--optional", action="store_true", help="the names may match none")
    arguments = parser.parse_intermixed_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.setdefault("ELASTIC_TEST_TOOLS", str(ROOT / ".venv-tools"))
    every = rust_campaigns(arguments.binaries) + python_campaigns()
    describe(every)
    campaigns = [it for name in arguments.names or [""] for it in named(every, name)]
    if not campaigns and not arguments.optional:
        sys.exit(f"campaigns: none is named {' or '.join(arguments.names)}")
    if arguments.slice:
        campaigns = choose(campaigns, arguments.slice)
        print(f"campaigns: repeat this slice with: make campaigns SLICE={arguments.slice}")
    names = (campaign.name for campaign in campaigns)
    print(f"campaigns: running {len(campaigns)} of {len(every)}", *names, sep="\n  ", flush=True)
    sys.exit(0 if run(campaigns, began + SLICE_LIMIT if arguments.slice else math.inf) else 1)


if __name__ == "__main__":
    main()
