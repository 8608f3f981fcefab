"""The pretraining guide's job, from text files to a model, by the commands of the guide.

test_manual.py runs the rest of that page, and checks its figures at the job's full size.
"""

import json
import os
import random
import re
import subprocess
import sysconfig
from pathlib import Path

import boto3
import journey
import numpy as np
import pytest
import torch
import transformers
from commands import AUTO, result, slow_steps, write_model
from fleet import write_program
from harness import PYTHON, ROOT, Process, free_port
from manual import Page
from test_fleet import fleet, wheel  # noqa: F401
from test_journey import AWS, WHEEL
from test_spot_page import MockMetadata, alerts  # noqa: F401

EXAMPLE = ROOT / "examples/pretrain-1b-spot.toml"
# The hub's test double serves a tiny model under this name, with other sizes than the job's.
TOKENIZER = "HuggingFaceTB/SmolLM2-135M"
SEQ_LEN = 16
TINY = {
    "model.dim": 48,
    "model.n_layers": 2,
    "model.n_heads": 4,
    "model.n_kv_heads": 2,
    "model.hidden_dim": 64,
    "model.vocab_size": 264,
    "optimizer.lr": 0.01,
    "lr_scheduler.warmup_steps": 2,
    "training.seq_len": SEQ_LEN,
    "training.local_batch_size": 2,
    "training.global_batch_size": 4,
    "training.mixed_precision_param": '"float32"',
    "validation.enable": "true",
    "validation.freq": 50,
    "validation.steps": 3,
}
# torchtitan's packages have no TOML files. Like its llama3_8b.toml, this one names a tokenizer and
# data that are not here, saves nothing, and leaves sharding and batch to the defaults.
# ELASTIC_TEST_TORCHTITAN_FILE names a file to take instead.
TORCHTITAN = """
model = { name = "llama3", flavor = "8B", hf_assets_path = "missing" }
training = { dataset = "c4", seq_len = 8192, local_batch_size = 1 }
parallelism = { data_parallel_shard_degree = -1 }
checkpoint = { enable = false, async_mode = "disabled", last_save_model_only = true }
activation_checkpoint = { selective_ac_option = "op" }
validation = { enable = false, dataset = "c4_validation" }
metrics = { enable_tensorboard = true }
profiling = { enable_profiling = true }
"""
TASK = """
task: sums
dataset_path: json
dataset_kwargs: {data_files: {test: tasks/sums.jsonl}}
test_split: test
output_type: multiple_choice
doc_to_text: question
doc_to_choice: choices
doc_to_target: 0
metric_list: [{metric: acc}]
"""


def write_corpus():
    """Two folders of text, on which a model has different losses."""
    draw = random.Random(0)
    lines = {"web": "{} plus {} is {}.\n", "code": "assert add({}, {}) == {}\n"}
    for part, line in lines.items():
        pairs = [(draw.randrange(10), draw.randrange(10)) for _ in range(8000)]
        Path("corpus", part).mkdir(parents=True)
        Path("corpus", part, "0.txt").write_text("".join(line.format(*p, sum(p)) for p in pairs))


