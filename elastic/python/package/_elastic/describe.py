"""Describes a job to `elastic run`: runs the script up to `fit`, which prints its config keys."""

import json
import os
import sys

from _elastic import console
from _elastic.files import watch_writes
from _elastic.launch import Launch, Stored, run_script
from _elastic.unprotected import stop_at_first_update

if __name__ == "__main__":
    config, overrides, stored = json.loads(sys.argv[1])
    answer = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # The script's own output must not mix with the answer.
    console.protect_standard_streams(user_stderr_fd=2)
    console.waits = True
    # `elastic run` reads until the pipe closes.
    os.register_at_fork(after_in_child=answer.close)
    print(file=answer, flush=True)  # The blank line shows that the package has loaded.
    launch = Launch(config, overrides, answer, sys.stderr)
    seen = launch.overwrites
    watch_writes(lambda event, path: len(seen) < 10_000 and seen.setdefault(path, event))
    launch.stored = stored and Stored(**stored)
    launch.is_dry_run = "--dry-run" in sys.argv[2:]
    if launch.is_dry_run and launch.is_finetune:
        config["elastic"]["device"] = "cpu"
    stop_at_first_update(launch)
    if run_script(launch):
        sys.exit(1)
