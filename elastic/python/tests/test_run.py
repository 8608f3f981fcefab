"""`elastic.fit` under agents."""

import json
import os
import re
import shutil
from pathlib import Path

import pytest
from harness import ELASTIC, EXAMPLES, PROGRAMS, PYTHON, ROOT, SCRIPTS, Process, chaos, run, weights

AWKWARD = SCRIPTS / "awkward.py"


def test_kills_resizes_and_a_restart_keep_the_bits_of_one_process() -> None:
    result, output = chaos(AWKWARD, "--training.steps=99999", "--", 0.01)
    assert {check["result"] for check in result["checks"]} == {"pass"}
    assert result["recoveries"].keys() == {"live"} and "hidden state" not in output
    quiet = Process(PYTHON, AWKWARD, 0.01, STEPS=str(result["steps"])).finish()
    for start in ("weights sha256", "finished:", "ema "):
        assert re.findall(f"{start}.*", quiet)[0] in output

    logs = Path(result["folder"]).glob("run/nodes/*/metrics.jsonl")
    lines = [json.loads(line) for log in logs for line in log.read_text().splitlines()]
    totals = {0: 0} | {line["step"]: line["tokens_seen"] for line in lines}
    assert len(totals) > 1
    for line in lines:
        before = totals.get(line["step"] - 1)  # A kill may cost a line.
        assert before is None or line["tokens_seen"] == before + line["tokens"]

    import torch
    from torch.distributed.checkpoint.state_dict_loader import load

    expected = torch.load("model.pt")
    loaded = {name: torch.zeros_like(tensor) for name, tensor in expected.items()}
    checkpoint = Path(result["folder"], f"run/checkpoint/step-{result['steps']}")
    load(loaded, checkpoint_id=checkpoint, no_dist=True)
    torch.testing.assert_close(loaded, dict(expected), rtol=0, atol=0)


@pytest.mark.parametrize("script", [[AWKWARD, "--", 0.01], [SCRIPTS / "sharded.py"]])
def test_campaign_bfloat16_sums_keep_their_bits_through_faults(script: list[object]) -> None:
    sums = "--training.mixed_precision_reduce=bfloat16"
    result, _ = chaos(sums, "--elastic.nproc_per_node=2", "--training.steps=99999", *script)
    assert {check["result"] for check in result["checks"]} == {"pass"}


def test_campaign_bfloat16_sums_within_nodes_have_the_bits_of_one_rank() -> None:
    def digest(nodes: int, ranks: int, dtype: str) -> str:
        flags = [f"--min-nodes={nodes}", f"--nproc-per-node={ranks}", "--fresh"]
        key = f"--training.mixed_precision_reduce={dtype}"
        return weights(run(nodes, *flags, key, AWKWARD, "--", 0.01, STEPS="4").finish())

    quiet = weights(Process(PYTHON, AWKWARD, 0.01, STEPS="4").finish())
    assert digest(2, 2, "bfloat16") == digest(1, 1, "bfloat16") != quiet


def test_an_exception_ends_the_job_only_if_a_second_node_repeats_it() -> None:
    output = run(2, "--min-nodes=2", SCRIPTS / "raises.py").finish(3)
    assert output.count('raise OSError("bad machine")') == 1
    assert output.count('raise ValueError("corrupt image")') == 1
    assert re.search(r"failed on nodes n\d and n\d .* samples \[.*37.*\]: ValueError", output)
    assert "never reached" not in output


def test_an_exception_in_a_pass_of_a_failed_generation_costs_no_worker() -> None:
    output = run(2, "--min-nodes=2", SCRIPTS / "raises_after_loss.py").finish()
    assert Path("raised").exists()
    assert output.count("! lost worker") == 1 and "FloatingPointError" not in output, output


def test_running_out_of_memory_on_two_of_three_ranks_ends_the_job_at_once() -> None:
    output = run(1, "--nproc-per-node=3", SCRIPTS / "fails.py", "--", "memory").finish(3)
    expected = r"step 2, with samples \[3\]: OutOfMemoryError: .* 2 GiB\. .* lower .*batch_size"
    assert re.search(expected, output.splitlines()[-1]) and "lost worker" not in output, output
    assert os.listdir("outputs/checkpoint/step-1"), "the job saves the step that it holds"


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("shard", ["replicated", "sharded"])
@pytest.mark.parametrize("place", ["training", "evaluation"])
def test_campaign_a_trainer_without_enough_host_memory_saves_and_resumes(place, shard, nodes):
    line = [f"--min-nodes={nodes}", SCRIPTS / "too_large.py", "--", shard]
    quiet = weights(run(nodes, *line).finish())
    shutil.rmtree("outputs")
    output = run(nodes, *line, TOO_LARGE=place).finish(3)
    assert "can't allocate memory" in output and "To need less memory" in output, output
    output = run(nodes, *line).finish()
    assert "from step 3" in output and weights(output) == quiet, output


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("place", ["training", "body"])
def test_campaign_an_accelerator_without_enough_memory_saves_a_whole_state(place, nodes):
    line = [f"--min-nodes={nodes}", SCRIPTS / "too_large_loop.py"]
    quiet = weights(run(nodes, *line).finish())
    shutil.rmtree("outputs")
    assert "can't allocate memory" in run(nodes, *line, TOO_LARGE=place).finish(3)
    output = run(nodes, *line).finish()
    assert "from step 3" in output and weights(output) == quiet, output


