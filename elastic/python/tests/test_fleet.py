"""Runs the guides' spot fleets, and the files of `elastic init --spot`, against local mocks."""

import json
import os
import re
import shlex
import signal
import subprocess
import time
from pathlib import Path

import journey
import peft
import pytest
import torch
from commands import AUTO, hub_double, result, slow_steps, write_model, write_records
from fleet import TOOLS, Fleet, Machine, write_program
from harness import PROGRAMS, ROOT, SCRIPTS, Process, free_port
from manual import Page
from test_spot_page import EXAMPLE, MODEL, MockMetadata

# A shell, YAML, CloudFormation or the templates would each change this if it were not quoted.
ODD = """it's "$(exit 9)" ${Zone} @@name@@: #é"""
TINY = {
    "seq_len = 4096": "seq_len = 16",
    "global_batch_size = 1536": "global_batch_size = 3",
    # The test shortens the job once its faults are over, which must not change the schedule.
    "steps = 2500": "steps = 100000",
    "[optimizer]": "[lr_scheduler]\ntotal_steps = 100000\n[optimizer]",
    "[elastic]": '[elastic]\ndevice = "cpu"',
    "min_nodes = 3": "min_nodes = 2",
    "max_nodes = 8": "max_nodes = 3",
}


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    """It packages the programs under test, under the name that `make wheel` gives."""
    folder = tmp_path_factory.mktemp("wheel")
    env = os.environ | {"ELASTIC_PREBUILT": PROGRAMS, "PATH": f"{TOOLS}:{os.environ['PATH']}"}
    command = [TOOLS / "python", "-Bm", "hatchling", "build", "-twheel", "-d", folder]
    subprocess.run(command, cwd=ROOT, env=env, check=True)
    [built] = folder.glob("*.whl")
    return built.rename(folder / built.name.replace("-linux_", "-manylinux_2_28_"))


@pytest.fixture
def fleet(sandbox, wheel, monkeypatch):
    port = free_port()
    for name in [it for it in os.environ if it.startswith(("AWS_", "HF_", "ELASTIC_TOKEN"))]:
        monkeypatch.delenv(name)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "testing")
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    for name in ("HOME", "HF_HOME", "XDG_CACHE_HOME", "SKY_CALLS"):
        monkeypatch.setenv(name, str(Path("home").absolute()))
    Path("home").mkdir()
    write_program(Path("bin/sky"), f'exec {TOOLS}/python {SCRIPTS}/mock_sky.py "$@"')
    Path("bin/aws").symlink_to(TOOLS / "aws")
    monkeypatch.setenv("PATH", f"{Path('bin').absolute()}:{PROGRAMS}", prepend=os.pathsep)
    Path(wheel.name).symlink_to(wheel)
    server = Process(TOOLS / "python", SCRIPTS / "mock_aws.py", port)
    server.until(lambda: "listening" in server.output())
    fleet = Fleet()
    fleet.s3.create_bucket(Bucket="my-bucket")
    # No node may poll a cloud's metadata service. Each machine's own mock replaces this one.
    unused = MockMetadata()
    fleet.endpoint = f"--elastic.preemption_endpoint={unused.url}"
    with hub_double(Path("hub").absolute()) as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub)
        yield fleet
    for machine in fleet.machines.values():
        machine.kill()
    unused.server.shutdown()
    assert "DENIED" not in server.output()


def shell(script, code=0):
    return Process("bash", "-ec", script).finish(code)


def init(fleet, flags, launcher="aws", nodes=1):
    """Returns the two commands that it prints."""
    sizes = f"--elastic.min_nodes {nodes} --elastic.max_nodes {nodes}" if nodes else ""
    said = shell(
        f"elastic init 'my fleet' --spot {launcher} --wheel *.whl --zone us-east-1a "
        f'--instance-type g6.xlarge --checkpoint.folder "s3://my-bucket/Bob\'s run" '
        f"--elastic.device cpu {sizes} {fleet.endpoint} {flags}"
    )
    return re.findall(r"^  (bash .*)", said, re.MULTILINE)


