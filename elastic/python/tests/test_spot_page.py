"""Runs "A fleet by hand" of docs/reference/fleets.md. Machines are folders, and moto the bucket."""

import contextlib
import json
import logging
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest
from commands import AUTO, hub_double, result, write_model, write_records
from harness import PROGRAMS, ROOT, Process, free_port
from manual import Block, Page
from moto.moto_server.werkzeug_app import create_backend_app
from moto.s3.models import s3_backends
from werkzeug.serving import make_server

EXAMPLE = ROOT / "examples/pretrain-8b-spot.toml"
# Every code block of the page, in order: its name here, and words that it contains.
BLOCKS = {
    "secrets": "> job.env",
    "doctor": "elastic doctor",
    "start": "elastic run",
    "scale.sh": "aws autoscaling",
    "watch": "elastic dashboard",
    "stop": "elastic stop",
    "resume": "elastic resume",
    "export": "elastic ckpt to-hf",
    # The page links to these two.
    "job.toml": "[training]",
    "prepare": "elastic data prepare",
}
# The hub's test double serves a tiny model under this name.
MODEL = "Qwen/Qwen3-8B-Base"
LOCAL = '--node-id "$NAME" --listen "127.0.0.1:$PORT"'
SUBSTITUTIONS = {
    "seq_len = 4096": "seq_len = 16",
    "global_batch_size = 1536": "global_batch_size = 6",
    # The test shortens the job once its faults are over, which must not change the schedule.
    "steps = 2500": "steps = 100000",
    "[optimizer]": "[lr_scheduler]\ntotal_steps = 100000\n[optimizer]",
    "last_save_in_hf = true": "",
    # So that two of the three nodes train on.
    "--nodes 3:8": "--nodes 2:8",
    "min_nodes = 3": "min_nodes = 2",
    "https://hooks.example.com/my-hook": "$SERVER/alerts",
    "elastic doctor": f"elastic doctor {LOCAL} --training.steps 100",
    # No node may poll a cloud's metadata service, so each machine has a mock.
    "elastic run": f'elastic run {LOCAL} --elastic.preemption_endpoint "$METADATA"',
    "elastic dashboard": 'elastic dashboard --listen "127.0.0.1:$PORT"',
    "cloud-init query v1.availability_zone": 'echo "zone-$NAME"',
    "aws autoscaling": "echo aws autoscaling",
}


class MockMetadata:
    """One machine's IMDSv2, as the EC2 guide describes it under "Spot Instance interruptions"."""

    def __init__(self, seconds: int = 120) -> None:
        self.seconds = seconds
        self.is_preempted = False
        self.server = make_server("127.0.0.1", 0, self.serve, threaded=True)
        self.url = f"http://127.0.0.1:{self.server.port}"
        threading.Thread(target=self.server.serve_forever, args=[0.02], daemon=True).start()

    def serve(self, request: Any, respond: Any) -> list[bytes]:
        route = (request["REQUEST_METHOD"], request["PATH_INFO"])
        code, body = "404 Not Found", ""
        if route == ("PUT", "/latest/api/token"):
            code, body = "200 OK", "token"
        elif request.get("HTTP_X_AWS_EC2_METADATA_TOKEN") != "token":
            code = "401 Unauthorized"
        elif route == ("GET", "/latest/meta-data/spot/instance-action") and self.is_preempted:
            deadline = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + self.seconds))
            code, body = "200 OK", json.dumps({"action": "terminate", "time": deadline})
        respond(code, [])
        return [body.encode()]


