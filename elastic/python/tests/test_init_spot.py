"""What `elastic init --spot` refuses and warns of. test_fleet.py runs the files that it writes."""

import json
import math
import os
import re
import runpy
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from commands import hub_double, printed, write_model, write_records
from harness import ELASTIC, ROOT, Process

WHEEL = "elastic_train-0.6.0-cp310-abi3-manylinux_2_28_x86_64.whl"
COMMAND = (
    f"init fleet --spot aws --job job.toml --wheel {WHEEL} --zone us-east-1a "
    "--instance-type g6.xlarge --checkpoint.folder s3://bucket/run --elastic.max_nodes 2"
)


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("--spot aws", "", "unexpected argument"),
        ("--zone us-east-1a", "", "--zone <ZONE>"),
        ("us-east-1a", "us-east-1", "such as us-east-1a"),
        ("s3://bucket/run", "run", "a fleet needs a bucket"),
        ("bucket/run", "bucket/", "is a whole bucket"),
        ("bucket/run", "bucket/*", "cannot contain '*'"),
        ("--elastic.max_nodes 2", "", "add --nodes MIN:MAX"),
        ("max_nodes", "max_node", "there is no setting elastic.max_node:"),
        (
            "aws",
            "aws --training.seq_len 65536 --training.local_batch_size 512 "
            "--training.global_batch_size 1024",
            "fits no size",
        ),
        ("g6.xlarge", "g6xlarge", "such as p4de.24xlarge"),
        ("aws", "aws --email me", "expected an address"),
        ("g6.xlarge", "g9.xlarge", "add --gpu NAME"),
        ("2_28", "2_39", "AWS Lambda needs"),
        ("0.6.0", "0.0.0", "that you installed"),
        ("aws", "aws --training.dataset_path /missing", 'cannot copy training.dataset_path "/m'),
        ("aws", "aws --include /bin/sh", "would not exist on the nodes"),
        ("aws", "aws --job.dump_folder out", "remove --job.dump_folder"),
        ("aws", "aws --include missing", 'cannot copy --include "missing"'),
        ("aws", "aws --include gs://bucket/data", "copy it to S3"),
        ("job.toml", "train.py --job.script_args='--hub_token abc'", "add --secret HF_TOKEN"),
        ("aws", "aws --checkpoint.command='up --password abc'", "--password '***'"),
        ("aws", "aws --secret NAME=value", "only the variable's name"),
        ("aws", "aws --max-node-hours 0", "--max-node-hours"),
        ("aws", "skypilot --max-node-hours 1", "need --spot aws"),
        ("aws", "aws --nproc-per-node 2", "g6.xlarge has 1 GPU"),
        ("aws", "aws --metrics.enable_wandb --without wandb", "would lack wandb"),
        ("aws", "aws --metrics.enable_wandb", "add --secret WANDB_API_KEY"),
        ("aws", "aws --metrics.enable_mlflow", "add --secret MLFLOW_TRACKING_URI"),
        (
            "aws",
            "aws --model.dim 2048 --model.n_layers 30 --model.hidden_dim 8192 --model.n_heads 16 "
            "--model.n_kv_heads 16",
            "raise it to 2",
        ),
    ],
)
def test_a_fleet_that_cannot_work_is_not_written(old, new, error):
    Process(ELASTIC, "init").finish()
    Path(WHEEL).touch()
    Path(WHEEL.replace("2_28", "2_39")).touch()
    assert error in Process(ELASTIC, *shlex.split(COMMAND.replace(old, new))).finish(2)
    assert not Path("fleet").exists()


def warnings(line):
    """The list that follows the plan."""
    Path(WHEEL).touch()
    shutil.rmtree("fleet", ignore_errors=True)
    return Process(ELASTIC, *shlex.split(line)).finish().partition("before you rent")[2]


def refusal(line):
    Path(WHEEL).touch()
    shutil.rmtree("fleet", ignore_errors=True)
    said = Process(ELASTIC, *shlex.split(line)).finish(2)
    assert not Path("fleet").exists()
    return said.partition("this fleet would fail")[2]


