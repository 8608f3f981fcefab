"""`elastic.fit` under agents."""

import json
import re
import sys
from pathlib import Path

import pytest
from harness import ELASTIC, EXAMPLES, PATIENT, PROGRAMS, SCRIPTS, Job, Process, weights

AWKWARD = SCRIPTS / "awkward.py"


def test_kills_resizes_and_a_restart_keep_the_bits_of_one_process() -> None:
    quiet = Process(sys.executable, AWKWARD, 0.01).finish()
    job = Job(3, AWKWARD, "--", 0.01)
    job.kill_and_resize(3)
    job.child.terminate()
    job.until(lambda: "the job is saving" in job.output())
    assert "hidden state" not in job.finish(130)
    assert [i["restore_tier"] for i in job.summary()["incidents"] if i["failure"]] == ["live"]
    job = Job(2, AWKWARD, "--", 0.01)
    output = job.finish()
    assert "checkpoint" in [incident["restore_tier"] for incident in job.summary()["incidents"]]
    for start in ("weights sha256", "finished:", "ema "):
        assert re.findall(f"{start}.*", quiet)[0] in output

    import torch
    from torch.distributed.checkpoint.state_dict_loader import load

    expected = torch.load("model.pt")
    loaded = {name: torch.zeros_like(tensor) for name, tensor in expected.items()}
    load(loaded, checkpoint_id="outputs/checkpoint/step-200", no_dist=True)
    torch.testing.assert_close(loaded, dict(expected), rtol=0, atol=0)


def test_an_exception_ends_the_job_only_if_a_second_node_repeats_it() -> None:
    output = Job(2, "--min-nodes=2", SCRIPTS / "raises.py").finish(3)
    assert output.count('raise OSError("bad machine")') == 1
    assert output.count('raise ValueError("corrupt image")') == 1
    assert re.search(r"failed on nodes n\d and n\d .* samples \[.*37.*\]: ValueError", output)
    assert "skips the code after fit" in output


def test_device_pointers_go_to_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("libcuda.so.1", "libnccl.so.2"):
        Path(name).symlink_to(PROGRAMS / "deps/libnccl_double.so")
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path.cwd()))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    job = Job(3, SCRIPTS / "device_replica.py")
    job.kill_and_resize(3)
    job.finish()
    assert Path(f"weight-{100 * sum(range(7))}").exists()


@pytest.mark.parametrize(
    ("source", "flag", "message"),
    [
        ("print('hello')", "--min-nodes=1", "did not call elastic.fit"),
        ("1 / 0", "--min-nodes=1", "ZeroDivisionError"),
        ("def", "--min-nodes=1", "SyntaxError"),
        ("", "--optimizer.lr=1", "optimizer.lr: only for the built-in engine"),
    ],
)
def test_a_bad_script_starts_nothing(source: str, flag: str, message: str) -> None:
    Path("a b.py").write_text(source)
    assert Process(ELASTIC, "run", "--standalone=2", flag, "a b.py").finish(2).count(message) == 1
    assert not Path("outputs").exists()


def test_campaign_a_changed_learning_rate_is_refused_or_applied() -> None:
    Job(1, AWKWARD, "--", 0.01).finish()
    longer = ["--training.steps=201", AWKWARD, "--", 0.02]
    assert "--job.reconfigure" in Job(1, *longer).finish(2)
    assert "lr 0.005\n" in Job(1, "--job.reconfigure", *longer).finish()


@pytest.mark.parametrize("example", ["gpt2.py", "compiled.py", "flux.py"])
def test_campaign_examples_keep_their_bits(example: str) -> None:
    quiet = Process(sys.executable, EXAMPLES / example).finish()
    job = Job(2, "--min-nodes=1", EXAMPLES / example)
    job.kill_and_resize(2)
    assert weights(job.finish()) == weights(quiet)
    assert "hidden state" not in quiet


def test_campaign_chaos_takes_a_script() -> None:
    flags = ["--nodes=3", "--reference-nodes=1", "--every=8s", "--duration=20s", "--seed=1"]
    job = [AWKWARD, PATIENT, "--training.steps=100000", "--", 0.01]
    Process(ELASTIC, "chaos", "--json=chaos.json", *flags, *job).finish()
    result = json.loads(Path("chaos.json").read_text())
    assert {check["result"] for check in result["checks"]} == {"pass"}
    assert any(fault["took_effect"] for fault in result["faults"])
