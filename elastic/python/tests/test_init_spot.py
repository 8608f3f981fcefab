"""What `elastic init --spot` refuses. test_fleet.py runs the files that it writes."""

import shlex
from pathlib import Path

import pytest
from harness import ELASTIC, Process, free_port

WHEEL = "elastic_train-0.3.0-cp310-abi3-manylinux_2_28_x86_64.whl"
COMMAND = (
    f"init fleet --spot aws --job job.toml --wheel {WHEEL} --zone us-east-1a --gpu L4 "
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
        ("--elastic.max_nodes 2", "", "add --elastic.max_nodes"),
        ("max_nodes", "max_node", "elastic.max_node"),
        ("2_28", "2_39", "AWS Lambda needs"),
        ("0.3.0", "0.0.0", "of `make wheel`"),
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
    env = dict.fromkeys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], "testing")
    env["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{free_port()}"
    assert error in Process(ELASTIC, *shlex.split(COMMAND.replace(old, new)), **env).finish(2)
    assert not Path("fleet").exists()
