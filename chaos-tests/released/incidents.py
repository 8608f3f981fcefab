"""Disturbs a job while it is recorded, so that its Raft stores hold the commands of recoveries."""

import os
import signal

from driver import Elastic, wait_for


def cause_retreat(elastic: Elastic) -> None:
    """A script begins sharded, gets replicas in its next mesh, and runs out of memory with them."""
    wait_for("a step", lambda: elastic.status()["step"] > 1)
    os.kill(elastic.status()["workers"][-1]["pid"], signal.SIGKILL)
    wait_for("replicas", lambda: trains_with(elastic, replicas=2))
    (elastic.folder / "short-of-memory").touch()
    wait_for("shards", lambda: trains_with(elastic, replicas=1))
    (elastic.folder / "short-of-memory").unlink()


def trains_with(elastic: Elastic, replicas: int) -> bool:
    *_, chosen, last = (it for it in elastic.events() if it["kind"] in ("layout_chosen", "resumed"))
    return last["kind"] == "resumed" and bool(chosen["layout"]["replicas"] == replicas)
