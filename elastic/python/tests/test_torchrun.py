"""`elastic torchrun` and `elastic accelerate launch`."""

import json
import os
import re
import socket
from pathlib import Path

import pytest
import torch
import transformers
from commands import AUTO, write_model
from harness import ELASTIC, EXAMPLES, PYTHON, Process, free_port

TORCHRUN = [ELASTIC, "torchrun"]
SHELL = ["--no-python", "sh", "-c"]
WAIT = """
trap 'sleep 1; echo saved; exit 1' TERM
sleep 1000 &
echo "pid $! world $WORLD_SIZE restarts $TORCHELASTIC_RESTART_COUNT"
until [ -e done ]; do sleep 0.1; done
"""


class Group:
    def __init__(self, *arguments: object) -> None:
        endpoint = f"--rdzv_endpoint=127.0.0.1:{free_port()}"
        self.command = [*TORCHRUN, endpoint, "--rdzv-conf=last_call_timeout=0", *arguments]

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


def environments(*line: object) -> list[dict[str, str]]:
    """Runs a launcher, and returns the environment of each rank."""
    Process(*line, "sh", "-c", "env -0 > env-$RANK").finish()
    found = []
    for file in sorted(Path().glob("env-*")):
        found.append(dict(pair.split("=", 1) for pair in file.read_text().split("\0")[:-1]))
        file.unlink()
    return found


def differences(theirs: list[dict[str, str]], ours: list[dict[str, str]]) -> set[str]:
    pairs = zip(theirs, ours, strict=True)
    keys = {key for expected, found in pairs for key, _ in expected.items() ^ found.items()}
    return {key.removeprefix("TORCHELASTIC_") for key in keys}


def script_port() -> int:
    """A free --master-port with a free control port. Outgoing connections use neither."""
    for port in range(20_000 + os.getpid() % 8000, 30_000):
        try:
            with socket.create_server(("", port)), socket.create_server(("", port - 1111)):
                return port
        except OSError:
            continue
    raise AssertionError("no port is free")


def test_the_environment_is_that_of_torchrun() -> None:
    port = f"--master_port={script_port()}"
    flags = ["--nproc_per_node=2", "--role=r", "--rdzv-id=7", port, "--no-python"]
    theirs = environments(PYTHON, "-m", "torch.distributed.run", *flags)
    assert len(theirs) == 2
    assert differences(theirs, environments(*TORCHRUN, *flags)) == {"ERROR_FILE", "USE_AGENT_STORE"}


def test_the_master_port_is_the_scripts_unless_it_is_in_use() -> None:
    port = script_port()
    listen = "import os, socket as s; s.create_server(('', int(os.environ['MASTER_PORT'])))"
    script = f'[ $RANK = 1 ] || {PYTHON} -Sc "{listen}" && echo at $MASTER_PORT.'
    flags = [f"--master-port={port}", *SHELL, script]
    for node in [Process(*TORCHRUN, "--nnodes=2", f"--node-rank={i}", *flags) for i in range(2)]:
        assert f"at {port}." in node.finish()
    # This job has not bound the port yet, like one that is importing torch.
    other = Process(*TORCHRUN, flags[0], *SHELL, WAIT)
    wait_for_world([other])
    output = Process(*TORCHRUN, *flags).finish()
    assert f"port {port} is in use" in output and f"at {port}." not in output


def test_the_first_start_waits_for_the_last_call() -> None:
    script = [*SHELL, "echo world $WORLD_SIZE"]
    group = Group("--nnodes=1:2", "--rdzv-conf=last_call_timeout=3600", *script)
    first = group.first()
    status = [ELASTIC, "status", "--json", "--dump-folder=outputs/torchrun/none"]

    def has_polled() -> bool:
        answer = Process(*status)
        return answer.child.wait() == 0 and bool(json.loads(answer.output())["step"])

    first.until(has_polled, interval=0.3)
    for node in [group.add(), first]:
        assert re.findall(r"world (\d)", node.finish()) == ["2"]
    alone = Group("--nnodes=1:2", "--rdzv-conf=last_call_timeout=1", *script).add()
    assert "world 1" in alone.finish()
    alone = Group("--nnodes=2", "--rdzv-conf=join_timeout=1", *script).add()
    assert "2 nodes did not meet within 1s" in alone.finish(1)


