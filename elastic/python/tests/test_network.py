"""`sharding = "auto"` on rate-limited links between network namespaces.

As a program, it compares the step times of `auto` with those of the fixed layouts.
"""

import contextlib
import json
import os
import re
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from harness import ELASTIC, SCRIPTS, Process, run, weights

JOB = """
model = { dim = 256, n_layers = 4, n_heads = 4, n_kv_heads = 4, hidden_dim = 768 }
elastic = { device = "cpu", tensor_transport = "tcp", stragglers = "report" }
[training]
dataset_path = "data"
seq_len = 8
local_batch_size = 1
global_batch_size = 8
steps = 60
mixed_precision_param = "bfloat16"
"""
PARAMETERS = 3.54e6
SPACE = f"elastic-{os.getpid()}-"
HOSTS = range(1, 9)


def shell(command: str) -> str:
    return subprocess.check_output(["sh", "-ec", command], text=True)


@contextlib.contextmanager
def network() -> Iterator[None]:
    """Eight hosts on a bridge, with 100 Mbit/s each, and the job's files."""
    Path("job.toml").write_text(JOB)
    Path("text.txt").write_text(" ".join(map(str, range(20_000))))
    Process(ELASTIC, "data", "prepare", "text.txt", "--out=data").finish()
    hub, limit = f"-n {SPACE}0", "root tbf rate 100mbit burst 128kb latency 400ms"
    try:
        shell(f"ip netns add {SPACE}0; ip {hub} link add br0 up type bridge")
        for host in HOSTS:
            own = f"{SPACE}{host}"
            shell(f"""
                ip netns add {own}
                ip {hub} link add p{host} up master br0 type veth peer name eth0 netns {own}
                ip -n {own} addr add 10.77.0.{host}/24 dev eth0
                ip -n {own} link set eth0 up; ip -n {own} link set lo up
                tc -n {own} qdisc add dev eth0 {limit}; tc {hub} qdisc add dev p{host} {limit}""")
        yield
    finally:
        for process in Process.started:
            process.kill()
        for host in (0, *HOSTS):
            shell(f"ip netns del {SPACE}{host} || true")


def start(hosts: range, *keys: str, fewest: int = 4, file: object = "job.toml") -> list[Process]:
    job = [ELASTIC, "run", file, "--dump-folder=run", f"--min-nodes={fewest}", *keys]
    job += ["--join=10.77.0.1:29400", "--token=a-token-for-this-test-only"]
    own = [(f"{SPACE}{at}", f"--node-id=h{at}", f"--listen=10.77.0.{at}:29400") for at in hosts]
    return [Process("ip", "netns", "exec", space, *job, *flags) for space, *flags in own]


def records(name: str) -> list[Any]:
    path = Path(f"run/nodes/h1/{name}.jsonl")
    return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []


def measure(job: Process, nodes: int) -> tuple[str, float, float]:
    """Once so many nodes train: the plan's reason, and a step's seconds and bytes from one node."""
    sent: dict[int, int] = {}

    def plan() -> Any:
        return [{}, *(line for line in records("events") if line.get("kind") == "planned")][-1]

    def steps() -> list[Any]:
        generation = plan()["generation"] if len(plan().get("mesh", [])) == nodes else -1
        lines = [line for line in records("metrics") if line.get("generation") == generation]
        if lines and lines[-1]["step"] not in sent:
            counter = f"ip netns exec {SPACE}1 cat /sys/class/net/eth0/statistics/tx_bytes"
            sent[lines[-1]["step"]] = int(shell(counter))
        return lines

    job.until(lambda: len(steps()) >= 8)
    lines = steps()[1:]
    ends = [sent[line["step"]] for line in lines if line["step"] in sent]
    sizes = [ends[at] - ends[at - 1] for at in range(1, len(ends))]
    seconds = statistics.median(line["micros"] for line in lines) / 1e6
    return plan()["reason"], seconds, statistics.median(sizes)