def test_an_aws_fleet_has_a_cap_with_room_for_its_plan():
    Process(ELASTIC, "init").finish()
    Path(WHEEL).touch()
    said = Process(ELASTIC, *shlex.split(COMMAND), "--training.steps=100000000").finish()
    [cap] = re.findall(r"after (\d+) node hours", said)
    assert f"MaxNodeHours={cap} " in Path("fleet/up.sh").read_text()
    assert "bash fleet/up.sh MaxNodeHours=HOURS" in said
    line = "plan job.toml --instance-type g6.xlarge --nodes 1:2 --json --training.steps=100000000"
    sizes = json.loads(subprocess.check_output([ELASTIC, *line.split()]))["sizes"]
    assert int(cap) == math.ceil(3 * max(it["node_hours"] for it in sizes) + 4) > 10
    warnings(f"{COMMAND} --max-node-hours 7")
    assert "MaxNodeHours=7 " in Path("fleet/up.sh").read_text()


def test_the_missing_bucket_and_size_are_named_together():
    Process(ELASTIC, "init").finish()
    said = Process(ELASTIC, *shlex.split(COMMAND.split(" --checkpoint.folder")[0])).finish(2)
    assert "needs a bucket" in said and "needs a largest size" in said


def test_likely_mistakes_are_listed_together():
    Process(ELASTIC, "init").finish()
    assert not warnings(COMMAND)
    assert "no faster than with 1" in warnings(f"{COMMAND} --gbit 0.01")
    Path("requirements.txt").write_text("-r more.txt\n")
    flags = "--training.steps 100000000 --max-node-hours 0.1 --metrics.enable_tensorboard"
    flags += " --gpu L4 --nproc-per-node 4"
    said = warnings(f"{COMMAND} {flags}".replace("g6.", "g9."))
    expected = ["more.txt", "--max-node-hours is 0.1", "TensorBoard files", "assumes 25 Gbit/s"]
    expected += ["at most 4 of the 8 GPUs"]
    assert [it for it in expected if it not in said] == [], said
    assert "has L4 GPUs" in warnings(f"{COMMAND} --gpu H100")


def test_nodes_use_all_gpus_if_the_job_can():
    Process(ELASTIC, "init").finish()
    command = COMMAND.replace("g6.xlarge", "g6.12xlarge").replace("max_nodes 2", "max_nodes 1")
    assert not warnings(command)
    assert "--elastic.nproc_per_node=4" in Path("fleet/run.sh").read_text()
    write_records()
    packed = "--sft.enable --sft.examples_per_step 8 --training.dataset_path data.jsonl "
    packed += "--training.seq_len 256"
    # Twelve ranks have too few micro-batches for a pipeline.
    pipeline = "--elastic.min_nodes 3 --elastic.max_nodes 3 --training.global_batch_size 6 "
    pipeline += "--parallelism.pipeline_parallel_degree 3 --model.n_layers 12"
    assert "uses 1 of its 4" in warnings(command.replace("--elastic.max_nodes 1", pipeline))
    assert "uses 1 of its 4 GPUs" in warnings(f"{command} --elastic.nproc_per_node 1")
    assert "nproc_per_node=1" in Path("fleet/run.sh").read_text()
    for flag in ("--training.global_batch_size=-1", packed):
        assert "of its 4 GPUs" not in warnings(f"{command} {flag}")
        assert "nproc_per_node=4" in Path("fleet/run.sh").read_text()


def test_only_a_gated_model_needs_the_token(monkeypatch):
    write_records()
    monkeypatch.setenv("HF_HOME", str(Path("home").absolute()))
    monkeypatch.setenv("HF_TOKEN", "secret")
    monkeypatch.delenv("HF_HUB_OFFLINE")
    with hub_double(Path("hub").absolute()) as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        for name in ("open", "gated"):
            write_model(f"hub/models/some/{name}")
            # It names this machine's cache.
            job = printed(f"finetune some/{name} --data data.jsonl --sft.examples_per_step 16")
            Path("job.toml").write_text(job)
            said = refusal(COMMAND) if name == "gated" else warnings(COMMAND)
            assert ("some/gated is gated" in said) == (name == "gated")
        assert "gated" not in warnings(f"{COMMAND} --secret HF_TOKEN")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert "this machine's token" in warnings(COMMAND)


