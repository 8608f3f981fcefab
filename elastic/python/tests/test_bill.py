"""`elastic plan` predicts what a job computes and stores, for the starters and all examples.

The counts come from real runs, and share no code with the plan: a probe in the worker sees each
token that enters the model, and `du` measures each checkpoint.
"""

import json
import random
import re
import shlex
import struct
import subprocess
from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest
import tomllib
from commands import elastic, write_model
from harness import ROOT, SCRIPTS
from test_journey import SIZES, plan, write_examples, write_sizes

STARTERS = ["job", "finetune"]
EXAMPLES = sorted(it.stem for it in ROOT.glob("examples/*.toml") if it.name != "Cargo.toml")
JOBS = STARTERS + EXAMPLES
TOLERANCE = 0.1

# A checkpoint has about 4 kB of metadata for each tensor, which the plan leaves out. With these
# sizes, that is a few percent.
WIDTH, HIDDEN, RANK = 128, 768, 64
COMMON = {
    # Nothing that a job file names may lead away from this machine.
    "job.dump_folder": "out",
    "checkpoint.folder": "checkpoint",
    "elastic.preemption_notice": "file:notice",
    "elastic.device": "cpu",
    "elastic.min_nodes": 1,
    "training.global_batch_size": 4,
    "validation.freq": 2,
    "checkpoint.interval": 3,
    "checkpoint.recovery": "false",
    # An asynchronous save would be postponed while the previous one is written.
    "checkpoint.async_mode": "disabled",
}
# The id of padding. No text here has this token.
PADDING = 0