def test_a_job_whose_worker_keeps_raising_ends_with_that_exception() -> None:
    flags = ["--nproc-per-node=2", "--elastic.max_failures=1"]
    output = run(1, *flags, SCRIPTS / "fails.py", "--", "one").finish(3)
    assert re.search("failures in a row.*OSError: bad disk", output.splitlines()[-1]), output


@pytest.mark.usefixtures("cold")
def test_campaign_a_job_whose_worker_raises_before_fit_ends_with_that_exception() -> None:
    output = run(1, SCRIPTS / "fails.py", "--", "start").finish(3)
    assert "OSError: no such dataset" in output.splitlines()[-1], output


def test_a_loader_worker_keeps_no_copy_of_the_initial_weights() -> None:
    output = Process(PYTHON, SCRIPTS / "large_with_loader.py").finish()
    [megabytes] = re.findall(r"the loader worker holds (\d+) MB", output)
    assert int(megabytes) < 40


def test_an_ordinary_script_means_what_it_does_under_plain_python() -> None:
    script = shutil.copy(SCRIPTS / "ordinary.py", ".")
    shutil.copy(SCRIPTS.with_name("counter.py"), ".")
    Process(PYTHON, script, "quiet", PYTHONHASHSEED="0").finish()
    output = run(2, "--min-nodes=2", "--checkpoint.interval=4", script, "--", "killed").finish()
    assert Path("killed/died").exists() and output.count("\nafter fit\n") == 1
    assert "finished: step 12" in output and Path("outputs/checkpoint/step-12").exists()
    assert "overwrites killed/notes.txt before fit" in output
    for name in ("results.txt", "unclosed.txt"):
        assert Path("killed", name).read_text() == Path("quiet", name).read_text() != ""
    assert Path("killed/log.txt").read_text().endswith("12\n")


@pytest.mark.usefixtures("cold")
def test_campaign_an_ordinary_script_starts_and_ends_in_real_interpreters() -> None:
    test_an_ordinary_script_means_what_it_does_under_plain_python()


def test_campaign_a_job_that_stopped_early_stays_finished_until_it_gets_more_steps() -> None:
    job = [SCRIPTS / "ends.py", "--", "exit"]
    output = run(2, *job).finish()
    assert "finished: step 7" in output and "finally" in output and "after fit" not in output
    output = run(1, *job).finish()
    assert "finished: step 7" in output and "finally" not in output
    assert "after fit" in run(1, "--training.steps=21", *job).finish()


def test_campaign_a_failure_after_fit_fails_the_job_and_keeps_the_last_checkpoint() -> None:
    output = run(1, SCRIPTS / "ends.py", "--", "typo").finish(3)
    assert "failed after fit, on node n1: ZeroDivisionError" in output
    assert Path("outputs/checkpoint/step-20").exists()


def test_campaign_the_code_after_fit_may_outlast_the_timeouts_and_a_rank() -> None:
    flags = ["--elastic.step_timeout_s=3", "--min-nodes=2"]
    assert run(3, *flags, SCRIPTS / "ends.py", "--", "slow").finish().count("after fit\n") == 1


def test_a_higher_loss_on_new_data_is_no_explosion() -> None:
    job = ["--training.max_high_loss_steps=3", SCRIPTS / "noisy.py", "--"]
    run(1, *job, 0.1, 4).finish()
    output = run(1, "--job.reconfigure", *job, 3, 10).finish()
    assert "finished: step 10  loss 9.00000" in output and "diverged" not in output


@pytest.mark.parametrize(
    ("nodes", "fault", "error"),
    [
        (3, "weights", "rank 0, now on node n2, differs from the other ranks at step 8"),
        (3, "variable", "rank 0, now on node n2, differs from the other ranks at step 8"),
        (2, "variable", "the ranks on n1, n2 differ at step 8"),
    ],
    ids=["weights", "variable", "tie"],
)
def test_campaign_a_callback_on_rank_0_gets_no_node_quarantined(
    nodes: int, fault: str, error: str
) -> None:
    flags = [f"--min-nodes={nodes}", "--checkpoint.interval=4"]
    output = run(nodes, *flags, SCRIPTS / "rank_0.py", "--", fault).finish(3)
    assert f"the script failed: {error}" in output and "quarantined" not in output