def test_two_jobs_never_merge() -> None:
    first = Group("--nnodes=1:2", *SHELL, WAIT).first()
    wait_for_world([first])
    script = ["--nnodes=1:2", *SHELL, "echo world $WORLD_SIZE"]
    assert "world 1" in Group(*script).add().finish()
    intruder = Group("--dump-folder=outputs/torchrun/none", *script).add()
    assert "a job with another --rdzv-id or port" in intruder.finish(2)
    Path("done").touch()
    assert first.finish().count("world") == 1


def test_the_whole_process_group_gets_the_grace_period() -> None:
    Path("child.sh").write_text(WAIT)
    node = Process(*TORCHRUN, "--shutdown-timeout=600", *SHELL, "sh child.sh; true")
    wait_for_world([node])
    node.child.terminate()
    assert "saved" in node.finish(130)
    deaf = "trap '' TERM; echo pid $$; sleep 1000"
    node = Process(*TORCHRUN, *SHELL, deaf, TORCH_ELASTIC_SHUTDOWN_TIMEOUT="0")
    node.until(lambda: "pid" in node.output())
    node.child.terminate()
    [pid] = re.findall(r"pid (\d+)", node.finish(130))
    assert not is_running(pid)


def test_a_recorded_exception_is_printed_and_passed_on() -> None:
    Path("fails.py").write_text("import os, sys; os.chdir('/'); raise ValueError(sys.argv[1:])")
    flags = ["--run-path", "--no-python", "--redirects=3", "--event-log-handler=console"]
    job = Process(*TORCHRUN, *flags, "fails.py", "${local_rank}", TORCHELASTIC_ERROR_FILE="error")
    output = job.finish(1)
    assert 'File "fails.py", line 1' in output and "status: 1: ValueError: ['0']" in output
    assert re.findall(r"worker\.status\.(\w+)", output) == ["START", "FAILED"]
    message = json.loads(Path("error").read_text())["message"]
    assert (message["message"], message["errorCode"]) == ("ValueError: ['0']", 1)


def test_lines_get_a_prefix_and_are_filtered() -> None:
    flags = ["--tee=1", "--log-line-prefix-template=$rank${role_name}$$$x ", "--log-dir=logs"]
    flags += ["--duplicate-stdout-filters=a,,b,d", *SHELL, "printf '%s\\n' a,b a c d"]
    assert "0default$$x c\n" in Process(*TORCHRUN, *flags).finish()
    [log] = Path("logs").glob("*/attempt_0/filtered_stdout.log")
    assert log.read_text() == "0default$$x a,b\n0default$$x d\n"
    script = 'echo "file: $TORCHELASTIC_ERROR_FILE."'
    assert "file: ." in Process(*TORCHRUN, "--log-dir=/dev/null", *SHELL, script).finish()


ONE_CPU_EACH = """
import os
from torch.numa import binding
def cpus(**index):
    return {sorted(os.sched_getaffinity(0))[-1 - min(index.values())]}
binding._node_get_logical_cpus_to_bind_to = cpus
"""


def test_campaign_numa_binding_takes_the_cpus_that_torch_names() -> None:
    flags = ["--numa-binding=node", *SHELL, "grep Cpus_allowed_list /proc/self/status"]
    assert "--numa-binding node: " in Process(*TORCHRUN, *flags).finish(2)
    Path("sitecustomize.py").write_text(ONE_CPU_EACH)
    output = Process(*TORCHRUN, *flags, PYTHONPATH=".").finish()
    assert output.split()[-1] == str(max(os.sched_getaffinity(0)))


def test_a_small_join_waits_until_the_script_restarts_anyway() -> None:
    fails = "; [ ! -e fail ] || { rm fail; exit 1; }; done"
    script = WAIT.replace("; done", fails).replace("sleep 1; ", "")
    group = Group("--nnodes=1:3", "--min-growth=150", "--max-restarts=1", *SHELL, script)
    first = group.first()
    wait_for_world([first])
    second = group.add()
    status = [ELASTIC, "status", "--dump-folder=outputs/torchrun/none"]
    second.until(lambda: "--min-growth" in second.output())
    second.until(lambda: "add 150%" in Process(*status).finish())
    Path("fail").touch()
    second.until(lambda: "world 2" in second.output() and "world 2" in first.output())
    Path("done").touch()
    assert re.findall(r"world (\d)", first.finish()) == ["1", "2"]
    second.finish()


