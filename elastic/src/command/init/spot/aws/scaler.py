"""Sizes the group once a minute. `elastic status`, from the job's wheel, says what it wants."""

import json
import os
import subprocess
import tempfile
import time
import zipfile
from dataclasses import asdict, dataclass, field
from functools import cache
from typing import Any

import boto3

ENV = os.environ
BUCKET, PREFIX = ENV["FLEET"].removeprefix("s3://").split("/", 1)
GROUP = {"AutoScalingGroupName": ENV["GROUP"]}
LAUNCH = f"{ENV['LAUNCH']} in {ENV['ZONE']}"
MAX_NODES = int(ENV["MAX_NODES"])
# How long nodes may run once they must stop. A save or export gets MaxStallMinutes more.
GRACE_MINUTES = 20.0
# The group empties itself this long after the last successful run of this function.
WATCHDOG_SECONDS = 60 * 60
# Finished, preempted and stopped.
NORMAL_EXITS = (0, 75, 130)

s3 = boto3.client("s3")
autoscaling = boto3.client("autoscaling")


@dataclass
class State:
    """Kept in state.json. A new launch keeps only the node hours."""

    launch: str = ""
    node_hours: float = 0
    # The limit that has ended the fleet.
    ended: str | None = None
    updated_at: float = field(default_factory=time.time)
    stopping_since: float | None = None
    nodes: list[str] = field(default_factory=list)
    # Whether a finished job still needs a node, to export or to find that it was extended.
    needs_final_run: bool = True
    lost_node_at_end: bool = False
    # The highest step, and whether the job finished there. The other fields count since then.
    progress: list[int] = field(default_factory=lambda: [0, False])
    stalled_minutes: float = 0
    silent_minutes: float = 0
    failed_nodes: int = 0
    # The job's ranks, and the nodes that have failed since that number last grew.
    ranks: int = 0
    refused_nodes: int = 0
    # Why the fleet rents no further nodes, while the others train on.
    stopped_renting: str | None = None


def handler(event: object, context: object) -> None:
    state = State(**(read("state.json") or {}))
    [group] = autoscaling.describe_auto_scaling_groups(AutoScalingGroupNames=[ENV["GROUP"]])[
        "AutoScalingGroups"
    ]
    # The exit code of each node, or None while it runs.
    exits = {
        instance["InstanceId"]: read(f"exits/{instance['InstanceId']}")
        for instance in group["Instances"]
        if not instance["LifecycleState"].startswith("Terminat")
    }
    status = read_status()
    if state.launch != LAUNCH and can_start(group["Instances"]):
        # After a change of zone, rebalancing would terminate nodes before they have saved.
        autoscaling.suspend_processes(**GROUP, ScalingProcesses=["AZRebalance"])
        # AWS suspends the launches of a group that has found no machine for about a day.
        autoscaling.resume_processes(**GROUP, ScalingProcesses=["Launch"])
        if status:
            elastic("resume").check_returncode()
            status = read_status()
        state = State(LAUNCH, state.node_hours)

    record(state, status, exits, group["DesiredCapacity"])
    limit_refusals(state, status)
    size = wanted_size(state, status)
    if size and not state.ended and (limit := reached_limit(state)):
        state.ended = limit
        announce(f"ends: {limit}")
    if state.ended or state.launch != LAUNCH:
        size = stop(state, status)
    elif size and state.stopped_renting:
        size = len(state.nodes)
    elif group["DesiredCapacity"] and not size:
        message = f"ends: the job's condition is {status['job']['condition']}"
        if ENV["IS_SCRIPT"] == "true" and not read(f"exits/output-{ENV['LAUNCH']}"):
            message += ", but no node of this launch has uploaded the script's output"
        elif ENV["IS_SCRIPT"] == "true" and state.lost_node_at_end:
            message += ", but a node was lost at the end, so the script's output may be incomplete"
        announce(message)
    s3.put_object(Bucket=BUCKET, Key=f"{PREFIX}/state.json", Body=json.dumps(asdict(state)) + "\n")

    for node in exits.keys() - state.nodes:
        autoscaling.terminate_instance_in_auto_scaling_group(
            InstanceId=node, ShouldDecrementDesiredCapacity=True
        )
    autoscaling.set_desired_capacity(**GROUP, DesiredCapacity=size)
    deadline = int(time.time()) + WATCHDOG_SECONDS
    autoscaling.put_scheduled_update_group_action(
        **GROUP, ScheduledActionName="watchdog", StartTime=deadline, DesiredCapacity=0
    )
    metric = {"MetricName": ENV["METRIC"], "Value": state.silent_minutes}
    boto3.client("cloudwatch").put_metric_data(Namespace="elastic", MetricData=[metric])


def can_start(instances: list[Any]) -> bool:
    """Whether up.sh has completed, and the nodes of earlier launches are gone."""
    return bool(read(f"launches/{ENV['LAUNCH']}/ready")) and all(
        instance["LaunchTemplate"]["Version"] == ENV["NODE_VERSION"]
        and instance["AvailabilityZone"] == ENV["ZONE"]
        for instance in instances
    )


