"""Trains a script's job, under `elastic run` or in this process alone."""

import atexit
import sys
import threading
from collections.abc import Generator
from contextlib import ExitStack, closing
from functools import partial

import torch

from _elastic import files, launch, native

from ._base import presence, rehearsal
from ._gpus import warn_of_foreign_memory
from ._inspection.only_call import check_is_only_call
from ._model.tokenizer import describe_tokenizer
from ._process import keep_freed_memory, reseed, setting
from ._state.restored import warn_of_unknown_names
from ._training.checks import check_replica
from ._training.determinism import require_determinism
from ._training.identity import identity
from ._training.loop import Turn
from ._training.script import Script


def train(script: Script, keys: dict[str, str]) -> Generator[Turn, None, None]:
    """Yields for each run of the loop body, if the script has one.

    It ends under plain Python, and in the one worker that is to run the rest of the script. The
    process that only describes the job exits in this call.
    """
    if setting("elastic.device", "auto") not in ("auto", script.device.type):
        raise ValueError(f"the model is on {script.device}: move it to elastic.device()")
    require_determinism(script.model, script.device)
    run = launch.current
    if not run or (not run.worker and run.has_weights):
        check_replica(script)
    if run and not run.worker:
        check_is_only_call(sys._getframe())
        if run.has_weights and run["elastic.device"] == "auto" and not torch.cuda.is_available():
            native.check_no_gpu()
        warn_of_unknown_names()
        keys = {key: value for key, value in keys.items() if key not in run.overrides}
        steps = int(keys.get("training.steps") or run["training.steps"])
        keys |= identity(script, run, steps)
        if not run.has_weights:
            # The plan may be for another machine.
            del keys["elastic.device"]
        # This prints the script's calling line and the job's keys for the agent, and exits.
        launch.answer(run, [run.line_of(sys._getframe()), keys])
    return turns(script, keys)


def turns(script: Script, keys: dict[str, str]) -> Generator[Turn, None, None]:
    run, loop = launch.current, script.loop
    presence.end_setup()
    warn_of_foreign_memory()
    if rehearsal.FOLDER:
        # `elastic chaos` compares the files that the script writes.
        files.watch_writes(rehearsal.note_write)
    if script.described and "tokenizer" not in script.described:
        script.described |= describe_tokenizer(script.model, script.described)
    script.start()
    if script.device.type == "cpu":
        keep_freed_memory()
    with ExitStack() as cleanup:
        cleanup.enter_context(closing(script.data.workers))
        if run:
            serve = partial(launch.serve, run, script)
        else:
            print(
                "training in one process, without checkpoints; `elastic run` adds fault tolerance"
            )
            solo = native.Solo([f"--{key}={value}" for key, value in keys.items()])
            serve = partial(cleanup.enter_context(closing(solo)).serve, script)
        if loop:
            cleanup.enter_context(closing(loop)).serve = serve
        if loop and run:
            threading.Thread(target=loop.watch, name="elastic-progress", daemon=True).start()
        serve()
        # `serve` runs Rust's calls until training ends, or Rust offers a run of the loop body.
        while loop and loop.offered:
            loop.enter()
            yield loop.turn
            loop.leave()
            serve()
    if run:
        launch.print_to_terminal(run)
    if rehearsal.FOLDER:
        atexit.register(rehearsal.write_digests, script.tracker.digests())
    reseed("after fit")
    if script.exits:
        sys.exit(0)