@pytest.mark.parametrize("kind", ["llama", "olmo2"], ids=["engine", "script"])
def test_campaign_printed_commands_lead_from_chats_to_a_merged_model(fleet, wheel, kind):
    digest, said = journey.to_fleet_files(kind, wheel, 70, fleet.endpoint)
    fleet.variables = {"ELASTIC_FAULT_BREAKPOINTS": os.getcwd()}
    with slow_steps():
        journey.shell(journey.printed(said, "bash fleet/up"))
        fleet.until(lambda: (fleet.status() or {}).get("step"))
        preempted = next(iter(fleet.machines))
        fleet.preempt(preempted)
    fleet.await_zero()
    assert fleet.state()["ended"] is None, fleet.logs()
    assert fleet.status()["digests"]["weights_sha256"] == digest
    for name in ("worker-0.log", "events.jsonl"):
        fleet.read(f"my-run-fleet/logs/{preempted}/{name}")
    journey.shell(journey.printed(said, "bash fleet/down"))

    shell("mv demo/outputs/finetune/checkpoint local; rm -r demo chats.jsonl home")
    journey.shell(journey.printed(said, "elastic ckpt"), "later", **journey.elsewhere("later"))
    merged = AUTO.from_pretrained("later/hf-model").state_dict()
    base = AUTO.from_pretrained(f"hub/models/{journey.MODEL}")
    before = base.model.layers[0].mlp.up_proj.weight.clone()
    adapter = "local/adapter-70" if kind == "llama" else "local/final"
    expected = peft.PeftModel.from_pretrained(base, adapter).merge_and_unload().state_dict()
    assert not torch.allclose(expected["model.layers.0.mlp.up_proj.weight"], before, atol=4e-3)
    for name, tensor in expected.items():
        torch.testing.assert_close(merged[name].float(), tensor, rtol=2**-7, atol=1e-3)


def test_campaign_the_spot_guide_leads_to_a_merged_model(fleet):
    """test_manual.py checks the figures of its plan."""
    write_model("hub/models/Qwen/Qwen3-8B", "qwen3", head_dim=16)
    write_records("chats.jsonl")
    substitutions = {
        "--spot aws": f"--spot aws --elastic.device cpu {fleet.endpoint}",
        "--nodes 1:4": "--nodes 1:2",
    }
    with Page("docs/running/spot.md", substitutions) as page:
        # The campaigns of the pretraining fleet and of the script run these.
        page.skip("elastic status", "Zone=", "--job train.py")

        def run(words):
            return page.shell(page.take(words), ".").finish()

        run("elastic init --finetune")
        assert "elastic init fleet --spot aws --job finetune.toml" in run("elastic plan")
        said = run("elastic init fleet")
        for command in (page.take("up.sh\n") + page.take("down.sh")).splitlines():
            assert f"  {command}\n" in said
        run("up.sh\n")
        fleet.await_zero()
        assert fleet.state()["ended"] is None, fleet.logs()
        quiet = shell("elastic run finetune.toml --standalone 1")
        assert result(quiet)[1] == fleet.status()["digests"]["weights_sha256"]
        run("down.sh")
        _, report = AUTO.from_pretrained("hf-model", output_loading_info=True)
        assert not any(report.values()), report


