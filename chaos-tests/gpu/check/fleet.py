"""Nodes that share one GPU, and the faults that they go through."""

import json
import time
from collections.abc import Callable, Sequence
from signal import SIGCONT, SIGSTOP

from .bench import Bench, Failure, Json, Process, free_address, read_lines, read_steps

# While a fault is under way, a step takes this long, so that the job cannot end before it.
PACE_SECONDS = 0.2
# A step takes this long while a node starts, which needs many seconds.
SLOW_PACE_SECONDS = 2.5


class Fleet:
    """The nodes of one job. They wait before each step until the fleet lets them take it."""

    def __init__(self, bench: Bench, name: str, nodes: int, arguments: Sequence[object]) -> None:
        self.bench, self.name, self.arguments = bench, name, arguments
        self.folder = bench.folder / name
        self.breakpoints = bench.folder / f"{name}-breakpoints"
        self.breakpoints.mkdir()
        self.addresses = [free_address() for _ in range(nodes)]
        self.nodes: dict[int, Process] = {}
        self.released = 0.0
        # The faults so far. The job may have no more failures than these.
        self.faults = 0
        self.hold("computing")

    def start(self, *nodes: int) -> None:
        for node in nodes:
            name = f"{self.name}-n{node}"
            own = f"--node-id=n{node}", f"--summary={name}.json"
            # A later node joins the earlier ones, which do not wait for it to found the job.
            seeds = self.addresses[: max(*nodes, *self.nodes, 0) + 1]
            arguments = *own, f"--join={','.join(seeds)}", *self.arguments
            self.nodes[node] = self.bench.start(
                name,
                self.bench.node(self.addresses[node], self.name, *arguments),
                ELASTIC_FAULT_BREAKPOINTS=str(self.breakpoints),
                # NCCL refuses two ranks on one GPU of one host. It takes these for several hosts.
                NCCL_HOSTID=name,
                NCCL_IB_DISABLE="1",
                NCCL_DEBUG="WARN",
            )

    def hold(self, phase: str) -> None:
        """Workers wait at the start of this phase, for 10 s at most. Waiting workers go on."""
        (self.breakpoints / phase).write_text("")

    def is_held(self, phase: str) -> bool:
        return (self.breakpoints / phase).stat().st_size > 0

    def release(self, phase: str) -> None:
        (self.breakpoints / phase).unlink(missing_ok=True)

    def pace_until(
        self, what: str, is_done: Callable[[], object], pace: float = PACE_SECONDS
    ) -> None:
        def poll() -> object:
            if done := is_done():
                return done
            if time.time() > self.released + pace:
                self.hold("computing")
                self.released = time.time()
            return None

        self.bench.wait(what, poll, self.nodes.values())

    def train(self, what: str, ranks: int = 1) -> None:
        """Waits until at least so many ranks have taken two more steps in one mesh."""
        since = time.time() * 1e6

        def in_newest_mesh() -> list[Json]:
            lines = [line for line in read_steps(self.folder) if line["seen"] > since]
            lines = [line for line in lines if line["generation"] == lines[-1]["generation"]]
            return lines if len({line["rank"] for line in lines}) >= ranks else []

        def has_two_steps() -> bool:
            return len({line["step"] for line in in_newest_mesh()}) >= 2

        # While NCCL connects a joining node, the others train on.
        self.pace_until(what, in_newest_mesh, SLOW_PACE_SECONDS if ranks > 1 else PACE_SECONDS)
        self.pace_until(what, has_two_steps)

    def console(self) -> str:
        logs = self.bench.folder.glob(f"{self.name}-n*.log")
        return "".join(log.read_text(errors="replace") for log in logs)

    def save(self) -> None:
        self.pace_until("a checkpoint", lambda: " committed" in self.console())

    def kill(self, *nodes: int) -> None:
        # The others are then inside the step's collectives.
        self.hold("computing")
        for node in nodes:
            self.faults += 1
            self.nodes.pop(node).kill()

    def freeze(self, node: int) -> None:
        self.hold("computing")
        self.faults += 1
        self.nodes[node].signal(SIGSTOP)

    def thaw(self, node: int) -> None:
        self.nodes[node].signal(SIGCONT)

    def finish(self) -> Json:
        """The run's summary. Recovery would hide a worker that has crashed, so that fails."""
        self.release("computing")
        for process in self.nodes.values():
            self.bench.finish(process)
        for event in read_lines(self.folder, "events.jsonl"):
            if event["kind"] == "stacks" and event["cause"] == "crashed":
                raise Failure(f"a worker has crashed: {event['error']}")
        summary: Json = json.loads((self.bench.folder / f"{self.name}-n0.json").read_text())
        return summary
