"""`elastic torchrun`."""

import re
import sys
from pathlib import Path

import pytest
from harness import ELASTIC, EXAMPLES, Process, free_port

TORCHRUN = [ELASTIC, "torchrun", "--failure-budget-ms=6000"]
SHELL = ["--no-python", "sh", "-c"]
WAIT = """
trap 'sleep 1; echo saved; exit 1' TERM
sleep 1000 &
echo "pid $! world $WORLD_SIZE restarts $TORCHELASTIC_RESTART_COUNT"
until [ -e done ]; do sleep 0.1; done
"""


class Group:
    def __init__(self, *arguments: object) -> None:
        self.command = [*TORCHRUN, f"--rdzv_endpoint=127.0.0.1:{free_port()}", *arguments]

    def first(self) -> Process:
        node = self.add()
        node.until(lambda: any(Path("outputs/torchrun/none/nodes").glob("*/address")))
        return node

    def add(self) -> Process:
        return Process(*self.command)


def wait_for_world(nodes: list[Process]) -> None:
    def sizes() -> list[list[str]]:
        return [re.findall(r"world (\d) restarts 0", node.output())[-1:] for node in nodes]

    nodes[0].until(lambda: sizes() == [[str(len(nodes))]] * len(nodes))


def is_running(pid: str) -> bool:
    return Path(f"/proc/{pid}/exe").exists()


def test_the_environment_is_that_of_torchrun() -> None:
    def environments(*launcher: object) -> list[dict[str, str]]:
        flags = ["--nproc_per_node=2", "--role=r", "--rdzv-id=7", f"--master_port={free_port()}"]
        Process(*launcher, *flags, *SHELL, "env -0 > env-$RANK").finish()
        texts = [Path(f"env-{rank}").read_text() for rank in range(2)]
        return [dict(pair.split("=", 1) for pair in text.split("\0")[:-1]) for text in texts]

    theirs = environments(sys.executable, "-m", "torch.distributed.run")
    for expected, found in zip(theirs, environments(*TORCHRUN), strict=True):
        assert expected.keys() == found.keys()
        differing = {
            key.removeprefix("TORCHELASTIC_") for key, _ in expected.items() - found.items()
        }
        assert differing == {"MASTER_PORT", "ERROR_FILE", "USE_AGENT_STORE"}


def test_membership_changes_restart_the_script_and_count_no_failure() -> None:
    group = Group("--nnodes=2:3", *SHELL, WAIT)
    first, second = group.first(), group.add()
    wait_for_world([first, second])
    third = group.add()
    wait_for_world([first, second, third])
    first.kill()
    wait_for_world([second, third])
    second.until(lambda: not any(map(is_running, re.findall(r"pid (\d+)", first.output()))))
    first = group.add()
    wait_for_world([first, second, third])
    third.child.terminate()
    assert "saved" in third.finish(75).rpartition("world")[2]
    wait_for_world([first, second])
    Path("done").touch()
    first.finish()
    second.finish()
    for node in [group.add(), group.add()]:
        assert node.finish().count("world 2") == 1


def test_campaign_one_of_two_nodes_continues_without_the_first() -> None:
    group = Group("--nnodes=1:2", *SHELL, WAIT)
    first, second = group.first(), group.add()
    wait_for_world([first, second])
    events = Path("outputs/torchrun/none/nodes")
    second.until(lambda: sum("nodes share" in f.read_text() for f in events.glob("*/events*")) == 2)
    first.kill()
    wait_for_world([second])
    Path("done").touch()
    second.finish()


def test_restarts_are_limited_and_a_failed_job_can_run_again() -> None:
    script = "echo try $TORCHELASTIC_RESTART_COUNT; [ $RANK = 0 -o -e mended ] || exit 7"
    group = Group("--nnodes=2", "--max-restarts=2", *SHELL, script)
    for node in [group.first(), group.add()]:
        assert re.findall(r"try (\d)", node.finish(1)) == ["0", "1", "2"]
        assert "rank 1 ended with exit status: 7 (--max-restarts is 2)" in node.output()
    Path("mended").touch()
    for node in [group.add(), group.add()]:
        node.finish()


def test_output_is_redirected_and_arguments_reach_the_script() -> None:
    Path("show.py").write_text("import os, sys; print(os.environ['RANK'], *sys.argv[1:])")
    flags = ["--tee=3", "--local-ranks-filter=1", "--log_dir=logs", "-m"]
    output = Process(*TORCHRUN, *flags, "show", "--tee", "--a.b", PET_NPROC_PER_NODE="2").finish()
    assert re.findall(r"\[default.*", output) == ["[default1]:1 --tee --a.b"]
    [log] = Path("logs").glob("*/attempt_0/0/stdout.log")
    assert log.read_text() == "0 --tee --a.b\n"


@pytest.mark.parametrize(
    "flag",
    ["--run-path", "--nnodes=3:2", "--nproc-per-node=0", "--tee=4", "--signals-to-handle=SIGKILL"],
)
def test_bad_flags_are_named(flag: str) -> None:
    assert flag.partition("=")[0] in Process(*TORCHRUN, flag, "a.py").finish(2)


HOLD_AFTER_SAVE = """
import os, signal
def replace(source, target, replace=os.replace):
    replace(source, target)
    if str(target) == "checkpoint.pt" and not os.path.exists("held"):
        os.mkdir("held")
        signal.pause()
os.replace = replace
"""


@pytest.mark.parametrize("example", ["ddp.py", "ddp.py --fsdp", "accelerate.py"])
def test_campaign_scripts_survive_the_loss_of_the_first_node(
    example: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("sitecustomize.py").write_text(HOLD_AFTER_SAVE)
    monkeypatch.setenv("PYTHONPATH", ".")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    script, *arguments = example.split()
    group = Group("--nnodes=2:3", EXAMPLES / f"torchrun_{script}", *arguments)
    first, *others = group.first(), group.add(), group.add()
    first.until(Path("held").exists)
    first.kill()
    steps = re.findall(r"step (\d+) on 2 ranks", "".join(node.finish() for node in others))
    assert (steps[0], steps[-1]) == ("20", "300")