class SpotPage(Page):
    """Names its blocks as in `BLOCKS`, and runs each of them on a machine of its own."""

    def __init__(self) -> None:
        super().__init__("docs/reference/fleets.md")
        prepare = Page("docs/guides/pretrain.md").take("elastic data prepare")
        self.blocks += [Block("toml", EXAMPLE.read_text()), Block("sh", prepare)]
        for old, new in SUBSTITUTIONS.items():
            self.substitute(old, new)
        self.mocks: dict[str, MockMetadata] = {"unused": MockMetadata()}
        [polling] = [it.text for it in self.blocks if "preemption_notice" in it.text]
        assert polling.count("elastic run") == polling.count("$METADATA") == 1
        assert len(self.blocks) == len(BLOCKS), "name each block in BLOCKS, and run or skip it"
        self.named = dict(zip(BLOCKS, self.blocks, strict=True))
        for name, words in BLOCKS.items():
            assert words in self.named[name].text, name

    def take(self, name: str) -> str:
        self.named[name].is_used = True
        return self.named[name].text

    def on_machine(self, script: str, machine: str, port: int | None = None) -> Process:
        cache = str(Path(machine, "cache").absolute())
        env = {"XDG_CACHE_HOME": cache, "HF_HOME": cache, "PORT": str(port or free_port())}
        env["METADATA"] = self.mocks.get(machine, self.mocks["unused"]).url
        return self.shell(script, machine, NAME=machine, **env)

    def start(self, name: str, machine: str = "laptop", port: int | None = None) -> Process:
        # The reader loads the variables in each shell, but a machine that boots has none.
        prelude = "" if name in ("secrets", "start", "scale.sh") else ". ./job.env\n"
        return self.on_machine(prelude + self.take(name), machine, port)

    def run(self, name: str, code: int = 0) -> str:
        return self.start(name).finish(code)

    def wanted(self) -> int:
        """The size that `scale.sh` gives the group."""
        (size,) = re.findall(r"--desired-capacity (\d+)", self.run("scale.sh"))
        return int(size)

    def record(self) -> Any:
        command = "elastic status --json --checkpoint-folder s3://my-bucket/my-run 2>/dev/null"
        return json.loads(self.on_machine(f". ./job.env; {command}", "laptop").finish(4))

    def launch(self, name: str, *machines: str) -> dict[str, Process]:
        for machine in machines:
            Path(machine).mkdir(exist_ok=True)
            shutil.copy("laptop/job.env", machine)
            Path(machine, "job.toml").write_text(self.take("job.toml"))
            if machine not in self.mocks:
                self.mocks[machine] = MockMetadata()
        return {machine: self.start(name, machine) for machine in machines}


@pytest.fixture
def page() -> Iterator[SpotPage]:
    page = SpotPage()
    yield page
    page.kill_all()
    for mock in page.mocks.values():
        mock.server.shutdown()