class Reader:
    """Follows the guide with a tiny model on CPUs, for `steps` and then a quarter more."""

    def __init__(self, source, steps, nodes, endpoint):
        self.steps, self.all_steps = steps, steps * 5 // 4
        self.page = Page(
            "docs/guides/pretrain.md",
            {
                "p5.48xlarge": "p5.4xlarge",
                "--nodes 2:4": f"--nodes {nodes}:{nodes}",
                # No node may poll a cloud's metadata service.
                "--spot aws": f"--spot aws --elastic.device cpu {endpoint}",
                "54000": str(self.all_steps),
                "0.111": "0.2",
                # So that transformers has the weights that were validated.
                "hf-model --export-dtype bfloat16": "hf-model",
            },
        )
        write_model(f"hub/models/{TOKENIZER}")
        write_corpus()
        self.run("for part in")
        settings = TINY | {"training.steps": steps}
        settings |= {"elastic.min_nodes": nodes, "elastic.max_nodes": nodes}
        {"example": self.copy_example, "torchtitan": self.convert}[source](settings)

    def copy_example(self, settings):
        self.job, self.name = EXAMPLE.name, "llama-1b"
        text = EXAMPLE.read_text()
        for name, value in settings.items():
            section, key = name.split(".")
            line = rf"(?m)^(\[{section}\]\n(?:.+\n)*?{key} = ).*"
            text, count = re.subn(line, rf"\g<1>{value}", text)
            assert count == 1, name
        Path(self.job).write_text(text)

    def convert(self, settings):
        self.job, self.name = "llama-8b.toml", "llama-8b"
        given = os.environ.get("ELASTIC_TEST_TORCHTITAN_FILE")
        Path("llama3_8b.toml").write_text(Path(given).read_text() if given else TORCHTITAN)
        flags = [f"--{key}={value}" for key, value in settings.items() if "elastic." not in key]
        self.page.substitute("--training.global_batch_size 64", " ".join(flags))
        self.page.substitute(EXAMPLE.name, self.job)
        self.page.substitute("llama-1b", self.name)
        self.run("--print-job")

    def shell(self, script, code=0, **variables):
        return self.page.shell(script, ".", **{"AWS_REGION": "us-east-1"} | variables).finish(code)

    def run(self, words, **variables):
        return self.shell(self.page.take(words), **variables)

    def follow(self, train):
        """`train` gets the words of a block that starts a fleet, and returns the job's status."""
        planned = self.run("elastic plan")
        assert f"--job {self.job} " in journey.printed(planned, "elastic init")
        written = self.run("elastic init fleet")
        assert journey.printed(written, "bash fleet/up") == self.page.take("fleet/up.sh").strip()
        # The data in the bucket is read, and fits. Only torchtitan's traces are worth a warning.
        said = planned + written
        assert "not checked" not in said, said
        assert said.count("warning") == said.count("TensorBoard"), said
        assert train("fleet/up.sh")["step"] == self.steps

        # Without the flag, the nodes would refuse the last phase.
        forgetful = self.page.take("elastic init last").partition("\nbash")[0]
        forgetful = forgetful.replace("--job.reconfigure", "").replace("init last", "init other")
        assert re.search(r"(?s)would fail.*--job\.reconfigure", self.shell(forgetful, 2))
        status = train("last/up.sh")
        assert status["step"] == self.all_steps
        assert status["digests"]["weights_sha256"] == self.weights_of_one_run()

        # The model needs nothing but the bucket.
        self.shell("rm -r hub; mkdir later")
        self.run("last/down.sh", **journey.elsewhere("later"))
        assert status["validation_loss"] == pytest.approx(loss_in_transformers(), abs=1e-4)
        # Guessing bytes would give 5.6.
        assert status["validation_loss"] < 4

    def weights_of_one_run(self):
        """Both phases, planned in advance, on one node without faults."""
        said = self.shell(
            f"elastic run {self.job} --standalone 1 --nodes 1 --checkpoint.folder quiet "
            f"--training.steps {self.all_steps} --lr_scheduler.decay_ratio 0.2 "
            f"--training.mixture_schedule '{self.steps}: 0.5 0.5'"
        )
        return result(said)[1]


def loss_in_transformers():
    """On the first held-out samples, of which the last mixture takes as many from each dataset."""
    model, report = AUTO.from_pretrained("hf-model", output_loading_info=True)
    assert not any(report.values()), report
    tokenizer = transformers.AutoTokenizer.from_pretrained("hf-model")
    s3 = boto3.Session(region_name="us-east-1").client("s3")
    count = TINY["validation.steps"] * TINY["training.local_batch_size"] // 2
    samples = []
    for part in ("web", "code"):
        stored = s3.get_object(Bucket="my-bucket", Key=f"{part}/validation.tok")["Body"].read()
        tokens = torch.tensor(np.frombuffer(stored, "<u2", offset=64).astype(int))
        text = tokenizer.decode(tokens, skip_special_tokens=True)
        assert text and Path("corpus", part, "0.txt").read_text().endswith(text)
        samples.append(tokens.unfold(0, SEQ_LEN + 1, SEQ_LEN)[:count])
    batch = torch.cat(samples)
    return model(batch, labels=batch).loss.item()


@pytest.fixture
def endpoint(alerts, monkeypatch):  # noqa: F811
    """A bucket and a hub. Yields the flag that stands in for a cloud's metadata service."""
    for name, value in journey.elsewhere("laptop").items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    metadata = MockMetadata()
    yield f"--elastic.preemption_endpoint={metadata.url}"
    metadata.server.shutdown()