def test_a_preemption_notice_lets_the_script_save() -> None:
    node = Process(*TORCHRUN, "--preemption-notice=file:notice", "--dump-folder=job", *SHELL, WAIT)
    wait_for_world([node])
    Path("notice").write_text("120")
    assert "saved" in node.finish(75).rpartition("world")[2]
    status = Process(ELASTIC, "status", "--dump-folder=job").finish(4)
    assert "all nodes were preempted. Saving is up to its script" in status
    assert "1 wanted" in status and "at step" not in status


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
    """--logs-specs=mine --nnodes=3:2 --nproc-per-node=0 --tee=4 --signals-to-handle=SIGKILL
    --shutdown-timeout=-1 --rdzv-conf=last_call_timeout=x --event-log-handler=x
    --preemption-notice=x""".split(),
)
def test_bad_flags_are_named(flag: str) -> None:
    assert flag.partition("=")[0] in Process(*TORCHRUN, flag, "a.py").finish(2)


ACCELERATE = [ELASTIC, "accelerate"]
FSDP = """
distributed_type: FSDP
num_processes: 2
mixed_precision: bf16
fsdp_config: {fsdp_version: 2, fsdp_offload_params: true, fsdp_ofload: 1}
parallelism_config: {parallelism_config_dp_shard_size: 2}
"""


def check_environment_of_accelerate(*flags: str) -> tuple[set[str], list[dict[str, str]]]:
    """Returns the variables that differ from those of `accelerate launch`, and ours."""
    line = ["launch", f"--main_process_port={script_port()}", *flags, "--no_python"]
    theirs = environments(PYTHON, "-m", "accelerate.commands.accelerate_cli", *line)
    ours = environments(*ACCELERATE, *line)
    return differences(theirs, ours), ours


def test_the_environment_is_that_of_accelerate() -> None:
    Path("fsdp.yaml").write_text(FSDP)
    flags = ["--config_file=fsdp.yaml", "--fsdp-min-num-params=7", "--zero_stage=3"]
    differing, ours = check_environment_of_accelerate(*flags)
    assert differing == {"ERROR_FILE", "USE_AGENT_STORE"}
    assert [rank["FSDP_OFFLOAD_PARAMS"] for rank in ours] == ["true", "true"]
    assert "ignores these here: fsdp_ofload, zero_stage\n" in Process.started[-1].output()


def test_campaign_accelerate_gives_a_single_process_no_rank() -> None:
    Path("one.json").write_text('{"distributed_type": "NO", "mixed_precision": "bf16"}')
    differing, [ours] = check_environment_of_accelerate("--config_file=one.json")
    assert ours["ACCELERATE_MIXED_PRECISION"] == "bf16" and "RANK" not in ours
    assert differing == set(
        "ERROR_FILE USE_AGENT_STORE RESTART_COUNT MAX_RESTARTS SIGNALS_TO_HANDLE".split()
    )


@pytest.mark.parametrize("kind", ["--cpu", "--multi_gpu"])
def test_campaign_machines_of_accelerate_meet_and_outlive_one(kind: str) -> None:
    port = script_port()
    line = [*ACCELERATE, "--nnodes=2:3", "launch", kind, "--num_processes=3", "--num_machines=3"]
    line += ["--main_process_ip=127.0.0.1", f"--main_process_port={port}", "--no_python"]
    nodes = [Process(*line, f"--machine_rank={rank}", "sh", "-c", WAIT) for rank in range(3)]
    wait_for_world(nodes)
    nodes.pop().kill()
    wait_for_world(nodes)
    Path("done").touch()
    for node in nodes:
        node.finish()


