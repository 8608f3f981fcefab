"""Runs the script as a worker of an agent."""

import faulthandler
import json
import os
import signal
import sys

from _elastic import native
from _elastic.console import open_stream, protect_standard_streams
from _elastic.launch import Launch, Stored, conclude, run_script

if __name__ == "__main__":
    console = [int(fd) for fd in os.environ.pop("ELASTIC_CONSOLE_FDS").split(",")]
    user_stderr = int(os.environ.pop("ELASTIC_LAUNCHER_STDERR_FD", console[1]))
    agent = [int(os.environ[name]) for name in ("ELASTIC_AGENT_FD", "ELASTIC_LIFELINE_FD")]
    for fd in [*console, user_stderr, *agent]:
        os.set_inheritable(fd, False)
    # A worker ignores SIGTERM, but multiprocessing needs it to end the script's children.
    signal.signal(signal.SIGTERM, lambda *_: None)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    os.environ.update(native.NCCL_ENVIRONMENT)
    os.environ.update(native.nccl_defaults())
    stdout, stderr = map(open_stream, console, ["stdout", "stderr"])
    # These go to the log at first, and to the console after training.
    protect_standard_streams(user_stderr)
    # The worker takes this handler over. It needs a descriptor that stays open.
    faulthandler.register(signal.SIGURG, os.dup(agent[1]), all_threads=True)
    worker = native.Worker()
    config = json.loads(worker.config)
    job = config["job"]
    job["script_args"] = os.environ.pop("ELASTIC_SCRIPT_ARGUMENTS", job["script_args"])
    overrides = [f"training.{name}" for name in config["training"]]
    launch = Launch(config, overrides, stdout, stderr, worker)
    launch.stored = Stored(launch["job.script_fingerprint"], job.get("script_facts"))
    launch.stored.resumed_at = job.get("script_resumed_at", 0)
    failure = run_script(launch)
    if launch.replica is None:
        reason = failure or "the script ended without calling elastic.fit"
        worker.record_exit_reason(reason)
        sys.exit(1 if failure else reason)
    conclude(launch, failure)