def test_campaign_the_pretraining_fleet_leads_to_an_export(fleet):
    """The job that continues an 8B model. test_pretraining.py has the guide's own."""
    job_file = Path(EXAMPLE.name)
    substitutions = {
        "--spot aws": f"--spot aws {fleet.endpoint}",
        "pretrain-1b-spot.toml": EXAMPLE.name,
        "p5.48xlarge": "p4de.24xlarge",
    }
    page = Page("docs/guides/pretrain.md", substitutions)
    # That guide leaves the fleet's other commands to this one.
    page.blocks += Page("docs/running/spot.md").blocks

    def run(words, code=0):
        return page.shell(page.take(words), ".").finish(code)

    def write_fleet(job):
        shell("rm -r fleet")
        job_file.write_text(job)
        assert f"  {up}" in shell(init_fleet)

    # At its full size, the job must fit, and the stack must be valid.
    init_fleet = page.take("elastic init fleet")
    job = EXAMPLE.read_text()
    sizes = job.replace(f'pretrained = "{MODEL}"', 'name = "qwen3"\nflavor = "8B"')
    job_file.write_text(sizes.replace("last_save_in_hf = true", ""))
    assert re.search(r"\n +3 +0 .*\$(?s:.*)\n +8 +0 .*\$", shell(init_fleet))
    Process(TOOLS / "cfn-lint", "fleet/stack.yaml").finish()
    # The most that the AWS CLI deploys without a bucket for the template.
    assert Path("fleet/stack.yaml").stat().st_size < 51_200

    for old, new in TINY.items():
        assert old in job
        job = job.replace(old, new)
    write_model(f"hub/models/{MODEL}", "qwen3", head_dim=16)
    write_records("corpus/part.jsonl", 1000)
    run("elastic data prepare")
    up = page.take("up.sh\n")
    write_fleet(job)
    shell(up)
    fleet.scale()
    assert fleet.size() == 2
    fleet.await_training(3)
    fleet.preempt(next(iter(fleet.machines)))
    fleet.await_training(3)
    fleet.preempt(*fleet.machines)
    status = fleet.status()
    assert status["job"]["condition"] == "preempted"
    assert status["step"] == status["job"]["latest_checkpoint"] > 0
    step = fleet.await_training(3)
    assert '"ended": null' in run("elastic status", 4)

    # The old zone's nodes save and leave before the first node of the new one starts.
    run("Zone=")
    fleet.until(lambda: not fleet.machines)
    assert fleet.status()["job"]["latest_checkpoint"] >= step
    step = fleet.await_training(3)
    assert {it["AvailabilityZone"] for it in fleet.group()["Instances"]} == {"us-east-1c"}

    # A removal saves too, and the next stack has another token.
    shell("bash fleet/down.sh")
    saved = fleet.status()["job"]["latest_checkpoint"]
    assert saved >= step
    write_fleet(job.replace("\nsteps = 100000", f"\nsteps = {saved + 10}"))
    shell(up)
    fleet.await_zero()
    assert fleet.state()["ended"] is None
    quiet = shell(f"elastic run {job_file} --standalone 1 --nodes 1 --checkpoint.folder saved")
    assert result(quiet) == (saved + 10, fleet.status()["digests"]["weights_sha256"])
    shell(f"bash fleet/down.sh && aws s3 sync s3://my-bucket/my-run/export-{saved + 10} exported")
    expected = AUTO.from_pretrained(f"outputs/saved/export-{saved + 10}").state_dict()
    for name, tensor in AUTO.from_pretrained("exported").state_dict().items():
        assert tensor.equal(expected[name])
    assert not fleet.autoscaling.describe_auto_scaling_groups()["AutoScalingGroups"]
    assert not fleet.aws.client("lambda").list_functions()["Functions"]
    assert not fleet.aws.client("secretsmanager").list_secrets()["SecretList"]
    assert fleet.read(f"my-run/export-{saved + 10}/config.json")


def test_campaign_a_gpu_script_is_planned_on_a_machine_without_gpus(fleet):
    shell("elastic init; touch data.jsonl")
    command = Page("docs/running/spot.md").take("--job train.py")
    assert "L40S" in shell(command.replace(" -- ", f" --include text.txt {fleet.endpoint} -- "))
    assert "--elastic.device=cuda" in Path("tune/run.sh").read_text()


