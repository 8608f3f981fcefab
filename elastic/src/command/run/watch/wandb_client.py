"""Passes JSON lines from standard input to Weights & Biases, as one part of a job's run.

The first line describes the run, and is answered with one line on standard output. With an
argument, this only checks that a run could start.
"""

import os
import signal
import sys
from typing import Any

# A log folder named `wandb` in the working directory must not pass for the package.
sys.path[:] = [path for path in sys.path if path]

import json  # noqa: E402

# SIGALRM ends a client that hangs, also if the agent is gone by then.
TIMEOUT_S = 300


def start(job: dict[str, Any]) -> Any:
    import wandb

    variable = os.environ.get
    run = wandb.init(
        id=variable("WANDB_RUN_ID") or job["id"],
        resume="allow",
        # torchtitan reads WANDB_TEAM and WANDB_RUN_NAME.
        entity=variable("WANDB_ENTITY") or variable("WANDB_TEAM"),
        project=variable("WANDB_PROJECT") or "elastic",
        name=variable("WANDB_NAME") or variable("WANDB_RUN_NAME") or job["name"],
        dir=variable("WANDB_DIR") or job["folder"],
        settings=wandb.Settings(console="off"),
    )
    run.config.update(job["settings"], allow_val_change=True)
    # W&B drops a row whose own step goes back, as that of a job does in a rollback.
    run.define_metric("step")
    run.define_metric("*", step_metric="step")
    return run


def check() -> None:
    signal.alarm(TIMEOUT_S)
    try:
        import wandb
    except ImportError as error:
        sys.exit(f"{error}: install wandb for {sys.executable}, or name another in ELASTIC_PYTHON")
    is_offline = os.environ.get("WANDB_MODE") in ("offline", "dryrun", "disabled")
    if not is_offline and not os.environ.get("WANDB_API_KEY"):
        # Without a terminal, this fails unless `wandb login` has stored a key.
        wandb.login(verify=False)


def main() -> None:
    answer = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    signal.alarm(TIMEOUT_S)
    with answer:
        try:
            job = json.loads(sys.stdin.readline())
            run = start(job)
            # A run that WANDB_RUN_ID names may have the steps of another job.
            step = run.summary.get("step") if run.resumed and run.id == job["id"] else None
        except Exception as error:
            print(
                json.dumps({"error": str(error), "final": isinstance(error, ImportError)}),
                file=answer,
            )
            raise
        print(json.dumps({"step": step if isinstance(step, int) else None}), file=answer)
    signal.alarm(0)
    end = "moved"
    for line in sys.stdin:
        entry = json.loads(line)
        if "end" in entry:
            end = entry["end"]
            break
        signal.alarm(TIMEOUT_S)
        run.log({tag: float(value) for tag, value in entry["values"]} | {"step": entry["step"]})
        signal.alarm(0)
    signal.alarm(TIMEOUT_S)
    if end in ("moved", "stopped"):
        run.mark_preempting()
    run.finish(exit_code=int(end != "finished"))


if sys.argv[1:]:
    check()
else:
    main()