def test_the_guide_leads_from_text_through_a_node_to_a_model(endpoint, monkeypatch):
    write_program(Path("bin/aws"), AWS)
    monkeypatch.setenv("PATH", str(Path("bin").absolute()), prepend=os.pathsep)
    Path(WHEEL).touch()
    reader = Reader("example", 8, 1, endpoint)

    def train(words):
        node = Path(f"node-of-{Path(words).parent}").absolute()
        assert "warning" not in reader.run(words, UPLOAD=str(node))
        [run] = re.findall("^elastic run .*", (node / "run.sh").read_text(), re.MULTILINE)
        run = f"tar xf ../job.tar; {run} --listen 127.0.0.1:{free_port()}"
        token = "of-this-test-only"
        journey.shell(run, node / "job", ELASTIC_TOKEN=token, **journey.elsewhere(node))
        status = "elastic status --json --checkpoint-folder s3://my-bucket/llama-1b 2>/dev/null"
        return json.loads(reader.shell(f"{status} || true"))

    reader.follow(train)


@pytest.mark.parametrize("source", ["example", "torchtitan"])
def test_campaign_the_guide_leads_from_text_through_a_preemption_to_a_model(fleet, source):  # noqa: F811
    reader = Reader(source, 72, 2, fleet.endpoint)
    fleet.variables = {"ELASTIC_FAULT_BREAKPOINTS": os.getcwd()}

    def train(words):
        reader.run(words)
        if words == "fleet/up.sh":
            with slow_steps():
                fleet.await_training(2)
                fleet.preempt(next(iter(fleet.machines)))
                assert fleet.status()["step"] < reader.steps
        else:
            fleet.until(fleet.size)
        fleet.await_zero()
        assert fleet.state()["ended"] is None, fleet.logs()
        return fleet.status()

    reader.follow(train)
    assert not fleet.autoscaling.describe_auto_scaling_groups()["AutoScalingGroups"]


@pytest.fixture
def lm_eval(monkeypatch):
    """An environment that adds the harness to this one's packages."""
    venv = ROOT / os.environ.get("DEPS", ".deps") / "lm-eval"
    subprocess.run([PYTHON, "-m", "venv", "--without-pip", venv], check=True)
    [packages] = venv.glob("lib/python*/site-packages")
    (packages / "tests.pth").write_text(sysconfig.get_path("purelib"))
    install = ["-m", "pip", "install", "--quiet", "lm-eval[hf]==0.4.13"]
    subprocess.run([venv / "bin/python", *install], check=True)
    monkeypatch.setenv("PATH", str(venv / "bin"), prepend=os.pathsep)


def test_campaign_lm_eval_scores_checkpoints_during_the_run(lm_eval, endpoint):
    reader = Reader("example", 100_000, 1, endpoint)
    Path("tasks").mkdir()
    Path("tasks/sums.yaml").write_text(TASK)
    sums = [{"question": f"{n} plus 1 is", "choices": [str(n + 1), "?"]} for n in range(8)]
    Path("tasks/sums.jsonl").write_text("".join(json.dumps(it) + "\n" for it in sums))
    reader.page.substitute("hellaswag", "sums --include_path tasks")
    reader.page.substitute("sleep 3600", "sleep 1")
    flags = ["--standalone=1", "--checkpoint.interval=20", "--checkpoint.keep_latest_k=0"]
    offline = {"HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1"}
    # It starts before the first checkpoint exists, in a shell that goes on after an error.
    loop = reader.page.shell(f"set +e\n{reader.page.take('lm_eval')}", ".", **offline)
    try:
        with slow_steps(1.03):
            job = Process(
                "elastic", "run", reader.job, *flags, ELASTIC_FAULT_BREAKPOINTS=os.getcwd()
            )
            loop.until(lambda: len(list(Path().glob("scores/step-*/results_*.json"))) > 1)
    finally:
        reader.page.kill_all()
    assert job.child.poll() is None, job.output()
    for scores in Path().glob("scores/step-*/results_*.json"):
        # The text has no question mark.
        assert json.loads(scores.read_text())["results"]["sums"]["acc,none"] == 1