def test_campaign_a_broken_job_file_ends_at_zero(fleet):
    shell("elastic init; sed -i s,text.txt,s3://my-bucket/missing, job.toml")
    shell("elastic data prepare text.txt --out s3://my-bucket/missing")
    up, down = init(fleet, "--job job.toml")
    shell(up)
    for found in fleet.s3.list_objects_v2(Bucket="my-bucket", Prefix="missing/")["Contents"]:
        fleet.s3.delete_object(Bucket="my-bucket", Key=found["Key"])
    fleet.await_zero()
    assert fleet.state()["ended"] == "2 nodes have failed without a new step"
    assert len(fleet.gone) == 2
    assert b"my-bucket/missing" in fleet.read(f"Bob's run-fleet/logs/{fleet.gone[0].home.name}.log")
    assert "expected Zone=" in shell(f"{up} MaxNodeHour=1", 2)
    assert "has changed" in shell(f"echo >>job.toml; {up}", 2)
    assert "removed" in shell(down)


def test_campaign_a_fleet_stops_renting_nodes_that_its_job_refuses(fleet):
    shell("elastic init")
    newer = "import os, torch\ntorch.__version__ += os.environ.get('NEWER', '')\n"
    Path("train.py").write_text(newer + Path("train.py").read_text())
    flags = "--job train.py --include text.txt --training.steps 1000000 --nodes 1:2"
    up, down = init(fleet, flags, nodes=None)
    shell(up)
    fleet.scale()
    fleet.variables = {"NEWER": ".post1"}
    fleet.until(lambda: fleet.emails)
    [email] = fleet.emails
    assert "rents no more nodes" in email and "package versions" in email
    fleet.await_training(1)
    assert (fleet.size(), len(fleet.gone), fleet.state()["ended"]) == (1, 4, None)
    [machine] = fleet.machines.values()
    assert machine.log().count("refused: the canary step") == 4
    status = shell('elastic status --checkpoint-folder "s3://my-bucket/Bob\'s run"', 4)
    assert re.search("nodes are being refused: i-.*package versions", status)
    shell(down)


def test_campaign_a_launch_keeps_its_parameters_and_replaces_only_older_nodes(fleet):
    shell("elastic init")
    fleet.boots = False
    up, down = init(fleet, "--job job.toml --include s3://my-bucket/data", nodes=2)
    assert "cannot find s3://my-bucket/data" in shell(up, 2)
    fleet.s3.put_object(Bucket="my-bucket", Key="data/part")
    # This launch ends before its secrets are written.
    write_program(Path("failing/aws"), f'[ "$1" != secretsmanager ] && exec {TOOLS}/aws "$@"')
    shell(f'PATH="$PWD/failing:$PATH" {up} MaxNodeHours=500', 1)
    fleet.scale()
    assert fleet.size() == 0
    # AWS does this after a day without a machine.
    name = fleet.group()["AutoScalingGroupName"]
    fleet.autoscaling.suspend_processes(AutoScalingGroupName=name, ScalingProcesses=["Launch"])
    shell(f"{up} MaxStallMinutes=60")
    fleet.scale()
    assert [it["ProcessName"] for it in fleet.group()["SuspendedProcesses"]] == ["AZRebalance"]
    assert fleet.size() == 2 and float(fleet.scaler["ENV"]["MAX_NODE_HOURS"]) == 500

    shell("rm -r 'my fleet'")
    init(fleet, "--job job.toml", nodes=1)
    shell(up)
    for size in (0, 1):
        fleet.scale()
        assert fleet.size() == size

    assert "us-east-1d us-east-1f" in shell(f"{up} Zone=us-east-1e", 2)
    # The group finds a machine in the new zone before the scaler runs.
    shell(f"{up} Zone=us-east-1b")
    fleet.lose(fleet.group()["Instances"][0]["InstanceId"], replace=True)
    [found] = fleet.group()["Instances"]
    fleet.scale()
    assert fleet.group()["Instances"] == [found]
    assert "is removed" in shell(down)