def test_campaign_what_accelerate_cannot_launch_here_is_named() -> None:
    Path("typo.yaml").write_text("distributed_type: 'NO'\nnum_proceses: 1")
    for flags, name in [
        ("--tpu", "tpu is not supported"),
        ("--mpirun_hostfile=hosts", "mpirun_hostfile is not supported"),
        ("--num_processes=3 --num_machines=2", "multiple of num_machines"),
        ("--num_processes=2 --num_machines=2", "main_process_ip is required"),
        ("--num_processes=2", "add --multi_gpu or --cpu"),
        ("--config_file=typo.yaml", "num_proceses"),
    ]:
        output = Process(*ACCELERATE, "launch", *flags.split(), "a.py", HF_HOME=".").finish(2)
        assert name in output and "Traceback" not in output


HOLD_AFTER_SAVE = """
import os, runpy, signal, sys, torch
def replace(source, target, replace=os.replace):
    replace(source, target)
    if str(target) == "checkpoint.pt" and not os.path.exists("held"):
        os.mkdir("held")
        signal.pause()
os.replace = replace
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.parametrize("example", ["ddp.py", "ddp.py --fsdp", "accelerate.py"])
def test_campaign_scripts_survive_the_loss_of_the_first_node(
    example: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("hold.py").write_text(HOLD_AFTER_SAVE)
    # One case has real interpreters, which the launcher must end through their process group.
    if example == "ddp.py":
        monkeypatch.setenv("ELASTIC_TEST_COLD", "1")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    script, *arguments = example.split()
    group = Group(
        "--nnodes=2:3",
        "--rdzv-conf=last_call_timeout=600",
        "hold.py",
        EXAMPLES / f"torchrun_{script}",
        *arguments,
    )
    first, *others = group.first(), group.add(), group.add()
    first.until(Path("held").exists)
    first.kill()
    steps = re.findall(r"step (\d+) on 2 ranks", "".join(node.finish() for node in others))
    assert (steps[0], steps[-1]) == ("20", "300")


# The second save waits for the kill, so that the job cannot finish before it.
HELD = """
import os, runpy, sys, time
import torch.distributed.checkpoint as dcp

def save(state, checkpoint_id, save=dcp.save):
    while not checkpoint_id.endswith("/2") and not os.path.exists("killed"):
        time.sleep(0.05)
    save(state, checkpoint_id=checkpoint_id)

dcp.save = save
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


def test_the_tensor_parallel_example_loses_a_node_and_matches_one_process() -> None:
    model = write_model()
    Path("held.py").write_text(HELD)
    Path("checkpoints/1.bak").mkdir(parents=True)
    Path("checkpoints/1.bak/.metadata").touch()
    example = [EXAMPLES / "torchrun_tensor_parallel.py", "model", "--steps=4", "--save-every=2"]
    flags = ["--nnodes=1:2", "--nproc-per-node=2", "--rdzv-conf=last_call_timeout=3600"]
    group = Group(*flags, "held.py", *example)
    nodes = [group.first(), group.add()]
    nodes[0].until(lambda: any("saved step 2 on 2 nodes" in node.output() for node in nodes))
    nodes[1].child.kill()
    # The killed node's ranks must not finish that save.
    nodes[0].until(lambda: "lost node" in nodes[0].output())
    Path("killed").touch()
    output = nodes[0].finish()
    assert "saved step 4 on 1 nodes" in output and "saved step 2 on 1 nodes" not in output

    tokenizer = transformers.AutoTokenizer.from_pretrained("model")
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5)
    for step in range(1, 5):
        texts = [f"{n} + {n} = {2 * n}. " * 8 for n in range(12 * step, 12 * step + 12)]
        ids = tokenizer(texts, max_length=32, truncation=True, return_tensors="pt").input_ids
        model(ids, labels=ids).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    # A tenth of one update.
    trained = AUTO.from_pretrained("out").state_dict()
    torch.testing.assert_close(trained, model.state_dict(), rtol=0, atol=2e-6)


def test_the_tensor_parallel_example_refuses_to_split_a_head() -> None:
    transformers.LlamaConfig(num_key_value_heads=1).save_pretrained("model")
    example = Process(
        PYTHON, EXAMPLES / "torchrun_tensor_parallel.py", "model", LOCAL_WORLD_SIZE="2"
    )
    assert "must divide the model's 1 KV heads" in example.finish(2)