def test_campaign_autotuned_kernels_train_with_the_flags_that_the_error_names() -> None:
    job = ["--min-nodes=2", SCRIPTS / "autotuned.py"]
    output = run(2, *job).finish(3)
    assert "quarantined" not in output
    [flags] = set(re.findall(r"likely cause is kernels.*autotunes.*restart with (.*?),", output))
    assert "finished: step 4" in run(2, *flags.split(), *job).finish()


def test_flash_attention_is_deterministic_unless_the_user_or_the_kernel_objects() -> None:
    def value(kernel: str, head_dim: int, **env: str) -> str:
        output = Process(PYTHON, SCRIPTS / "flash.py", kernel, str(head_dim), **env).finish()
        [found] = set(re.findall(r"deterministic=(\w+)", output))
        assert ("may have no deterministic backward pass" in output) == (found == "unset")
        return str(found)

    assert value("flash_attention_2", 256) == "1"
    assert value("flash_attention_2", 128, FLASH_ATTENTION_DETERMINISTIC="0") == "0"
    assert value("kernels-community/vllm-flash-attn3", 256) == "unset"


@pytest.mark.parametrize("cause", ["recompiles", "flash-attention"])
def test_an_error_from_determinism_names_the_key(cause: str) -> None:
    output = run(1, SCRIPTS / "varies.py", "--", cause).finish(2)
    assert "--elastic.reduction=fast` turns that off" in output, output


def test_campaign_a_lone_rank_survives_one_exception() -> None:
    output = run(1, SCRIPTS / "ends.py", "--", "once").finish()
    assert "OSError" in output
    assert weights(output) == weights(Process(PYTHON, SCRIPTS / "ends.py", "no").finish())


def test_device_pointers_go_to_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("libcuda.so.1", "libnccl.so.2"):
        Path(name).symlink_to(PROGRAMS / "deps/libnccl_double.so")
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path.cwd()))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    result, _ = chaos(SCRIPTS / "device_replica.py")
    assert Path(f"weight-{result['steps'] * sum(range(7))}").exists()
    assert Path("scratch-of-the-replica").exists()


@pytest.mark.parametrize("reduction", ["ordered", "fast"])
def test_campaign_torch_cuda_on_the_null_runtime(reduction: str) -> None:
    null = [ROOT / "chaos-tests/gpu/null/run.sh", ELASTIC, "run", "--dump-folder=outputs"]
    job = ["--standalone=2", "--min-nodes=2", f"--elastic.reduction={reduction}"]
    Path("logs").mkdir()
    env = {"NULL_CUDA_LOG": str(Path("logs").absolute()), "CUDA_VISIBLE_DEVICES": "0,1"}
    env |= {"CARGO_TARGET_DIR": str(PROGRAMS.parent), "ELASTIC_TEST_PYTHON": PYTHON}
    # The second run resumes, which loads a checkpoint into device memory.
    for steps in (3, 6):
        command = [*null, *job, f"--training.steps={steps}", SCRIPTS / "on_gpu.py"]
        output = Process(*command, **env).finish()
        assert f"finished: step {steps}" in output and "no failures" in output
    logs = [path.read_text() for path in Path("logs").iterdir()]
    workers = [log for log in logs if "nccl create" in log]
    assert len(workers) == 4
    for log in workers:
        assert "allocate driver" not in log
        assert "allocate nccl" not in log.partition("nccl create")[2].partition("library")[2]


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
    run(1, AWKWARD, "--", 0.01).finish()
    longer = ["--training.steps=201", AWKWARD, "--", 0.02]
    assert "--job.reconfigure" in run(1, *longer).finish(2)
    assert "lr 0.005\n" in run(1, "--job.reconfigure", *longer).finish()


@pytest.mark.parametrize("example", ["gpt2.py", "compiled.py", "flux.py"])
def test_campaign_examples_keep_their_bits(example: str) -> None:
    source, steps = (EXAMPLES / example).read_text(), r"(steps=|default=)(\d+)"
    # A quarter of compiled.py can end before the removed node has exited and the kill is due.
    part = 1 if example == "compiled.py" else 4
    Path(example).write_text(re.sub(steps, lambda it: f"{it[1]}{int(it[2]) // part}", source))
    quiet = Process(PYTHON, example).finish()
    shutil.rmtree("outputs", ignore_errors=True)  # A dry run overwrites no model.
    assert weights(chaos("--duration=1h", Path(example).absolute())[1]) == weights(quiet)
    assert "hidden state" not in quiet