def record(state: State, status: Any, exits: dict[str, int | None], requested: int) -> None:
    """Adds what has happened since the last run."""
    now = time.time()
    minutes = (now - state.updated_at) / 60
    state.updated_at = now
    state.node_hours += len(exits) * minutes / 60
    # Waiting for spot capacity without any machine is free, so it only raises the alarm.
    state.stalled_minutes += minutes if exits else 0
    should_train = requested or state.launch != LAUNCH
    state.silent_minutes = state.silent_minutes + minutes if should_train else 0
    failures = sum(code not in (None, *NORMAL_EXITS) for code in exits.values())
    state.failed_nodes += failures
    # The exit code does not tell a refusal: a node of another release exits with 2. Nor does
    # `capacity.present` tell an admission: a node counts there until its packages are compared.
    ranks = status["mesh"]["world_size"] if status and status["mesh"] else 0
    state.refused_nodes = 0 if ranks > state.ranks else state.refused_nodes + failures
    state.ranks = ranks

    is_finished = bool(status) and status["job"]["condition"] == "finished"
    if status and [status["step"], is_finished] > state.progress:
        state.progress = [status["step"], is_finished]
        state.stalled_minutes = state.silent_minutes = state.failed_nodes = 0
    # Any node may be the one that exports. A node that starts later completes its work.
    if is_finished and (state.nodes - exits.keys() or any(exits.values())):
        state.needs_final_run = True
        state.lost_node_at_end = True
    elif not is_finished or (exits and not state.nodes):
        state.needs_final_run = False
    state.nodes = [node for node, code in exits.items() if code is None]


def limit_refusals(state: State, status: Any) -> None:
    """Stops renting once replacements keep failing. A finished job still gets its last run."""
    if state.refused_nodes < 2 * MAX_NODES or state.needs_final_run:
        state.stopped_renting = None
    elif not state.stopped_renting:
        why = status and status["job"].get("refusal")
        state.stopped_renting = (
            f"{state.refused_nodes} nodes in a row were refused or have failed"
            + (f" ({why})" if why else "")
        )
        if state.nodes and not state.ended and not reached_limit(state):
            announce(f"rents no more nodes until up.sh runs again: {state.stopped_renting}")


def wanted_size(state: State, status: Any) -> int:
    wanted = min(int(status["capacity"]["wanted"] if status else ENV["MIN_NODES"]), MAX_NODES)
    if state.needs_final_run and not status["job"]["held"]:
        wanted = 1
    # Any node that still runs may be saving or exporting, so the group shrinks only as nodes exit.
    return max(wanted, len(state.nodes))


def reached_limit(state: State) -> str | None:
    if 0 < float(ENV["MAX_NODE_HOURS"]) <= state.node_hours:
        return f"it has used its {ENV['MAX_NODE_HOURS']} node hours (MaxNodeHours)"
    if state.failed_nodes >= 2 * MAX_NODES:
        return f"{state.failed_nodes} nodes have failed without a new step"
    if state.stalled_minutes >= float(ENV["MAX_STALL_MINUTES"]):
        return f"nodes ran for {ENV['MAX_STALL_MINUTES']} minutes without a step (MaxStallMinutes)"
    return None if state.nodes else state.stopped_renting


def stop(state: State, status: Any) -> int:
    """Makes the job save. Returns the number of nodes that may still run."""
    state.stopping_since = state.stopping_since or state.updated_at
    if not status:
        return 0
    minutes = GRACE_MINUTES
    if status["job"]["condition"] in ("stopping", "stopped", "finished"):
        minutes += float(ENV["MAX_STALL_MINUTES"])
    if state.updated_at - state.stopping_since > 60 * minutes:
        if state.nodes:
            saved = status["job"]["latest_checkpoint"] or 0
            announce(f"terminates nodes that are late to exit: {saved} steps are saved")
        return 0
    if not status["job"]["held"]:
        elastic("stop", "--hold")
    return len(state.nodes)


def announce(event: str) -> None:
    message = f"The fleet of {ENV['CHECKPOINTS']} {event}. See {ENV['FLEET']}/logs."
    boto3.client("sns").publish(TopicArn=ENV["TOPIC"], Message=message)


def read(name: str) -> Any:
    try:
        return json.load(s3.get_object(Bucket=BUCKET, Key=f"{PREFIX}/{name}")["Body"])
    except s3.exceptions.NoSuchKey:
        return None


def read_status() -> Any:
    """None until a node has created the job."""
    answer = elastic("status", "--json")
    if not answer.stdout and "no job" not in answer.stderr:
        raise RuntimeError(f"elastic status exited with {answer.returncode}: {answer.stderr}")
    return json.loads(answer.stdout or "null")


def elastic(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [program(), *arguments, "--checkpoint-folder", ENV["CHECKPOINTS"]]
    answer = subprocess.run(command, capture_output=True, text=True)
    print(answer.stderr, end="")
    return answer


@cache
def program() -> str:
    with tempfile.TemporaryFile() as wheel:
        s3.download_fileobj(BUCKET, f"{PREFIX}/launches/{ENV['LAUNCH']}/{ENV['WHEEL']}", wheel)
        path = zipfile.ZipFile(wheel).extract("_elastic/bin/elastic", tempfile.gettempdir())
    os.chmod(path, 0o755)
    return path
