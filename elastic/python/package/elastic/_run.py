"""Trains a script's job, under `elastic run` or in this process alone."""

import dis
import inspect
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial

from _elastic import files, launch, native

from ._callbacks import stop
from ._checks import check_is_only_call, check_replica
from ._identity import identity
from ._loop import Turn
from ._process import require_determinism, reseed, setting, warn
from ._script import Script


def train(script: Script, keys: dict[str, str]) -> Iterator[Turn]:
    """Yields for each run of the loop body, if the script has one.

    It ends under plain Python, and in the one worker that is to run the rest of the script.
    """
    if setting("elastic.device", "auto") not in ("auto", script.device.type):
        raise ValueError(f"the model is on {script.device}: move it to elastic.device()")
    require_determinism(script.device)
    run, loop = launch.current, script.loop
    if not (run and run.worker):
        check_replica(script)
    if run and not run.worker:
        check_is_only_call(sys._getframe())
        keys = {key: value for key, value in keys.items() if key not in run.overrides}
        launch.answer(run, [run.line_of(sys._getframe()), keys | identity(script, run.stored)])
    script.data.workers.start()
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
        while loop and loop.offered:
            loop.enter()
            try:
                yield loop.turn
            except GeneratorExit:
                if not is_break():
                    raise
                try:
                    stop()
                    loop.leave()
                    loop.close()
                    serve()
                except BaseException:
                    # Python would ignore an exception here, and run the rest of the script.
                    traceback.print_exc()
                    files.complete()
                    os._exit(1)
            else:
                loop.leave()
                serve()
    if run:
        launch.print_to_terminal(run)
    reseed("after fit")
    if script.exits:
        sys.exit(0)


def is_break() -> bool:
    """Whether `break` or `return` is closing the calling generator, and not an exception.

    A generator is not told why it is closed. But those two drop the iterator with an instruction
    that cannot raise, and an exception leaves the frame at the instruction that did.
    """
    frame = sys._getframe(1)
    while frame.f_back and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
        instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
        if instruction in ("POP_TOP", "POP_ITER"):
            return True
        if instruction == "FOR_ITER":
            warn("training is unfinished: end the loop with `break`, not with zip() or islice()")
    return False
