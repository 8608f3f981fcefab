"""Runs campaigns: the Rust tests `campaign_*` and pytest's cases `test_campaign_*`.

Those that passed longest ago start first, and more start while CPUs are idle. Each result goes into
chaos-tests/campaigns.tsv. Start it through make, which builds the tests and sets the environment.
NEXTEST_SUCCESS_OUTPUT=immediate also prints the output of those that pass.
"""

import argparse
import json
import math
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import costs

ROOT = Path(__file__).resolve().parents[1]
TABLE = ROOT / "chaos-tests/campaigns.tsv"
HEADER = "campaign\tlast pass (UTC)\tseconds"
# The time limit of a download, and of a campaign that is new or has failed.
LONGEST = 1800

# What campaigns need, by a part of their names, and a shell command that fetches it or fails.
TOOLS = "wandb, MLflow and LitGPT from PyPI", "scripts/tools_venv.sh"
CLOUD = "cfn-lint, SkyPilot and the AWS CLI from PyPI", "scripts/cloud_venv.sh"
HUB = "the Hugging Face hub", '"$ELASTIC_TEST_PYTHON" chaos-tests/oracles/smollm2.py "$TMPDIR/hub"'
NAMESPACES = (
    "root and network namespaces",
    "unshare --net sh -c 'ip link add name br0 type bridge && ip link add type veth'",
)
CHROMIUM = "Chromium, on PATH or in CHROMIUM", '"${CHROMIUM:-chromium}" --version'
LLAMA_CPP = "llama.cpp from conda-forge, and its converter from PyPI", "scripts/llama_cpp.sh"
OPTIMIZERS = "the Trainer's optional optimizers from PyPI", "scripts/optimizers.sh"
# moto copies a whole object for each range that is read of it, and then answers too late.
MINIO = "minio or micromamba on PATH", "scripts/tool.sh minio minio-server"
NEWEST_TORCH = (
    "the newest torch from PyPI",
    "scripts/torch_venv.sh newest && scripts/setup.sh newest",
)
NEEDS = {
    "test_libtorch.py": NEWEST_TORCH,
    "the_wheel_trains": ("the newest tested torch from PyPI", "scripts/setup.sh newest"),
    "exceed_the_read_buffer": MINIO,
    "campaign_llama_cpp": LLAMA_CPP,
    "real_trackers": TOOLS,
    "campaign_litgpt": TOOLS,
    "test_fleet.py": CLOUD,
    "from_text_through_a_preemption": CLOUD,
    "campaign_each_optim": OPTIMIZERS,
    "published_model": HUB,
    "SmolLM2": HUB,
    "hub_templates": HUB,
    "campaign_vanished_nodes": NAMESPACES,
    "campaign_spot_job": NAMESPACES,
    "campaign_a_million_steps": CHROMIUM,
}
# The variables that choose a campaign's seeds, by a part of its name.
SEEDS = {"spot_job_keeps": "ELASTIC_SPOT_SEEDS", "test_generated.py": "ELASTIC_PROGRAMS"}
SEEDS |= dict.fromkeys(["campaign_chats", "examples_of_the_engine"], "ELASTIC_CHAT_SEEDS")
SEEDS |= dict.fromkeys(["more_configurations", "another_trl"], "ELASTIC_TRL_SEEDS")
# These need many gigabytes of memory and files, so they run one at a time, and write to a disk.
LARGE = re.compile(
    "100m_parameters|published_model|SmolLM2|debug_flavors|another_torch|llama_8b_runs_a_round"
)


@dataclass
class Campaign:
    name: str
    command: list[str]
    folder: Path = ROOT
    # When it last passed. Empty if it is new, or has failed since.
    passed: str = ""
    # How long that pass took.
    seconds: int = 0

    @property
    def limit(self) -> float:
        """After so many seconds it counts as hung. Other campaigns may slow it down."""
        if self.has_chosen_seeds:
            return math.inf
        return 3 * self.seconds + 180 if self.passed else max(LONGEST, 3 * self.seconds)

    @property
    def has_chosen_seeds(self) -> bool:
        """Its duration then depends on their number. Each of its waits has a limit of its own."""
        return any(part in self.name and name in os.environ for part, name in SEEDS.items())

    @property
    def needs(self) -> list[tuple[str, str]]:
        return [need for part, need in NEEDS.items() if part in self.name]

    @property
    def is_large(self) -> bool:
        return bool(LARGE.search(self.name))