@pytest.fixture(scope="session")
def probe(tmp_path_factory):
    library = tmp_path_factory.mktemp("probe") / "probe.so"
    source = SCRIPTS / "embedding_probe.cpp"
    subprocess.run(["c++", "-Wall", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return str(library)


class Job:
    def __init__(self, name):
        if name in STARTERS:
            elastic("init starter" + " --finetune" * (name == "finetune"))
        self.file = (Path("starter") if name in STARTERS else ROOT / "examples") / f"{name}.toml"
        self.sections = tomllib.loads(self.file.read_text())
        self.is_fine_tune = self.get("sft.enable", False)

    def get(self, key, default=None):
        section, name = key.split(".")
        return self.sections.get(section, {}).get(name, default)

    def line(self, settings):
        return shlex.join([str(self.file), *(f"--{key}={it}" for key, it in settings.items())])

    def shrink(self):
        """Returns the settings of a tiny model and batch."""
        settings = COMMON | {
            "training.local_batch_size": min(self.get("training.local_batch_size"), 2)
        }
        if self.get("model.pretrained"):
            write_model(hidden_size=WIDTH, intermediate_size=HIDDEN)
            settings["model.pretrained"] = "model"
        else:
            sizes = dict(
                dim=WIDTH, hidden_dim=HIDDEN, vocab_size=256, n_layers=1, n_heads=2, n_kv_heads=2
            )
            settings |= {f"model.{name}": size for name, size in sizes.items()}
        if self.get("lora.r"):
            settings["lora.r"] = RANK
        if not self.is_fine_tune:
            settings["training.seq_len"] = 32
        if not self.get("training.epochs"):
            settings["training.steps"] = 7
        return settings

    def write_data(self, held_out):
        """Returns its settings. Three epochs take about ten steps."""
        if self.is_fine_tune:
            draw, count = random.Random(0), round(14 / (1 - held_out))
            # Most examples are short, and a few are several times as long.
            write_examples("data.jsonl", [int(draw.lognormvariate(3.3, 0.9)) for _ in range(count)])
            return {"training.dataset_path": "data.jsonl", "sft.val_split_fraction": held_out}
        size = 450 if self.get("training.epochs") else 2000
        tokenizer = "model" if self.get("model.pretrained") else "byte"
        prepare("data", round(size / (1 - held_out)), held_out, tokenizer)
        return {"training.dataset_path": "data"}


def write_text(name, size, alphabet="abcdefgh "):
    Path(name).write_text("".join(random.Random(0).choices(alphabet, k=size)))


def prepare(folder, size, held_out, tokenizer="byte", alphabet="abcdefgh "):
    write_text(f"{folder}.txt", size, alphabet)
    flags = f"--validation-fraction {held_out} --tokenizer {tokenizer}"
    elastic(f"data prepare {folder}.txt --out {folder} {flags}")


def size_of(folder):
    return sum(it.stat().st_size for it in folder.rglob("*") if it.is_file())


def is_continued(before, after):
    trains, length, *ids = after
    return not trains and len(ids) == length and before[2:][1 - length :] == ids[:-1]


class Run:
    """What a real job did."""

    def __init__(self, line, nodes, probe, is_fine_tune):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LD_PRELOAD", probe)
            patch.setenv("PROBE_LOG", str(Path("probe.log").absolute()))
            measure = "--checkpoint.command 'du --bytes --summarize {checkpoint}'"
            said = elastic(f"run --standalone {nodes} {line} {measure}")
        assert "no failures" in said, said
        self.validations = len(re.findall("^validate step|^finished.*validation loss", said, re.M))

        # How often each id was embedded.
        self.trained, self.validated = Counter(), Counter()
        lookups = [[*map(int, it.split())] for it in Path("probe.log").read_text().splitlines()]
        # A starting worker tests its arithmetic on a model of another width.
        lookups = [rest for width, *rest in lookups if width == WIDTH]
        # A fine-tune answers some prompts, which feeds it the same text with one more token.
        grown = [at for at, pair in enumerate(pairwise(lookups)) if is_continued(*pair)]
        answers = {*grown, *(at + 1 for at in grown)} if is_fine_tune else ()
        for trains, length, *ids in (it for at, it in enumerate(lookups) if at not in answers):
            # Pretraining ends with a text sample, whose prompt is shorter than a sequence.
            if not is_fine_tune and length < lookups[0][1]:
                break
            (self.trained if trains else self.validated).update(ids)

        logs = "".join(it.read_text() for it in Path("out/nodes").glob("*/command.log"))
        saves = re.findall(r"^(\d+)\t.*/step-(\d+)$", logs, re.M)
        self.saves = {int(step): int(size) for size, step in saves}
        folders = (it for it in Path("out/checkpoint").iterdir() if it.is_dir())
        self.kept = sum(size_of(it) for it in folders if not it.name.startswith("ledger"))
        self.has_deleted = len([*Path("out/checkpoint").glob("step-*")]) < len(self.saves)


def without_padding(ids):
    return ids.total() - ids[PADDING]


def compare(job, settings, probe, nodes=1):
    """Returns the plan and the run."""
    line = job.line(settings)
    planned, run = plan(f"--nodes {nodes} {line}"), Run(line, nodes, probe, job.is_fine_tune)
    validation = planned.get("validation") or Counter()
    save = max(run.saves.values())
    # The planned value, and the counted one or its bounds.
    rows = {
        "tokens": (planned.get("tokens"), without_padding(run.trained)),
        "computed tokens": (planned.get("computed_tokens"), run.trained.total()),
        "validations": (validation["count"], run.validations),
        "validated tokens": (validation["tokens"], without_padding(run.validated)),
        "computed validated tokens": (validation["computed_tokens"], run.validated.total()),
        "saves": (planned.get("saves"), len(run.saves)),
        "bytes of a save": (planned["checkpoint_bytes"], save),
        # An old checkpoint is deleted only after a new one has been written.
        "storage": (planned.get("storage_bytes"), run.kept, run.kept + save * run.has_deleted),
    }
    wrong = [
        f"{name}: planned {value}, counted {counted}"
        for name, (value, *counted) in rows.items()
        if value is None
        or not (1 - TOLERANCE) * counted[0] <= value <= (1 + TOLERANCE) * counted[-1]
    ]
    assert not wrong, "\n".join([*wrong, f"elastic plan --json --nodes {nodes} {line}"])
    assert run.trained and len(run.saves) > 1
    return planned, run


def compare_job(name, settings, probe, held_out=0.3, nodes=1):
    job = Job(name)
    compare(job, job.shrink() | job.write_data(held_out) | settings, probe, nodes)


def validating(batches):
    return {"validation.enable": "true", "validation.steps": batches}


def test_the_plan_predicts_a_fine_tune(probe):
    compare_job("finetune", {}, probe)


def compare_mixture(settings, probe):
    # The tokens to train on, and the letters by which the probe tells them apart.
    sources = {"web": (2000, "abcd"), "code": (200, "wxyz")}
    for folder, (tokens, alphabet) in sources.items():
        prepare(folder, 2 * tokens, 0.5, alphabet=alphabet)
    job, mixture = Job("job"), {"training.dataset_path": "0.5:web,0.5:code"}
    planned, run = compare(job, job.shrink() | mixture | validating(3) | settings, probe)
    # The probe itself is exact: 7 steps of 4 sequences, and 4 validations of 3 times 2.
    assert (run.trained.total(), run.validated.total()) == (7 * 4 * 32, 4 * 3 * 2 * 32)
    assert [Path(it["path"]).name for it in planned["datasets"]] == [*sources]
    for dataset, (tokens, alphabet) in zip(planned["datasets"], sources.values(), strict=True):
        epochs = sum(run.trained[ord(it)] for it in alphabet) / tokens
        assert (dataset["tokens"], dataset["epochs"]) == pytest.approx((tokens, epochs), TOLERANCE)


def test_the_plan_predicts_a_mixture_and_its_epochs(probe):
    compare_mixture({}, probe)


def test_campaign_the_plan_predicts_a_mixture_that_changes(probe):
    compare_mixture({"training.mixture_schedule": "3: 0.25 0.75"}, probe)


@pytest.mark.parametrize("name", JOBS)
def test_campaign_the_plan_predicts_a_job(name, probe, tmp_path, monkeypatch):
    """With its own validation, with less held-out data than validation.steps, and with more."""
    for n, (settings, held_out) in enumerate(
        [({}, 0.3), (validating(1000), 0.3), (validating(12), 0.9)]
    ):
        (tmp_path / str(n)).mkdir()
        monkeypatch.chdir(tmp_path / str(n))
        compare_job(name, settings, probe, held_out)


# Several ranks repeat a micro-batch before each save, to detect silent data corruption. The plan
# leaves that out, so these jobs save as rarely as real ones.
RARELY = {"checkpoint.interval": 50, "validation.freq": 25}
FEW_KEPT = {"training.steps": 26, "checkpoint.keep_latest_k": 2}
PACKED = {"sft.packing": "true", "training.seq_len": 128, "training.epochs": 6}
# The job, its nodes, and more settings.
VARIATIONS = {
    "two_nodes": ("shakespeare", 2, RARELY | {"training.steps": 105}),
    "fine_tune_on_two_nodes": ("finetune", 2, RARELY | {"training.epochs": 30}),
    "last_step_due": ("shakespeare", 1, {"training.steps": 12}),
    "unlimited_validation": ("shakespeare", 1, validating(-1)),
    "first_step_saved": ("job", 1, {"checkpoint.enable_first_step_checkpoint": "true"}),
    "deleted_checkpoints": ("job", 1, FEW_KEPT),
    "permanent_checkpoints": ("job", 1, FEW_KEPT | {"checkpoint.permanent_interval": 6}),
    "growing_batch": ("job", 1, {"training.batch_size_schedule": "0:2,4:4"}),
    "two_examples_at_once": ("finetune", 1, {"training.local_batch_size": 2}),
    # All losses are equal, so the first checkpoint stays the best, as the plan must allow for.
    "best_kept": (
        "finetune",
        1,
        {"checkpoint.keep_latest_k": 2, "checkpoint.interval": 2, "optimizer.lr": 0},
    ),
    "packed": ("finetune", 1, PACKED),
    "raw_text": ("job", 1, validating(-1) | {"training.dataset_path": "data.txt"}),
}


@pytest.mark.parametrize("variation", VARIATIONS)
def test_campaign_the_plan_predicts_a_variation(variation, probe):
    name, nodes, settings = VARIATIONS[variation]
    compare_job(name, settings, probe, nodes=nodes)


def inflate(folder, tokens):
    """Makes a prepared dataset that large, with sparse files. A twentieth is held out."""
    file = Path(folder, "dataset.json")
    description = json.loads(file.read_text())
    for split, count in {"train": tokens * 19 // 20, "validation": tokens // 20}.items():
        description[f"{split}_tokens"] = count
        with Path(folder, f"{split}.tok").open("r+b") as split_file:
            [width] = struct.unpack_from("<I", split_file.read(64), 12)
            split_file.seek(24)
            split_file.write(struct.pack("<Q", count))
            split_file.truncate(64 + count * width)
    file.write_text(json.dumps(description))


@pytest.mark.parametrize("is_huge", [False, True], ids=["tiny", "huge"])
@pytest.mark.parametrize("name", JOBS)
def test_validation_takes_under_a_tenth_of_the_time(name, is_huge):
    """Plans the job at its real size, on the machines that its file names."""
    job = Job(name)
    nodes = job.get("elastic.min_nodes", 1)
    machine = re.search(r"--instance-type \S+", job.file.read_text())
    flags = machine[0] if machine else f"--gpu H100 --gpus-per-node {8 if nodes > 1 else 1}"
    settings = {"training.dataset_path": "data", "checkpoint.folder": "checkpoint"}
    if model := job.get("model.pretrained"):
        settings["model.pretrained"] = model = model if model in SIZES else "Qwen/Qwen3-8B"
        write_sizes(model)
    if job.is_fine_tune:
        # With so many, a validation of all held-out examples would take too long.
        many = 12 * job.get("validation.freq", 100) * job.get("training.global_batch_size")
        write_examples("data", (n % 9 + 1 for n in range(many if is_huge else 100)))
    else:
        prepare("data", 1000, 0.05, model or "byte")
        inflate("data", 10**11 if is_huge else 10**6)
    line = f"--nodes {nodes} {flags} {job.line(settings)}"
    planned = plan(line)
    assert planned["datasets"], "the plan has not read the data"
    if job.get("validation.enable"):
        assert 0 < planned["validation"]["share"] < 0.1, line
    else:
        assert planned["validation"] is None
