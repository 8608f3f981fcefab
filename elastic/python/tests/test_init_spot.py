"""What `elastic init --spot` refuses and warns of. test_fleet.py runs the files that it writes."""

import os
import re
import runpy
import shlex
import shutil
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
    flags += " --metrics.enable_wandb --gpu L4 --nproc-per-node 4"
    said = warnings(f"{COMMAND} {flags}".replace("g6.", "g9."))
    expected = ["more.txt", "--max-node-hours is 0.1", "TensorBoard files", "assumes 25 Gbit/s"]
    expected += ["WANDB_API_KEY", "would lack wandb", "at most 4 of the 8 GPUs"]
    assert [it for it in expected if it not in said] == [], said
    said = warnings(f"{COMMAND} --nproc-per-node 2 --gpu H100")
    assert "g6.xlarge has 1 GPU" in said and "has L4 GPUs" in said


def test_nodes_use_all_gpus_unless_that_would_change_the_batch():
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
    for flag in ("--training.global_batch_size=-1", "--elastic.nproc_per_node 1", packed):
        assert "uses 1 of its 4 GPUs" in warnings(f"{command} {flag}")
        assert "nproc_per_node=4" not in Path("fleet/run.sh").read_text()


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
            assert ("some/gated is gated" in warnings(COMMAND)) == (name == "gated")
        assert "gated" not in warnings(f"{COMMAND} --secret HF_TOKEN")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert "this machine's token" in warnings(COMMAND)


def test_what_a_script_would_lack_is_named():
    Process(ELASTIC, "init").finish()
    Path("helper.py").write_text(f"DATA = {os.path.abspath('job.toml')!r}\n")
    with Path("train.py").open("a") as script:
        script.write("import helper\ndef later():\n    import peft, tokenizers\n")
    command = COMMAND.replace("job.toml", "train.py")
    said = warnings(command)
    expected = ["would lack peft, tokenizers", "--include text.txt", "--include helper.py"]
    expected.append(f"helper.py names {os.getcwd()}/job.toml")
    assert [it for it in expected if it not in said] == [], said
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
    assert "model has no weights" in warnings(command)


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


def test_a_job_that_fits_only_without_its_dropout_gets_a_warning():
    Process(ELASTIC, "init").finish()
    Path(WHEEL).touch()
    flags = "--lora.r 8 --lora.target_modules all-linear --lora.dropout 0.1 --training.seq_len 2048"
    flags += " --training.local_batch_size 384 --training.global_batch_size 768"
    flags += " --activation_checkpoint.mode none"
    output = Process(ELASTIC, *shlex.split(f"{COMMAND} {flags}")).finish()
    assert "do not fit with LoRA's dropout" in output and Path("fleet").exists()
