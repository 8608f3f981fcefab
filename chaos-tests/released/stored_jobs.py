"""A stopped job of each kind, as the programs of commit fb0798fe (0.6.0) have stored it.

The jobs leave most settings at their defaults, and resume with their original files and command
lines. So a later default must not reach them. elastic/python/tests/test_stored_jobs.py runs the
checks. Never record a job again to make a test pass.

  resume       resume the named jobs, or all, and check their digests on pinned code paths
  scenario     print the stored chaos scenario as the programs write it back
  add-machine  record this machine's own digests; give it the programs of fb0798fe
  record       write the missing archives; give it the programs of fb0798fe
"""

import argparse
import contextlib
import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import stored_inputs as inputs
from driver import HERE, Elastic, standalone, wait_for
from fixtures import machine
from hub_double import DATASET, FIRST_COMMIT, LATER_COMMIT, serving_hub
from jobs import SAME_MACHINE, Stopped, archive
from stored_bucket import serving

FOLDER = HERE / "fb0798fe"
DIGESTS = FOLDER / "digests.json"
SCENARIO = FOLDER / "scenario.toml"
OWN_MODEL = "own-model"
IN_BUCKET = "--checkpoint.folder=s3://bucket/run"
ROLLBACK = "--fresh --checkpoint.load_step=4 --training.skip_batches=4:3"
ADVICE = """\
TRAJ-1: {name} ended with other digests than fb0798fe did on
  {recorded}
This machine is
  {machine}
To tell a regression from a new kind of machine, build fb0798fe here, and check its programs:
  python3 chaos-tests/released/stored_jobs.py resume OLD/target/release {name} --source OLD
If they fail too, run `add-machine` with those programs, and commit digests.json."""


@dataclass
class Job:
    line: str
    # The recording stops the job soon after this step.
    stop_after: int
    # Writes the job's inputs.
    prepare: Callable[[Elastic], None] | None = None
    # An input that is a file of this folder.
    file: str = ""
    nodes: int = 1
    step_s: float = 0.3
    dump_folder: str = "outputs"
    uses_python: bool = False
    uses_hub: bool = False

    @property
    def command(self) -> list[str]:
        return [*self.line.split(), *standalone(self.nodes)]


def script(file: str, stop_after: int) -> Job:
    return Job(f"run {Path(file).name}", stop_after, file=file, uses_python=True)


def reader(version: int) -> Job:
    line = f"run job.toml --training.dataset_reader={version}"
    if version >= 5:
        # Versions 5 and 6 differ only where one of LitGPT's records gives several examples.
        line += " --training.dataset_path=chats/chats.jsonl --sft.litgpt_records=deita-multiturn"
    return Job(line, 2, inputs.readers)


JOBS = {
    # Each checkpoint adds two entries to the Raft log, which has a snapshot after 512.
    "pretraining": Job(
        "run job.toml --training.seq_len=16 --training.steps=300 --validation.steps=2 "
        "--checkpoint.interval=1 --checkpoint.keep_latest_k=2",
        280,
        inputs.text,
        step_s=0.04,
    ),
    "default-batch": Job("run job.toml --training.steps=10", 3, inputs.text),
    "rollback": Job(
        f"run small.toml {IN_BUCKET} --checkpoint.keep_latest_k=3 {ROLLBACK}",
        7,
        inputs.tokens,
        "987d6b15/small.toml",
    ),
    "starter": Job("run finetune.toml", 3, inputs.starter, dump_folder="outputs/finetune"),
    "finetune": Job(
        "finetune some/model --data=data.jsonl --out_dir=outputs", 1, inputs.finetune, step_s=1
    ),
    "muon": Job("run muon.toml", 12, inputs.tokens, "2e5bf5e/muon.toml", nodes=2),
    "hub": Job("run sft.toml", 7, file="f358a09f/sft.toml", uses_hub=True),
    "own-model": Job(
        f"run small.toml --elastic.worker_bin=./{OWN_MODEL} --model.name=parallel "
        "--model.enable_weight_tying=false --checkpoint.keep_latest_k=1",
        5,
        inputs.tokens,
        "987d6b15/small.toml",
    ),
    "fit": script("fit_job.py", 6),
    "steps": script("987d6b15/steps_job.py", 4),
    "hf": script("2e5bf5e/hf_trainer.py", 6),
    "accelerator": script("f358a09f/accelerator_job.py", 7),
    "grpo": Job("run grpo.py", 2, inputs.grpo, step_s=1, uses_python=True),
    "generated": Job(
        "finetune some/model --data=data.jsonl --out_dir=outputs",
        2,
        inputs.other_model,
        step_s=1,
        uses_python=True,
    ),
} | {f"reader-{version}": reader(version) for version in range(1, 8)}
# The job "pretraining", after the loss of its node's folder.
LEDGER_ONLY = "ledger-only"
NAMES = [*JOBS, LEDGER_ONLY]


def programs_for(elastic: Elastic, name: str) -> Elastic:
    """The build on pinned code paths, with caches of its own, which no archive holds."""
    elastic.environment |= SAME_MACHINE | {
        "CUDA_VISIBLE_DEVICES": "",
        "HF_HUB_CACHE": str(elastic.folder / "hub"),
        "XDG_CACHE_HOME": str(elastic.folder / "cache"),
    }
    if name == OWN_MODEL:
        (elastic.folder / OWN_MODEL).symlink_to(elastic.programs / OWN_MODEL)
    elastic.pin("avx2", OWN_MODEL if name == OWN_MODEL else "elastic-worker")
    return elastic.with_python() if JOBS[name].uses_python else elastic


