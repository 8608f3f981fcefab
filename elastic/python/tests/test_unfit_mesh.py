"""A script runs out of memory on one rank, or in a mesh that has just changed (MEM-2, MEM-3)."""

import os
import random
import re
from pathlib import Path

import pytest
from harness import ELASTIC, SCRIPTS, Process, free_port, run, weights
from test_gpus import on_gpus

SCRIPT = SCRIPTS / "unfit.py"
# A range of seeds for the campaign, as `100..120`.
SEEDS = range(*map(int, os.environ.get("ELASTIC_UNFIT_MESHES", "0..9").split("..")))
FATAL = r"out of (GPU|host) memory: |OutOfMemoryError: .* To need less"


def step(node: str = "n1") -> int:
    path = Path(f"outputs/nodes/{node}/metrics.jsonl")
    return int(["0", *re.findall(r'"step":(\d+),', path.read_text())][-1]) if path.exists() else 0


def plans() -> int:
    return Path("outputs/nodes/n1/events.jsonl").read_text().count('"mesh":[')


class Nodes:
    def __init__(self, *arguments: object, has_gpus: bool = False) -> None:
        self.arguments, self.has_gpus = arguments, has_gpus
        self.addresses: list[str] = []
        self.all: list[Process] = []

    def add(self) -> Process:
        self.addresses.append(f"127.0.0.1:{free_port()}")
        name = f"n{len(self.addresses)}"
        command = [ELASTIC, "run", "--dump-folder=outputs", f"--node-id={name}"]
        command += [f"--listen={self.addresses[-1]}", f"--join={self.addresses[0]}"]
        command += ["--tensor-port=0", f"--elastic.preemption_notice=file:{name}.notice"]
        command += [SCRIPT, "--", *self.arguments]
        env = {"ELASTIC_TOKEN": "a-token-for-this-test-only", "ELASTIC_MACHINE_ID": name}
        if self.has_gpus:
            gpu = str(len(self.all))
            self.all.append(on_gpus(*command, gpus=gpu, NULL_CUDA_MEMORY="4000000000", **env))
        else:
            self.all.append(Process(*command, **env))
        return self.all[-1]


def test_a_rank_with_the_last_copy_of_a_shard_runs_out_of_memory_and_no_step_is_redone() -> None:
    job = run(1, "--nproc-per-node=2", SCRIPT, "--", "sharded", "once")
    job.until(lambda: step() >= 2)
    Path("short").touch()
    Path("hurry").touch()
    said = job.finish()
    assert "so the job saves before it tries again" in said, said
    assert "redone" not in said and "lost worker" not in said, said


@pytest.mark.parametrize("fault", ["body", "body-averaging"])
def test_campaign_a_body_that_runs_out_of_memory_saves_only_a_whole_state(fault: str) -> None:
    job = run(1, "--nproc-per-node=2", SCRIPT, "--", "sharded", fault)
    job.until(lambda: step() >= 2)
    Path("short").touch()
    Path("hurry").touch()
    said = job.finish()
    is_whole = fault == "body"
    saved = re.search(r"step (\d+): .* saves before it tries again.* Steps after \1,", said)
    assert bool(saved) == is_whole == ("saves before" in said), said
    assert f"average: {0.0 if is_whole else 150.0}" in said, said


@pytest.mark.parametrize("layout", ["sharded", "replicated", "loop"])
def test_campaign_a_joiner_with_which_the_script_does_not_fit_stands_by(layout: str) -> None:
    nodes = Nodes(layout, "peers1")
    first = nodes.add()
    first.until(lambda: step() >= 1)
    nodes.add()
    first.until(lambda: "has too little memory" in first.output())
    Path("hurry").touch()
    said = first.finish()
    assert "1 rank stands by (n2)" in said and not re.search("steps? (are|is) redone", said), said
    assert weights(said) == weights(run(1, "--fresh", SCRIPT, "--", layout, "none").finish())


def test_campaign_ended_loops_restart_together_and_a_larger_mesh_then_trains() -> None:
    nodes = Nodes("loop", "peers2")
    first, _ = nodes.add(), nodes.add()
    first.until(lambda: step() and step("n2"))
    nodes.add()
    first.until(lambda: "committed" in first.output())
    saved = step()
    first.until(lambda: step() > saved + 1 and step("n2") > saved + 1)
    nodes.add()
    first.until(lambda: step("n3") and step("n4"))
    Path("hurry").touch()
    first.finish()
    said = "".join(node.output() for node in nodes.all)
    assert not re.search("steps? (are|is) redone", said), said


@pytest.mark.parametrize("seed", SEEDS)
def test_campaign_a_script_that_nearly_fills_its_gpu_finishes_or_saves(seed: int) -> None:
    draw = random.Random(seed)
    change = ["join", "loss", "notice"][seed % 3]
    layout, free = draw.choice(["sharded", "sharded", "replicated"]), draw.randrange(20, 120)
    print(change, layout, free)
    nodes = Nodes(layout, free, has_gpus=True)
    first, *others = (nodes.add() for _ in range(1 if change == "join" else 3))
    first.until(lambda: all(step(f"n{it + 1}") for it in range(len(nodes.all))))
    Path("short").touch()
    before = step()
    first.until(lambda: step() > before + 1 or "too little memory" in first.output())
    planned = plans()
    if change == "join":
        nodes.add()
    elif change == "loss":
        others[-1].kill()
    else:
        for name in ("n2", "n3"):
            Path("notice").write_text("600")
            Path("notice").rename(f"{name}.notice")
        first.until(lambda: all("preemption notice" in it.output() for it in others))
        # The signal keeps them from training on until their deadline.
        for node in others:
            node.child.terminate()
    first.until(lambda: plans() > planned or first.child.poll() is not None)
    Path("hurry").touch()
    first.until(lambda: first.child.poll() is not None)
    said = first.output()
    assert "redone" not in said and "NCCL_SOCKET_IFNAME" not in said, said
    if first.child.returncode != 0:
        assert re.search(FATAL, said) and f"checkpoint of step {step()} committed" in said, said
    outcome = "failed" if first.child.returncode else "too little memory" in said and "paused"
    print("outcome:", outcome or "unaffected")
