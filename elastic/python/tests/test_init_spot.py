"""What `elastic init --spot` refuses. test_fleet.py runs the files that it writes."""

import shlex
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest
from harness import ELASTIC, Process

WHEEL = "elastic_train-0.4.0-cp310-abi3-manylinux_2_28_x86_64.whl"
COMMAND = (
    f"init fleet --spot aws --job job.toml --wheel {WHEEL} --zone us-east-1a --gpu L4 "
    "--instance-type g6.xlarge --checkpoint.folder s3://bucket/run --elastic.max_nodes 2"
)


class MockBucket(BaseHTTPRequestHandler):
    """Denies access. A closed port would be retried for seconds."""

    def do_GET(self):
        self.send_error(403)

    do_HEAD = do_GET


@pytest.fixture(autouse=True)
def bucket(monkeypatch):
    with HTTPServer(("127.0.0.1", 0), MockBucket) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            monkeypatch.setenv(name, "testing")
        yield
        server.shutdown()


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("--spot aws", "", "unexpected argument"),
        ("--zone us-east-1a", "", "--zone <ZONE>"),
        ("us-east-1a", "us-east-1", "such as us-east-1a"),
        ("s3://bucket/run", "run", "a fleet needs a bucket"),
        ("bucket/run", "bucket/", "is a whole bucket"),
        ("bucket/run", "bucket/*", "cannot contain '*'"),
        ("--elastic.max_nodes 2", "", "add --elastic.max_nodes"),
        ("max_nodes", "max_node", "there is no key elastic.max_node:"),
        (
            "aws",
            "aws --training.seq_len 65536 --training.local_batch_size 512 "
            "--training.global_batch_size 1024",
            "fits no size",
        ),
        ("g6.xlarge", "g6xlarge", "such as p4de.24xlarge"),
        ("aws", "aws --email me", "expected an address"),
        ("aws", "aws --nodes 1:2", "set --elastic.min_nodes"),
        ("2_28", "2_39", "AWS Lambda needs"),
        ("0.4.0", "0.0.0", "that you installed"),
        ("aws", "aws --training.dataset_path /data", "would not exist on the nodes"),
        ("aws", "aws --job.dump_folder out", "remove --job.dump_folder"),
        ("aws", "aws --include missing", 'cannot copy --include "missing"'),
        ("aws", "aws --include gs://bucket/data", "copy it to S3"),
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


def test_likely_mistakes_get_a_warning():
    Process(ELASTIC, "init").finish()
    Path(WHEEL).touch()
    Path("requirements.txt").write_text("-r more.txt\n")
    flags = "--training.steps 100000000 --max-node-hours 0.1 --metrics.enable_tensorboard"
    output = Process(ELASTIC, *shlex.split(f"{COMMAND} {flags}")).finish()
    for warning in ("more.txt", "--max-node-hours is 0.1", "TensorBoard files", "25 Gbit/s"):
        assert warning in output


def test_a_job_that_fits_only_without_its_dropout_gets_a_warning():
    Process(ELASTIC, "init").finish()
    Path(WHEEL).touch()
    flags = "--lora.r 8 --lora.target_modules all-linear --lora.dropout 0.1 --training.seq_len 2048"
    flags += " --training.local_batch_size 384 --training.global_batch_size 768"
    flags += " --activation_checkpoint.mode none"
    output = Process(ELASTIC, *shlex.split(f"{COMMAND} {flags}")).finish()
    assert "do not fit with LoRA's dropout" in output and Path("fleet").exists()