@pytest.fixture
def alerts(sandbox: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Serves the hub, the bucket and the webhook. Yields the events that the webhook gets."""
    events: list[str] = []
    s3, lock = create_backend_app("s3"), threading.Lock()
    assert s3.test_client().put("/my-bucket").status_code == 200

    def serve(request: Any, respond: Any) -> Any:
        if request["PATH_INFO"] == "/alerts":
            body = request["wsgi.input"].read(int(request["CONTENT_LENGTH"]))
            events.append(json.loads(body)["event"])
            respond("200 OK", [])
            return []
        # moto checks a precondition and writes in two steps, while S3 does so atomically.
        with lock:
            return s3(request, respond)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server("127.0.0.1", 0, serve, threaded=True)
    threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
    address = f"http://127.0.0.1:{server.port}"
    for name in [it for it in os.environ if it.startswith(("AWS_", "HF_"))]:
        monkeypatch.delenv(name)
    # Without keys, the client would ask the metadata service for a role.
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "testing")
    for name in ("AWS_ENDPOINT_URL", "SERVER"):
        monkeypatch.setenv(name, address)
    monkeypatch.setenv("PATH", str(PROGRAMS), prepend=os.pathsep)
    with hub_double(Path("hub").absolute()) as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub)
        yield events
    server.shutdown()
    # moto keeps its buckets for the whole process.
    s3_backends.reset()


def status(machine: str) -> Any:
    """None while that machine's node is not running."""
    command = ["elastic", "status", "--json", f"--dump-folder={machine}/outputs"]
    answer = subprocess.run(command, capture_output=True, check=False)
    return json.loads(answer.stdout) if answer.returncode == 0 else None


def await_training(nodes: dict[str, Process]) -> dict[str, int]:
    """Waits until all three nodes make a step together, and returns their agents' IDs."""
    machine, shell = next(iter(nodes.items()))
    steps: dict[int, int] = {}

    def has_stepped() -> bool:
        now = status(machine)
        if not now or not now["nodes"] or not now["mesh"] or now["mesh"]["world_size"] < 3:
            return False
        return bool(now["step"] > steps.setdefault(now["job"]["generation"], now["step"]) + 1)

    shell.until(has_stepped, 0.1)
    return {it["id"]: it["pid"] for name in nodes for it in status(name)["nodes"] if it["pid"]}


def fetch(port: int) -> bytes | None:
    with contextlib.suppress(OSError), urlopen(f"http://127.0.0.1:{port}") as response:
        return bytes(response.read())
    return None


def test_campaign_the_spot_page_leads_to_an_export(page: SpotPage, alerts: list[str]) -> None:
    write_model(f"hub/models/{MODEL}", "qwen3", head_dim=16)
    write_records("laptop/corpus/part.jsonl", 1000)
    page.run("secrets")
    page.run("prepare")
    for doctor in page.launch("doctor", "a", "b", "c").values():
        doctor.finish()
    without_job = page.run("scale.sh", 1)
    assert "no job" in without_job
    assert "Traceback" not in without_job and "--desired-capacity" not in without_job

    # A node that crashes returns, and one that is drained does not.
    nodes = page.launch("start", "a", "b", "c")
    os.kill(await_training(nodes)["c"], signal.SIGKILL)
    nodes["c"].until(lambda: "restarting it" in nodes["c"].output())
    await_training(nodes)
    # Only the leader knows the zones.
    zones = {node["zone"] for machine in nodes for node in status(machine)["nodes"]}
    assert zones - {None} == {"zone-a", "zone-b", "zone-c"}
    assert page.wanted() >= 3
    page.on_machine("elastic drain b", "a").finish()
    assert "restarting it" not in nodes.pop("b").finish(75)

    # The whole fleet is preempted, and replaced.
    for machine in nodes:
        page.mocks[machine].is_preempted = True
    for shell in nodes.values():
        shell.finish(75)
    record = page.record()
    assert record["job"]["condition"] == "preempted"
    assert record["step"] == record["job"]["latest_checkpoint"] > 0
    size = page.wanted()
    assert size >= 3
    nodes = page.launch("start", "d", "e", "f")
    await_training(nodes)

    stopped = page.run("stop")
    record = page.record()
    assert f"step {record['job']['latest_checkpoint']} is saved" in stopped
    for shell in nodes.values():
        shell.finish(130)
    assert "the job is on hold" in page.launch("start", "late")["late"].finish(130)
    assert page.wanted() == 0 and page.record() == record
    page.run("resume")
    assert page.wanted() == size

    # The same machines resume and are all lost. New ones finish the job.
    await_training(page.launch("start", "d", "e", "f"))
    steps = status("d")["step"] + 10
    page.kill_all()
    page.substitute("\nsteps = 100000", f"\nsteps = {steps}")
    nodes = page.launch("start", "g", "h", "i")
    said = "".join(shell.finish() for shell in nodes.values())
    assert page.wanted() == 0
    assert page.record()["digests"]["weights_sha256"] == result(said)[1]
    port = free_port()
    # `status` exits with 4 when no node answers.
    watch = page.on_machine(f". ./job.env; set +e\n{page.take('watch')}", "laptop", port)
    watch.until(lambda: result(said)[1].encode() in (fetch(port) or b""))
    assert result(said)[1] in watch.output()
    assert {"failure", "stopped", "finished"} <= set(alerts)
    quiet = (
        "elastic run job.toml --standalone 1 --nodes 1 --checkpoint.folder saved --dump-folder q"
    )
    assert result(said) == result(page.on_machine(quiet, "g").finish())
    assert result(said)[0] == steps

    page.run("export")
    _, report = AUTO.from_pretrained("laptop/exported", output_loading_info=True)
    assert not any(report.values()), report
    page.check()


def upload_chats() -> None:
    write_records("chats.jsonl", 12)
    url = f"{os.environ['SERVER']}/my-bucket/chats.jsonl"
    headers = {"Content-Type": "application/octet-stream"}
    urlopen(Request(url, Path("chats.jsonl").read_bytes(), headers, method="PUT")).close()


def test_campaign_the_spot_page_runs_a_fine_tune(page: SpotPage, alerts: list[str]) -> None:
    write_model(f"hub/models/{MODEL}", "qwen3", head_dim=16)
    Path("laptop").mkdir()
    page.run("secrets")
    upload_chats()
    init = f"elastic init --finetune {MODEL} --data s3://my-bucket/chats.jsonl"
    page.on_machine(f". ./job.env; {init}", "laptop").finish()
    page.substitute(page.take("job.toml"), Path("laptop/finetune.toml").read_text())
    page.substitute("global_batch_size = 16", "global_batch_size = 4")
    said = "".join(shell.finish() for shell in page.launch("start", "a", "b").values())
    # Three epochs of three batches.
    assert result(said)[0] == 9
    assert page.wanted() == 0


def test_campaign_the_spot_page_runs_a_trainer_script(page: SpotPage, alerts: list[str]) -> None:
    model = Path("model").absolute()
    write_model(str(model))
    write_records("laptop/data.jsonl", 16)
    page.run("secrets")
    shared = Path("shared").absolute()
    script = (ROOT / "elastic/python/package/_elastic/scripts/finetune.py").read_text()
    script = script.replace("distilbert/distilgpt2", str(model)).replace("out/trainer", str(shared))
    for machine in "ab":
        Path(machine).mkdir()
        Path(machine, "train.py").write_text(script)
        shutil.copy("laptop/data.jsonl", machine)
    page.substitute(" job.toml ", " train.py ")
    said = "".join(shell.finish() for shell in page.launch("start", "a", "b").values())
    # Three epochs of one batch.
    assert result(said)[0] == 3
    assert (shared / "model.safetensors").exists()
    assert page.wanted() == 0
