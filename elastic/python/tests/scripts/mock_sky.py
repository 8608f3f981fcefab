"""SkyPilot's own command line and loader. What they would send to its server goes to $SKY_CALLS."""

import json
import os
import shutil
import socket
from pathlib import Path
from unittest.mock import patch


def refuse(*_):
    raise OSError("this test has no network")


def launch(dag, name, pool, num_jobs, **_):
    [task] = dag.tasks
    [resources] = task.resources
    shutil.copytree(task.file_mounts["~/upload"], calls / "upload")
    fields = {
        "jobs": num_jobs,
        "nodes": task.num_nodes,
        "place": [str(resources.cloud), resources.region, resources.zone, resources.use_spot],
        "bucket": task.storage_mounts["~/bucket"].source,
        "env": task.envs | {key: it.get_secret_value() for key, it in task.secrets.items()},
        "setup": task.setup,
        "run": task.run,
    }
    (calls / "launch.json").write_text(json.dumps(fields))
    return list(range(1, num_jobs + 1)), None


def cancel(job_ids, **_):
    (calls / "cancel.json").write_text(json.dumps(job_ids))


calls = Path(os.environ["SKY_CALLS"])
os.environ.update(SKYPILOT_DISABLE_USAGE_COLLECTION="1", HOME=str(calls))
with patch.object(socket.socket, "connect", refuse), patch("socket.getaddrinfo", refuse):
    from sky.client.cli import command

    command.managed_jobs.launch = launch
    command.managed_jobs.cancel = cancel
    command._async_call_or_wait = command.sdk.stream_and_get = lambda result, *_: result
    command.cli()