def test_what_a_script_would_lack_is_named():
    Process(ELASTIC, "init").finish()
    Path("helper.py").write_text(f"DATA = {os.path.abspath('job.toml')!r}\n")
    with Path("train.py").open("a") as script:
        script.write("Path('tuned').mkdir(exist_ok=True)\n")
        script.write("import helper\ndef later():\n    import peft, tokenizers\n")
    command = COMMAND.replace("job.toml", "train.py")
    said = refusal(command)
    expected = ["would lack peft, tokenizers", "--include text.txt", "--include helper.py"]
    expected.append(f"helper.py names {os.getcwd()}/job.toml")
    assert [it for it in expected if it not in said] == [], said
    optional = f"--without peft --without tokenizers --without {os.getcwd()}/job.toml"
    Path("tuned").mkdir(exist_ok=True)
    assert "lack" not in warnings(f"{command} --include text.txt --include helper.py {optional}")
    Path("requirements.txt").write_text("PEFT>=0.1  # it needs tokenizers\ntransformers[torch]\n")
    Path("helper.py").write_text("")
    assert "lack" not in warnings(f"{command} --include text.txt --include helper.py")


def test_a_fine_tune_in_another_folder_brings_its_packages_and_needs_weights():
    write_model()
    write_records()
    Process(ELASTIC, "init", "sub", "--finetune", "model").finish()
    Path("sub/requirements.txt").write_text("numpy==2.0\n")
    command = COMMAND.replace("job.toml", "sub/finetune.toml --data data.jsonl")
    assert "weights" not in warnings(command)
    assert "-rsub/requirements.txt" in Path("fleet/run.sh").read_text()
    os.remove("model/model.safetensors")
    assert "model has no weights" in refusal(command)


def test_the_starter_script_finds_its_data_after_both_have_moved():
    write_records("first/data.jsonl")
    Process(
        "env", "-C", "first", ELASTIC, "init", "sub", "--trainer", "a/b", "--data", "data.jsonl"
    ).finish()
    os.rename("first", "moved")
    [line] = re.findall("^DATA = (.*)", Path("moved/sub/train.py").read_text(), re.MULTILINE)
    found = eval(line, {"Path": Path, "__file__": "moved/sub/train.py"})
    assert found == os.path.abspath("moved/data.jsonl")
    assert "peft" in Path("moved/sub/requirements.txt").read_text().split()


def test_the_group_does_not_shrink_while_its_nodes_run(monkeypatch):
    """One of them may be saving the model."""
    for name in ("GROUP", "LAUNCH", "ZONE"):
        monkeypatch.setenv(name, "test")
    for name, value in {
        "FLEET": "s3://a/b",
        "MAX_NODES": "8",
        "AWS_DEFAULT_REGION": "us-east-1",
    }.items():
        monkeypatch.setenv(name, value)
    scaler = runpy.run_path(ROOT / "elastic/src/command/init/spot/aws/scaler.py")
    state = scaler["State"](nodes=list("abc"), needs_final_run=False)
    for wanted, size in [(2, 3), (5, 5)]:
        status = {"capacity": {"wanted": wanted}, "job": {"condition": "training", "held": False}}
        assert scaler["wanted_size"](state, status) == size


@pytest.mark.parametrize(("gpu", "is_too_old"), [("B200", False), ("B300", True)])
def test_a_b300_needs_a_torch_that_compiles_for_it(gpu, is_too_old):
    Process(ELASTIC, "init").finish()
    Path("requirements.txt").write_text("torch==2.10.0\n")
    command = COMMAND.replace("job.toml", "train.py").replace("g6.", "g9.")
    said = warnings(f"{command} --gpu {gpu} --include text.txt")
    assert ("this GPU needs torch 2.11" in said) == is_too_old


def test_a_job_that_fits_only_without_its_dropout_gets_a_warning():
    Process(ELASTIC, "init").finish()
    Path(WHEEL).touch()
    flags = "--lora.r 8 --lora.target_modules all-linear --lora.dropout 0.1 --training.seq_len 2048"
    flags += " --training.local_batch_size 384 --training.global_batch_size 768"
    flags += " --activation_checkpoint.mode none"
    output = Process(ELASTIC, *shlex.split(f"{COMMAND} {flags}")).finish()
    assert "do not fit with LoRA's dropout" in output and Path("fleet").exists()