@contextlib.contextmanager
def servers(elastic: Elastic, job: Job, hub_commit: str) -> Iterator[None]:
    """Serves the job's dataset or bucket. Downloads the bucket into `bucket` at the end."""
    if job.uses_hub:
        with serving_hub(elastic, main=hub_commit):
            yield
    elif IN_BUCKET in job.command:
        with serving(elastic) as download:
            yield
            elastic.remove("bucket")
            download()
    else:
        yield


def train_and_stop(elastic: Elastic, job: Job, command: list[str], step: int) -> None:
    metrics = f"{job.dump_folder}/nodes/n1/metrics.jsonl"

    def has_reached_step() -> bool:
        return f'"step":{step},' in (elastic.folder / metrics).read_text()

    with elastic.running(*command, until=metrics, step_s=job.step_s, dump_folder=job.dump_folder):
        wait_for(f"step {step}", has_reached_step)


def record(elastic: Elastic, name: str) -> None:
    job = JOBS[name]
    elastic = programs_for(elastic, name)
    tools = {it.name for it in elastic.folder.iterdir()} | {"outputs", "cache", "computing"}
    if job.prepare:
        job.prepare(elastic)
    if job.file:
        inputs.copy(elastic, job.file)
    with servers(elastic, job, FIRST_COMMIT):
        if ROLLBACK in job.line:
            train_and_stop(
                elastic, job, [it for it in job.command if it not in ROLLBACK.split()], 9
            )
            # replay.py needs these logs, which a rollback would set aside.
            (elastic.folder / "before-rollback").mkdir()
            for log in "events.jsonl", "ledger":
                source = elastic.folder / "outputs/nodes/n1" / log
                source.rename(elastic.folder / "before-rollback" / log)
            elastic.remove("outputs")
        train_and_stop(elastic, job, job.command, job.stop_after)
    # The resumed job must download its commit again.
    elastic.remove(f"hub/{DATASET.replace('/', '--')}")
    files = sorted({it.name for it in elastic.folder.iterdir()} - tools)
    archive(elastic, Stopped(FOLDER / f"{name}.tar.gz", job.command), *files)


def resume(elastic: Elastic, name: str) -> dict[str, str]:
    """Trains the job to its end, and returns its digests."""
    stored = "pretraining" if name == LEDGER_ONLY else name
    elastic = programs_for(elastic, stored)
    elastic.unpack(FOLDER / f"{stored}.tar.gz")
    if name == LEDGER_ONLY:
        (elastic.folder / "outputs/nodes/n1").rename(elastic.folder / "lost-node")
        elastic.remove("outputs/nodes")
    with servers(elastic, JOBS[stored], LATER_COMMIT):
        return elastic.train(*JOBS[stored].command)


def check(elastic: Elastic, name: str) -> None:
    """A machine without a record of its own must reproduce the first record."""
    records, here = json.loads(DIGESTS.read_text()), machine()
    recorded = here if here in records else next(iter(records))
    if resume(elastic, name) != records[recorded][name]:
        sys.exit(ADVICE.format(name=name, recorded=recorded, machine=here))


def add_machine(elastic: Elastic) -> None:
    records = json.loads(DIGESTS.read_text()) if DIGESTS.exists() else {}
    if machine() in records:
        sys.exit(f"{DIGESTS} has this machine already: other digests on it are a regression")
    records[machine()] = {name: resume(elastic.within(name), name) for name in NAMES}
    DIGESTS.write_text(json.dumps(records, indent=2) + "\n")


def replay_scenario(elastic: Elastic) -> str:
    """The scenario as `elastic chaos` writes it back. The job ends before the faults fire."""
    inputs.tokens(elastic)
    job = [str(HERE / "987d6b15/small.toml"), IN_BUCKET, "--training.steps=1"]
    with serving(elastic):
        elastic("chaos", *job, f"--scenario={SCENARIO}", "--json=chaos.json", or_code=3)
    written: Path = elastic.folder / elastic.read("chaos.json")["scenario"]
    return written.read_text()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=["resume", "scenario", "add-machine", "record"])
    parser.add_argument("programs", type=Path, help="folder with elastic and elastic-worker")
    parser.add_argument("names", nargs="*", help=" ".join(NAMES))
    parser.add_argument("--source", type=Path, default=HERE / "../..", help="their checkout")
    parser.add_argument("--folder", type=Path, help="work here, in a new subfolder for each job")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        paths = (arguments.programs, arguments.source, arguments.folder or Path(scratch))
        programs, source, folder = (path.resolve() for path in paths)
        elastic = Elastic(programs, source, folder)
        match arguments.action:
            case "resume":
                for name in arguments.names or NAMES:
                    check(elastic.within(name), name)
            case "scenario":
                print(replay_scenario(elastic.within("scenario")), end="")
            case "add-machine":
                add_machine(elastic)
            case _:
                for name in arguments.names or JOBS:
                    if not (FOLDER / f"{name}.tar.gz").exists():
                        record(elastic.within(name), name)


if __name__ == "__main__":
    main()