def test_campaign_a_fleet_ends_at_its_limits(fleet):
    shell("elastic init")
    up, down = init(fleet, "--job job.toml --training.steps 1000000 --max-node-hours 10")
    shell(up)
    # Five hours without spot capacity raise the alarm, and end nothing.
    fleet.boots = False
    fleet.scale()
    empty = {"AutoScalingGroups": [fleet.group() | {"Instances": []}]}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            fleet.scaler["autoscaling"], "describe_auto_scaling_groups", lambda **_: empty
        )
        fleet.scale(300)
    assert fleet.size() == 1 and fleet.state()["node_hours"] == 0
    alarm = fleet.stack()["Silence"]["Properties"]
    points = fleet.aws.client("cloudwatch").get_metric_statistics(
        **{key: alarm[key] for key in ("Namespace", "MetricName", "Period")},
        StartTime=time.time() - 3600,
        EndTime=time.time() + 3600,
        Statistics=["Maximum"],
    )
    assert max(it["Maximum"] for it in points["Datapoints"]) == 300 > alarm["Threshold"]

    # A machine that never boots.
    fleet.scale(119)
    assert fleet.size() == 1
    fleet.scale(2)
    assert fleet.size() == 0 and "MaxStallMinutes" in fleet.state()["ended"]

    # The cap counts both launches, and the job saves.
    fleet.boots = True
    shell(up)
    step = fleet.await_training(1)
    fleet.scale(8 * 60)
    fleet.await_zero()
    assert "MaxNodeHours" in fleet.state()["ended"]
    assert fleet.status()["job"]["latest_checkpoint"] >= step
    shell(up)
    fleet.scale()
    assert fleet.size() == 0

    # A node that hangs is terminated after its time to save.
    shell(f"{up} MaxNodeHours=20")
    assert fleet.await_training(1) > step
    [machine] = fleet.machines.values()
    machine.send(signal.SIGSTOP)
    fleet.until(lambda: fleet.status()["job"]["condition"] == "silent")
    fleet.scale()
    fleet.scale(121)
    assert fleet.size() == 1 and "MaxStallMinutes" in fleet.state()["ended"]
    assert "has not saved" in shell(down, 1)
    # A node that was still saving would get longer.
    saving = fleet.status()
    saving["job"]["condition"] = "stopping"
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(fleet.scaler, "read_status", lambda: saving)
        fleet.scale(21)
    assert fleet.size() == 1
    fleet.scale()
    assert fleet.size() == 0 and "late to exit" in fleet.emails[-1]

    # A scaler that fails no longer postpones the action that empties the group.
    deadline = int(fleet.now) + 3600
    fleet.s3.put_object(Bucket="my-bucket", Key="Bob's run-fleet/state.json", Body=b"damaged")
    with pytest.raises(ValueError):
        fleet.scale(30)
    [action] = fleet.autoscaling.describe_scheduled_actions()["ScheduledUpdateGroupActions"]
    assert (action["StartTime"].timestamp(), action["DesiredCapacity"]) == (deadline, 0)


def test_campaign_a_fine_tune_is_exported_although_its_exporter_is_lost(fleet):
    write_model(f"hub/models/{MODEL}")
    shell(f"elastic init --finetune {MODEL}")
    up, down = init(fleet, "--job finetune.toml --training.epochs 1", nodes=2)
    shell(up)
    # The exporting node blocks when it opens this breakpoint.
    os.mkfifo("home/exporting")
    fleet.variables = {"ELASTIC_FAULT_BREAKPOINTS": Path("home").absolute()}
    fleet.until(lambda: fleet.gone and fleet.status()["job"]["condition"] == "finished")
    fleet.scale(30)
    assert fleet.size() == 1 and fleet.status()["capacity"]["wanted"] == 0
    assert "may not be in the bucket" in shell(down, 1)
    fleet.variables = {}
    fleet.lose(*fleet.machines)
    fleet.await_zero()
    assert len(fleet.gone) == 3 and fleet.state()["ended"] is None
    assert fleet.read(f"Bob's run/adapter-{fleet.status()['step']}/adapter_model.safetensors")


