"""The commands that look at the machine's GPUs before a job trains."""

from functools import partial

from .bench import Bench, Failure, Group, Json, NotRun, Row
from .bits import tiny


def doctor(bench: Bench) -> Json:
    device = f"--elastic.device={bench.machine.device}"
    output = bench.run("doctor", bench.elastic("doctor", "--cluster", "--standalone=1", device))
    return {"detail": f"{output.count('ok   ')} checks"}


def refuses_sharing(command: list[str], bench: Bench) -> Json:
    if bench.machine.device != "cuda":
        raise NotRun("needs a GPU")
    arguments = bench.elastic(*command, "--elastic.device=cuda", *tiny(bench, ""))
    process = bench.start("refused", arguments)
    bench.wait("the refusal", lambda: process.code is not None)
    if process.code == 0 or "needs one GPU per worker" not in process.output():
        raise Failure(f"two workers got one GPU: {process.failure()}")
    return {"detail": "refuses two workers on one GPU"}


ROWS = [
    Row("doctor", doctor),
    Row("standalone", partial(refuses_sharing, ["run", "--standalone=2"])),
    Row("chaos", partial(refuses_sharing, ["chaos", "--nodes=2"])),
]
# On a large GPU, doctor draws the weights of two billion parameters three times, and trains twice.
GROUPS = [Group("machine", "The machine, as elastic sees it", ROWS, 3, 300)]
