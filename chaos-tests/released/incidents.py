"""Disturbs a job while it is recorded, so that its Raft stores hold the commands of recoveries."""

import contextlib
import ctypes
import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

from driver import Elastic, wait_for

PIDFD_GETFD = 438


def cause_incidents(elastic: Elastic) -> None:
    """Of the job's three nodes, n3 fails its health check at first, and ends up excluded."""
    wait_for("the failed health check", lambda: count(elastic, "node_excluded"))
    wait_for_mesh(elastic, 2)
    (elastic.folder / "sick-n3").unlink()

    with incident(elastic):
        break_connections(worker(elastic, "n2"))
    for process in (worker, agent):
        with incident(elastic):
            paused = process(elastic, "n3")
            os.kill(paused, signal.SIGSTOP)
        os.kill(paused, signal.SIGCONT)

    crash_until_excluded(elastic, "n3")
    elastic("readmit", "n3", "--dump-folder=outputs")
    crash_until_excluded(elastic, "n3")


def crash_until_excluded(elastic: Elastic, node: str) -> None:
    exclusions = count(elastic, "node_excluded")
    for _ in range(2):
        with incident(elastic):
            os.kill(worker(elastic, node), signal.SIGABRT)
    wait_for("the exclusion", lambda: count(elastic, "node_excluded") > exclusions)
    wait_for_mesh(elastic, 2)


@contextlib.contextmanager
def incident(elastic: Elastic) -> Iterator[None]:
    """Enters when all nodes train, and exits when the job has made a new plan."""
    wait_for_mesh(elastic, 3)
    plans = count(elastic, "planned")
    yield
    wait_for("the next plan", lambda: count(elastic, "planned") > plans)


def wait_for_mesh(elastic: Elastic, ranks: int) -> None:
    def trains() -> bool:
        events = [event for event in elastic.events() if event["kind"] in ("planned", "resumed")]
        has_resumed = bool(events) and events[-1]["kind"] == "resumed"
        return has_resumed and len(events[-2]["mesh"]) == ranks

    wait_for(f"a mesh of {ranks} ranks", trains)


def count(elastic: Elastic, kind: str) -> int:
    return sum(event["kind"] == kind for event in elastic.events())


def worker(elastic: Elastic, node: str) -> int:
    return next(int(one["pid"]) for one in elastic.status()["workers"] if one["node"] == node)


def agent(elastic: Elastic, node: str) -> int:
    return next(int(one["pid"]) for one in elastic.status()["agents"] if one["node"] == node)


def break_connections(pid: int) -> None:
    """Shuts down the TCP connections of one of the job's workers, which stays alive."""
    with open(os.pidfd_open(pid)) as process:
        for link in Path(f"/proc/{pid}/fd").iterdir():
            if not link.is_socket():
                continue
            copy = ctypes.CDLL(None).syscall(PIDFD_GETFD, process.fileno(), int(link.name), 0)
            with socket.socket(fileno=copy) as connection:
                is_listening = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
                if connection.proto == socket.IPPROTO_TCP and not is_listening:
                    connection.shutdown(socket.SHUT_RDWR)
