"""Runs the AWS fleet's scaler minute by minute, with doubles of AWS and of the job's status."""

import io
import json
import runpy
import time
from types import SimpleNamespace

import boto3
import pytest
from harness import ROOT

MAX_NODES = 4
BOOT_MINUTES = 3
WHY = "i-9 was refused, because its package versions differ"


class Cloud:
    """Every client of boto3, a group that always finds machines, and a job with a step a minute."""

    exceptions = SimpleNamespace(NoSuchKey=KeyError)

    def __init__(self, monkeypatch):
        self.objects = {"run/launches/1/ready": "true"}
        self.emails = []
        self.desired = self.rented = self.step = self.minute = 0
        # Each machine's boot time, and those that train.
        self.machines = {}
        self.training = set()
        # The exit code of a machine that has booted, or None if the job admits it.
        self.exit_code = None
        self.condition = "training"
        variables = "FLEET=s3://b/run GROUP=g LAUNCH=1 ZONE=z MIN_NODES=1 MAX_NODE_HOURS=0 METRIC=m"
        variables += " MAX_STALL_MINUTES=120 IS_SCRIPT=false CHECKPOINTS=c TOPIC=t NODE_VERSION=1"
        for variable in f"{variables} MAX_NODES={MAX_NODES}".split():
            monkeypatch.setenv(*variable.split("="))
        monkeypatch.setattr(boto3, "client", lambda _: self)
        path = ROOT / "elastic/src/command/init/spot/aws/scaler.py"
        self.handler = runpy.run_path(path)["handler"]
        start = time.time()
        self.handler.__globals__.update(
            read_status=self.status,
            elastic=lambda *_: SimpleNamespace(check_returncode=lambda: None),
            time=SimpleNamespace(time=lambda: start + 60 * self.minute),
        )
        self.run(20)
        assert len(self.training) == self.rented == MAX_NODES

    def run(self, minutes):
        for _ in range(minutes):
            self.minute += 1
            self.step += bool(self.training)
            for name, booted in self.machines.items():
                if self.minute == booted + BOOT_MINUTES and self.exit_code:
                    self.objects[f"run/exits/{name}"] = str(self.exit_code)
                elif self.minute == booted + BOOT_MINUTES:
                    self.training.add(name)
            self.handler({}, None)
            assert self.desired >= len(self.training), "it has released a node that trains"
            while len(self.machines) < self.desired:
                self.rented += 1
                self.machines[f"i-{self.rented}"] = self.minute

    def preempt(self, count=1):
        for _ in range(count):
            self.objects[f"run/exits/{self.training.pop()}"] = "75"

    def state(self):
        return json.loads(self.objects["run/state.json"])

    def status(self):
        wanted = 0 if self.condition == "finished" else MAX_NODES
        return {
            "step": self.step,
            "job": {"condition": self.condition, "held": False, "refusal": WHY},
            # A node is present from its start, before it is refused.
            "capacity": {"wanted": wanted, "present": len(self.machines)},
            "mesh": {"world_size": 8 * len(self.training)} if self.training else None,
        }

    def describe_auto_scaling_groups(self, **_):
        fields = {"LifecycleState": "InService", "LaunchTemplate": {"Version": "1"}}
        instances = [{"InstanceId": it, "AvailabilityZone": "z", **fields} for it in self.machines]
        return {"AutoScalingGroups": [{"Instances": instances, "DesiredCapacity": self.desired}]}

    def terminate_instance_in_auto_scaling_group(self, InstanceId, **_):
        del self.machines[InstanceId]

    def set_desired_capacity(self, DesiredCapacity, **_):
        self.desired = DesiredCapacity

    def get_object(self, Key, **_):
        return {"Body": io.StringIO(self.objects[Key])}

    def put_object(self, Key, Body, **_):
        self.objects[Key] = Body

    def publish(self, Message, **_):
        self.emails.append(Message)

    def __getattr__(self, name):
        return lambda **_: None


@pytest.fixture
def cloud(monkeypatch):
    return Cloud(monkeypatch)


@pytest.mark.parametrize("code", [77, 2], ids=["other packages", "another release"])
def test_refusals_stop_the_renting_but_not_the_training(cloud, code, monkeypatch):
    cloud.exit_code = code
    cloud.preempt()
    cloud.run(100 * BOOT_MINUTES + 1)
    assert cloud.rented == MAX_NODES + 2 * MAX_NODES
    assert len(cloud.training) == cloud.desired == MAX_NODES - 1
    [email] = cloud.emails
    assert "rents no more nodes" in email and WHY in email
    assert cloud.state()["ended"] is None and WHY in cloud.state()["stopped_renting"]

    cloud.preempt(MAX_NODES - 1)
    cloud.run(10)
    assert cloud.rented == 3 * MAX_NODES and not cloud.machines
    assert len(cloud.emails) == 2 and WHY in cloud.state()["ended"]

    # up.sh starts another launch.
    cloud.exit_code = None
    cloud.objects["run/launches/2/ready"] = "true"
    monkeypatch.setenv("LAUNCH", "2")
    cloud.handler.__globals__["LAUNCH"] = "2 in z"
    cloud.run(10)
    assert len(cloud.training) == MAX_NODES


def test_an_admitted_node_starts_the_count_again(cloud):
    for _ in range(15):
        cloud.exit_code = 77
        cloud.preempt()
        cloud.run(1 + (2 * MAX_NODES - 1) * BOOT_MINUTES)
        cloud.exit_code = None
        cloud.run(BOOT_MINUTES)
    assert cloud.rented == MAX_NODES + 15 * 2 * MAX_NODES
    assert len(cloud.training) == MAX_NODES and not cloud.emails


def test_a_fleet_that_has_stopped_renting_still_replaces_a_lost_exporter(cloud):
    cloud.exit_code = 77
    cloud.preempt()
    cloud.run(50)
    cloud.condition = "finished"
    cloud.preempt(MAX_NODES - 1)
    cloud.run(1)
    assert cloud.desired == 1 and cloud.state()["ended"] is None


STATE_OF_0_5_0 = """{"node_hours": 7, "ended": null, "stopping_since": null,
    "nodes": [], "needs_final_run": true, "lost_node_at_end": false,
    "progress": [20, false], "stalled_minutes": 0, "silent_minutes": 0, "failed_nodes": 0}"""


@pytest.mark.parametrize(
    "added", [{}, {"ranks": 32, "refused_nodes": 8, "stopped_renting": WHY}], ids=["0.5.0", "0.6.0"]
)
def test_a_stored_state_keeps_its_node_hours_and_its_stop(cloud, added):
    stored = json.loads(STATE_OF_0_5_0) | added
    stored |= {key: cloud.state()[key] for key in ("launch", "updated_at")}
    cloud.objects["run/state.json"] = json.dumps(stored)
    cloud.run(1)
    assert cloud.state()["node_hours"] == pytest.approx(7 + MAX_NODES / 60)
    assert cloud.state()["stopped_renting"] == added.get("stopped_renting")
