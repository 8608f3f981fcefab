"""Plays EC2 and Lambda for a stack on moto: it runs each instance's user data, and the scaler."""

import base64
import contextlib
import json
import os
import signal
import sysconfig
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch
from urllib.request import urlopen

import boto3
from harness import ROOT, Process, free_port
from test_spot_page import MockMetadata

TOOLS = Path(os.environ.get("ELASTIC_TEST_TOOLS", ROOT / ".venv-tools"), "cloud/bin")
# A real environment that has torch already, in which `elastic run` gets local addresses.
NEW_VENV = f"""set -e
{TOOLS}/python -m venv --without-pip venv
cp "$HOME/test.pth" venv/lib/python*/site-packages
"""
LOCAL_ADDRESSES = """import sys
if sys.argv[1:2] == ["run"]:
    sys.argv = [it for it in sys.argv if "preemption_endpoint" not in it]
    sys.argv += ["--listen=127.0.0.1:{port}", "--elastic.preemption_endpoint={metadata}"]
"""
# Test doubles of what a boot script must not do to this machine.
DOUBLES = {
    "apt-get": "exit 1",
    "cloud-init": 'basename "$HOME"',
    "crontab": "cat >crontab",
    "mountpoint": "exit 1",
    "python3": NEW_VENV,
    "shutdown": "touch shutdown",
    "sudo": "exit 1",
    "systemctl": "",
    "uv": NEW_VENV,
}


def write_program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


class Machine:
    """Runs a script in a home folder of its own, with its own metadata service."""

    def __init__(self, name, script, **variables):
        self.home = Path("machines", name).absolute()
        # A node trains on until shortly before its deadline.
        self.metadata = MockMetadata(seconds=30)
        programs = self.home / ".local/bin"
        for program, text in DOUBLES.items():
            write_program(programs / program, text)
        (programs / "aws").symlink_to(TOOLS / "aws")
        # Otherwise every machine would compile pip and torch again.
        bytecode = Path.cwd().with_name("pycache")
        bytecode.mkdir(exist_ok=True)
        for folder in (self.home, self.home / "node"):
            folder.mkdir(exist_ok=True)
            (folder / "pycache").symlink_to(bytecode)
        lines = [sysconfig.get_path("purelib"), str(self.home), "import local_addresses"]
        (self.home / "test.pth").write_text("\n".join(lines))
        (self.home / "local_addresses.py").write_text(
            LOCAL_ADDRESSES.format(port=free_port(), metadata=self.metadata.url)
        )
        kept = ["AWS_ENDPOINT_URL", "AWS_EC2_METADATA_DISABLED", "AWS_SECRET_ACCESS_KEY"]
        env = {name: os.environ[name] for name in [*kept, "HF_ENDPOINT"]}
        env |= {"HOME": self.home, "PATH": f"{programs}:/usr/bin:/bin", "PIP_NO_INDEX": 1}
        env |= {"AWS_ACCESS_KEY_ID": "NodeRole", **variables}
        words = [f"{name}={value}" for name, value in env.items()]
        self.shell = Process("setsid", "env", "-i", *words, "bash", "-c", script)

    def log(self):
        path = self.home / "node.log"
        return self.shell.output() + (path.read_text() if path.exists() else "")

    def send(self, number):
        """Signals the script's whole session, because the agent has its own process group."""
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(ProcessLookupError):
                if os.getsid(pid) == self.shell.child.pid:
                    os.kill(pid, number)

    def kill(self):
        self.send(signal.SIGKILL)
        self.metadata.server.shutdown()


class Fleet:
    def __init__(self):
        self.aws = boto3.Session(region_name="us-east-1")
        self.s3 = self.aws.client("s3")
        self.ec2 = self.aws.client("ec2")
        self.autoscaling = self.aws.client("autoscaling")
        self.machines = {}
        self.gone = []
        self.emails = []
        # Whether new instances run their user data, and variables for them.
        self.boots = True
        self.variables = {}
        self.now = time.time()
        self.function = None

    def stack(self):
        with urlopen(os.environ["AWS_ENDPOINT_URL"] + "/_stack") as answer:
            return json.load(answer)

    def group(self):
        [group] = self.autoscaling.describe_auto_scaling_groups()["AutoScalingGroups"]
        return group

    def size(self):
        return self.group()["DesiredCapacity"]

    def read(self, key):
        return self.s3.get_object(Bucket="my-bucket", Key=key)["Body"].read()

    def state(self):
        return json.loads(self.read(self.scaler["PREFIX"] + "/state.json"))

    def status(self):
        return self.scaler["read_status"]()

    def scale(self, minutes=0.1):
        """Runs the deployed function with its role, so many minutes after its last run."""
        self.now += 60 * minutes
        function = self.stack()["Scaler"]["Properties"]
        env = {name: str(it) for name, it in function["Environment"]["Variables"].items()}
        env |= {"AWS_ACCESS_KEY_ID": "ScalerRole", "AWS_DEFAULT_REGION": "us-east-1"}
        with patch.dict(os.environ, env), patch("tempfile.tempdir", os.getcwd()):
            if function != self.function:
                self.function = function
                self.scaler = {"__name__": __name__}
                clock = SimpleNamespace(time=lambda: self.now)
                boto3.setup_default_session()
                boto3.DEFAULT_SESSION.events.register(
                    "provide-client-params.sns.Publish",
                    lambda params, **_: self.emails.append(params["Message"]),
                )
                with patch("time.time", clock.time):
                    exec(function["Code"]["ZipFile"], self.scaler)
                self.scaler.update(time=clock, ENV=env)
            self.scaler["handler"]({}, None)
        self.follow_group()

    def follow_group(self):
        instances = {it["InstanceId"] for it in self.group()["Instances"]}
        for name in self.machines.keys() - instances:
            self.gone.append(self.machines.pop(name))
            self.gone[-1].kill()
        for name in instances - self.machines.keys() if self.boots else []:
            data = self.ec2.describe_instance_attribute(InstanceId=name, Attribute="userData")
            script = base64.b64decode(data["UserData"]["Value"]).decode()
            assert len(script) < 16 * 1024
            self.machines[name] = Machine(name, script, **self.variables)

    def until(self, condition):
        for _ in range(300):
            self.scale()
            if condition():
                return
            assert self.size() or self.state()["launch"] != self.scaler["LAUNCH"], self.logs()
            time.sleep(2)
        raise AssertionError(self.logs())

    def await_training(self, nodes):
        """Returns the step, once so many nodes have taken steps together."""
        first = {}

        def has_stepped():
            now = self.status()
            if not now or not now["mesh"] or now["mesh"]["world_size"] != nodes:
                return False
            mesh = now["job"]["era"], now["job"]["generation"]
            return now["step"] > first.setdefault(mesh, now["step"])

        self.until(has_stepped)
        return self.status()["step"]

    def await_zero(self):
        self.until(lambda: not self.size())
        self.scale()
        assert not self.size() and not self.group()["Instances"]

    def preempt(self, *names):
        """Sends notices, and takes the machines once their nodes have left."""
        for name in names:
            self.machines[name].metadata.is_preempted = True
        for name in names:
            self.machines[name].shell.finish()
            assert self.scaler["read"](f"exits/{name}") == 75, self.logs()
        self.lose(*names)

    def lose(self, *names, replace=False):
        for name in names:
            self.autoscaling.terminate_instance_in_auto_scaling_group(
                InstanceId=name, ShouldDecrementDesiredCapacity=not replace
            )
        self.follow_group()

    def logs(self):
        return "\n".join(it.log()[-1500:] for it in [*self.gone, *self.machines.values()])