def shows_passed_output() -> bool:
    return os.environ.get("NEXTEST_SUCCESS_OUTPUT", "never") != "never"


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
    programs = os.environ.get("ELASTIC_TEST_PROGRAMS", f"{os.environ['CARGO_TARGET_DIR']}/release")
    # The wheel of torch brings its own libtorch.
    pytest = ["env", "-u", "LD_LIBRARY_PATH", f"ELASTIC_TEST_PROGRAMS={programs}"]
    pytest += ["HF_HUB_OFFLINE=1", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1"]
    pytest += [os.environ["ELASTIC_TEST_PYTHON"], "-m", "pytest", "-p", "no:cacheprovider", "-q"]
    if shows_passed_output():
        pytest.append("--capture=no")
    listing = subprocess.check_output([*pytest, "--collect-only"], cwd=ROOT, text=True)
    cases = [line for line in listing.splitlines() if "::test_campaign_" in line]
    # Without spaces and brackets, which make and the shell would interpret.
    names = (re.sub(r"[^\w.:]+", "-", case.partition("tests/")[2]).rstrip("-") for case in cases)
    return [Campaign(name, [*pytest, case]) for name, case in zip(names, cases, strict=True)]


def load(campaigns: list[Campaign], table: Path) -> None:
    by_name = {campaign.name: campaign for campaign in campaigns}
    for number, line in enumerate(table.read_text().splitlines()[1:], 2):
        if not (row := re.fullmatch(r"(\S+)\t(\S*)\t(\d+)", line)):
            sys.exit(f"campaigns: {table}, line {number}: {line!r} is no row: delete the line")
        if campaign := by_name.get(row[1]):
            campaign.passed, campaign.seconds = row[2], int(row[3])


def save(campaigns: list[Campaign], table: Path) -> None:
    rows = sorted(f"{it.name}\t{it.passed}\t{it.seconds}" for it in campaigns)
    table.write_text("\n".join([HEADER, *rows, ""]))


def named(campaigns: list[Campaign], part: str) -> list[Campaign]:
    """The one with this name, or else those whose name contains it."""
    exact = [campaign for campaign in campaigns if part == campaign.name]
    return exact or [campaign for campaign in campaigns if part in campaign.name]


class Attempt:
    """A running campaign. measure.c ends all of its processes with it."""

    def __init__(self, campaign: Campaign) -> None:
        self.campaign, self.began = campaign, time.monotonic()
        self.log = tempfile.TemporaryFile("w+", errors="replace")
        env = os.environ | {"ELASTIC_TEST_NAME": campaign.name}
        if campaign.is_large:
            env["TMPDIR"] = env["ELASTIC_TEST_DISK"]
        if MINIO in campaign.needs:
            path = subprocess.check_output(MINIO[1], shell=True, cwd=ROOT, text=True)
            env["ELASTIC_TEST_MINIO"] = path.strip()
        self.process = subprocess.Popen(
            [os.environ["ELASTIC_TEST_MEASURE"], *campaign.command],
            cwd=campaign.folder,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=self.log,
            stderr=self.log,
        )

    def is_over(self) -> bool:
        is_hung = time.monotonic() - self.began > self.campaign.limit
        return self.process.poll() is not None or is_hung

    def stop(self) -> str:
        """Returns its output."""
        self.process.terminate()
        self.process.wait()
        with self.log:
            self.log.seek(0)
            return self.log.read()

    def conclude(self) -> str:
        """Prints and returns the result, and updates the campaign's last pass."""
        campaign, code, output = self.campaign, self.process.poll(), self.stop()
        # It may have ended long ago, during a download for another one.
        seconds = int(costs.read(Path(os.environ["ELASTIC_TEST_COSTS"]))[campaign.name].wall) + 1
        if code is None:
            output += f"\nit hangs: no end within {campaign.limit:.0f} s"
        if code != 0:
            result, campaign.passed = "failed", ""
        elif re.search(r"\b1 passed", output):
            result = "passed"
            if not campaign.has_chosen_seeds:
                campaign.seconds = seconds
            campaign.passed = time.strftime("%Y-%m-%dT%H:%M", time.gmtime())
        else:
            result = "skipped"
        print(f"campaigns: {result.upper()} in {seconds} s: {campaign.name}", flush=True)
        if result != "passed":
            print(f"{output}\nrun it alone: make campaigns T={campaign.name}", flush=True)
        elif shows_passed_output():
            print(output, flush=True)
        return result


@cache
def fetch(command: str) -> bool:
    return subprocess.call(["timeout", str(LONGEST), "sh", "-c", command], cwd=ROOT) == 0


def lacks(campaign: Campaign) -> str | None:
    """Fetches what it needs, and names what is not available."""
    return next((what for what, command in campaign.needs if not fetch(command)), None)


def idle_cpus() -> float:
    """Waits a second, and returns how many of this process's CPUs were idle on average."""

    def idle_seconds() -> float:
        rows = [line.split() for line in Path("/proc/stat").read_text().splitlines()]
        own = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        return sum(int(row[4]) for row in rows if row[0] in own) / os.sysconf("SC_CLK_TCK")

    before = idle_seconds()
    time.sleep(1)
    return idle_seconds() - before


def run(
    campaigns: list[Campaign], seconds: float = math.inf, wait: Callable[[], float] = idle_cpus
) -> Counter[str]:
    """Starts those that should end within `seconds`, and cuts none off. Counts the results."""
    waiting = sorted(campaigns, key=lambda it: (it.passed, -it.seconds))
    end, most = time.monotonic() + seconds, 3 * len(os.sched_getaffinity(0))
    running: list[Attempt] = []
    results: Counter[str] = Counter()

    def may_start(campaign: Campaign) -> bool:
        if campaign.is_large and any(it.campaign.is_large for it in running):
            return False
        # The first may take longer, or a long campaign would never get its turn.
        is_first = not (running or results["passed"] or results["failed"])
        return is_first or time.monotonic() + campaign.seconds < end

    try:
        while running or any(map(may_start, waiting)):
            has_room = not running or (wait() > 0.25 and len(running) < most)
            for attempt in [it for it in running if it.is_over()]:
                running.remove(attempt)
                results[attempt.conclude()] += 1
            if has_room and (campaign := next(filter(may_start, waiting), None)):
                waiting.remove(campaign)
                if what := lacks(campaign):
                    print(f"campaigns: SKIPPED, needs {what}: {campaign.name}", flush=True)
                    results["skipped"] += 1
                else:
                    running.append(Attempt(campaign))
    finally:
        for attempt in running:
            attempt.stop()
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="nextest's list of test programs")
    parser.add_argument("names", nargs="*", help="only campaigns whose name contains one of these")
    parser.add_argument("--minutes", type=float, default=math.inf, help="only as many as fit")
    parser.add_argument("--optional", action="store_true", help="the names may match none")
    arguments = parser.parse_intermixed_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.setdefault("ELASTIC_TEST_TOOLS", str(ROOT / ".venv-tools"))
    every = rust_campaigns(arguments.binaries) + python_campaigns()
    load(every, TABLE)
    chosen = {it.name: it for name in arguments.names or [""] for it in named(every, name)}
    if not chosen and not arguments.optional:
        sys.exit(f"campaigns: none is named {' or '.join(arguments.names)}")
    try:
        results = run(list(chosen.values()), 60 * arguments.minutes)
    except KeyboardInterrupt:
        sys.exit("campaigns: interrupted")
    finally:
        save(every, TABLE)
    ran = results["passed"] + results["failed"]
    print(f"campaigns: ran {ran} of {len(every)}; commit {TABLE.relative_to(ROOT)}")
    print("campaigns:", ", ".join(f"{results[it]} {it}" for it in ("passed", "failed", "skipped")))
    missed = (arguments.names and results["skipped"]) or (chosen and not results["passed"])
    sys.exit(1 if results["failed"] or missed else 0)


if __name__ == "__main__":
    main()