def resize() -> tuple[list[Process], list[tuple[str, float, float]]]:
    """Measures a job on 4 nodes, on 8, and on 4 again."""
    staying = start(HOSTS[:4], "--parallelism.sharding=auto")
    results = [measure(staying[0], 4)]
    joiners = start(HOSTS[4:], "--parallelism.sharding=auto")
    results.append(measure(staying[0], 8))
    for joiner in joiners:
        joiner.child.terminate()
    return staying, [*results, measure(staying[0], 4)]


@pytest.fixture
def as_root() -> None:
    if subprocess.run("unshare --net tc qdisc show", shell=True, check=False).returncode:
        pytest.skip("needs root and iproute2")


@pytest.mark.usefixtures("as_root")
@pytest.mark.parametrize(("nodes", "size"), [(2, 1), (2, 8), (3, 8)])
def test_campaign_a_script_sends_the_bytes_of_its_plan(nodes: int, size: int, monkeypatch) -> None:
    monkeypatch.setenv("BATCH", "16")
    monkeypatch.setenv("STEPS", "20")
    script = SCRIPTS / "interleaved.py"
    keys = ["--job.script_args=wide", f"--parallelism.fsdp_max_micro_batches={size}"]
    keys += ["--elastic.tensor_transport=tcp", "--elastic.stragglers=report"]
    cluster = [f"--nodes={nodes}", "--gpus-per-node=1"]
    output = Process(ELASTIC, "plan", "--json", *cluster, script, *keys).finish()
    planned = json.loads(output[output.index("{") :])["bytes_between_nodes_per_step"]
    with network():
        job = start(HOSTS[:nodes], *keys, fewest=nodes, file=script)[0]
        _, _, sent = measure(job, nodes)
        print(f"planned {planned:,} bytes, counted {sent:,}")
        assert sent == pytest.approx(planned, rel=0.15)
        if size == 1:
            job.until(lambda: "fsdp_max_micro_batches = 8, a step would take" in job.output())


@pytest.mark.usefixtures("as_root")
def test_campaign_auto_changes_its_layout_from_4_to_8_nodes_and_back() -> None:
    with network():
        staying, results = resize()
        for host in HOSTS:
            shell(f"tc -n {SPACE}{host} qdisc del dev eth0 root")
            shell(f"tc -n {SPACE}0 qdisc del dev p{host} root")
        output = "".join(node.finish() for node in staying)
    # Bytes per parameter: weights and gradients within a replica, and the all-reduce between two.
    four, eight = ("2", (2 + 4) / 2 + 4 / 2), ("4", (2 + 2) * 3 / 4 + 4 / 4)
    for (reason, _, sent), (shards, each) in zip(results, [four, eight, four], strict=True):
        [(degree, estimate)] = re.findall(r"dp_shard (\d) \(auto: .*? (\S+) MB", reason)
        assert degree == shards, reason
        assert float(estimate) * 1e6 == pytest.approx(each * PARAMETERS, rel=0.01)
        assert sent == pytest.approx(each * PARAMETERS, rel=0.15)
    assert weights(output) == weights(run(1, "job.toml").finish())


@pytest.mark.usefixtures("as_root")
def test_campaign_a_script_that_runs_out_of_memory_gives_up_its_replicas() -> None:
    keys = ["--parallelism.sharding=auto", "--elastic.tensor_transport=tcp"]
    with network():
        job = start(HOSTS[:2], *keys, fewest=2, file=SCRIPTS / "long_example.py")[0]
        job.until(lambda: "dp_shard 1" in str(records("events")))
        measure(job, 2)
        Path("long").touch()
        job.until(lambda: "shards its state over 2 ranks instead of 1" in job.output())
        assert "dp_shard 2" in measure(job, 2)[0] and "! lost" not in job.output(), job.output()


if __name__ == "__main__":
    fixed = ["sharding=ddp", "sharding=zero1", "sharding=fsdp", "data_parallel_replicate_degree=2"]
    for nodes, key in [(0, "auto")] + [(nodes, key) for nodes in (4, 8) for key in fixed]:
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), network():
            started = start(HOSTS[:nodes], f"--parallelism.{key}", fewest=nodes)
            for reason, seconds, sent in [measure(started[0], nodes)] if nodes else resize()[1]:
                print(f"{key}: {seconds:.2f} s, {sent / 1e6:.1f} MB ({reason})", flush=True)