def test_campaign_the_guides_trainer_script_leaves_its_model_in_the_bucket(fleet, monkeypatch):
    write_model()
    write_records(count=16)
    script = (ROOT / "elastic/python/package/_elastic/scripts/finetune.py").read_text()
    script = script.replace("distilbert/distilgpt2", "model")
    Path("train.py").write_text(f"import os\nassert os.environ['ODD'] == {ODD!r}\n{script}")
    Path("requirements.txt").write_text("transformers\n")
    monkeypatch.setenv("ODD", ODD)
    command = Page("docs/running/spot.md").take("--job train.py")
    monkeypatch.setenv("HF_TOKEN", planted := "hf_plantedInThisTest0123456789")
    flags = f"--include model --secret ODD --secret HF_TOKEN --elastic.device cpu {fleet.endpoint}"
    shell(command.replace(" -- ", f" {flags} -- --out_dir {shlex.quote(ODD)} "))
    Process(TOOLS / "cfn-lint", "tune/stack.yaml").finish()
    assert "export ODD" in shell("ODD= bash tune/up.sh", 2)
    shell("bash tune/up.sh")
    fleet.await_zero()
    assert fleet.state()["ended"] is None, fleet.logs()
    shell("aws s3 sync s3://my-bucket/my-tune-fleet/output output")
    assert os.listdir("output") == [ODD]
    shell("aws s3 sync s3://my-bucket bucket")
    written = [path for name in ("bucket", "tune") for path in Path(name).rglob("*")]
    assert not [it for it in written if it.is_file() and planted.encode() in it.read_bytes()]
    assert Path("output", ODD, "model.safetensors").exists()
    assert "condition is finished. " in fleet.emails[-1]
    # Like the replacement of a lost node, the next one has no model to upload.
    shell("bash tune/up.sh")
    fleet.await_zero()
    assert "no node of this launch has uploaded" in fleet.emails[-1]


def test_campaign_skypilot_loads_the_task_and_its_nodes_train(fleet, monkeypatch):
    shell("elastic init")
    Path(ODD).touch()
    monkeypatch.setenv("ODD", ODD)
    flags = f"--job train.py --include text.txt --include {shlex.quote(ODD)} --secret ODD"
    up, down = init(fleet, f"{flags} --training.steps 20", "skypilot", nodes=2)
    shell(up)
    assert "run down.sh first" in shell(up, 2)
    task = json.loads(Path("home/launch.json").read_text())
    assert task["place"] == ["AWS", "us-east-1", "us-east-1a", True]
    assert (task["jobs"], task["nodes"], task["bucket"]) == (2, 1, "s3://my-bucket")
    assert task["env"]["ODD"] == ODD
    assert not task["recovery"].get("recover_on_exit_codes")

    Path("home/bucket").mkdir()
    script = f'ln -s "$PWD"/home/{{upload,bucket}} ~ && ({task["setup"]}) && ({task["run"]})'
    env = task["env"] | {"AWS_ACCESS_KEY_ID": "testing", "SKYPILOT_NUM_NODES": 1}
    env |= {"SKYPILOT_NODE_RANK": 0, "SKYPILOT_NODE_IPS": "127.0.0.1"}
    fleet.machines = {name: Machine(name, script, ELASTIC_NODE_ID=name, **env) for name in "ab"}
    assert result("".join(it.shell.finish() for it in fleet.machines.values()))[0] == 20
    assert os.listdir("home/bucket/Bob's run-fleet/output") == ["model.pt"]
    assert Path("home/bucket/Bob's run-fleet/logs/a/worker-0.log").exists()
    assert "may not be in the bucket" in shell(down, 1)
    shell(f"rm home/active/*; {down}")
    assert json.loads(Path("home/cancel.json").read_text()) == [1, 2]
