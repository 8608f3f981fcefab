"""SkyPilot's own command line and loader. What they would send to its server goes to $SKY_CALLS."""

import json
import os
import shutil
import socket
from pathlib import Path
from unittest.mock import Mock, patch


def refuse(*_):
    raise OSError("this test has no network")


def launch(dag, name, pool, num_jobs, **_):
    [task] = dag.tasks
    [resources] = task.resources
    shutil.copytree(task.file_mounts["~/upload"], calls / "upload", dirs_exist_ok=True)
    assert num_jobs is None, "the first of these jobs to end would delete the upload of all"
    active = calls / "active"
    active.mkdir(exist_ok=True)
    job_id = len(os.listdir(active)) + 1
    (active / str(job_id)).write_text(dag.name)
    fields = {
        "jobs": job_id,
        "recovery": resources.job_recovery,
        "nodes": task.num_nodes,
        "place": [str(resources.cloud), resources.region, resources.zone, resources.use_spot],
        "bucket": task.storage_mounts["~/bucket"].source,
        "env": task.envs | {key: it.get_secret_value() for key, it in task.secrets.items()},
        "setup": task.setup,
        "run": task.run,
    }
    (calls / "launch.json").write_text(json.dumps(fields))
    return [job_id], None


def queue(fields, **_):
    assert "job_name" in fields
    jobs = [ManagedJobRecord(job_name=it.read_text()) for it in calls.glob("active/*")]
    return jobs, Mock(v2=lambda: False)


def cancel(job_ids, **_):
    (calls / "cancel.json").write_text(json.dumps(job_ids))


calls = Path(os.environ["SKY_CALLS"])
os.environ.update(SKYPILOT_DISABLE_USAGE_COLLECTION="1", HOME=str(calls))
with patch.object(socket.socket, "connect", refuse), patch("socket.getaddrinfo", refuse):
    from sky.client.cli import command
    from sky.schemas.api.responses import ManagedJobRecord

    command.cli_utils.get_managed_job_queue = queue
    command.managed_jobs.pool_status = Mock()
    command.managed_jobs.launch = launch
    command.managed_jobs.cancel = cancel
    command._async_call_or_wait = command.sdk.stream_and_get = lambda result, *_: result
    command.cli()
