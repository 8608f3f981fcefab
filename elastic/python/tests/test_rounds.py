"""Rounds of a sharded script have the bits of one micro-batch at a time."""

import json
import os
import random
import re
import shutil
from pathlib import Path

import pytest
from harness import ELASTIC, PROGRAMS, PYTHON, SCRIPTS, Process, chaos, run

SCRIPT = SCRIPTS / "interleaved.py"
KEY = "--parallelism.fsdp_max_micro_batches"
RESHARDS = "--parallelism.fsdp_reshard_after_forward=always"
TURNED_OFF = "from now on each micro-batch runs alone"


def has_warning(output: str) -> bool:
    """The script observes its own micro-batches in two variables, which are rightly named."""
    return bool(
        re.search(r"warning(?!: (has_had_round, threads|has_had_round|threads) changes)", output)
    )


def digests(output: str) -> list[str]:
    found = re.findall(r"(?:weights|state|loss\w*) sha256 (\w{64})", output)
    assert found, output
    return found


def job(model: str, size: int, *keys: str, nodes: int = 2, code: int = 0, **env: str) -> str:
    shutil.rmtree("outputs", ignore_errors=True)
    flags = [f"--min-nodes={nodes}", f"{KEY}={size}", *keys]
    return run(nodes, *flags, SCRIPT, "--", model, **env).finish(code)


def alone(model: str, **env: str) -> list[str]:
    return digests(Process(PYTHON, SCRIPT, model, **env).finish())


def test_a_round_of_several_waves_has_the_bits_of_plain_python() -> None:
    output = job("stateful", 8, DTYPE="bfloat16", THREADS="8")
    assert "7 micro-batches share each all-gather" in output and not has_warning(output), output
    assert digests(output) == alone("stateful", DTYPE="bfloat16")


def test_a_model_with_global_state_runs_without_rounds() -> None:
    output = job("global", 8)
    assert re.search(f"{TURNED_OFF}.* global variable", output) and "share each" not in output
    assert digests(output) == alone("global")


def test_running_out_of_memory_halves_the_round() -> None:
    output = job("memory", 8)
    assert re.findall(r"a round of (\d) micro-batches ran out of memory", output) == ["7", "3"]
    assert "no failures" in output and digests(output) == alone("memory")


@pytest.mark.parametrize("noise", ["0", "1"])
def test_campaign_global_state_that_matters_later_is_found_by_an_integrity_check(
    noise: str,
) -> None:
    output = job("late", 8, "--elastic.sdc_check_interval=2", STEPS="6", NOISY_GRADIENT=noise)
    assert re.search(f"{TURNED_OFF}.* steps 3 to 4 may have other results", output), output


def test_campaign_the_last_integrity_check_tries_rounds_too() -> None:
    assert "steps 1 to 5 may have other results" in job("late", 8, STEPS="5")


def test_campaign_rounds_that_keep_raising_are_turned_off() -> None:
    output = job("fragile", 8)
    assert output.count("so that step runs without rounds") == output.count(TURNED_OFF) == 1
    assert "no failures" in output and digests(output) == alone("fragile")


@pytest.mark.parametrize("model", ["cached", "root"])
def test_campaign_a_weight_used_twice_under_autocast_s_cache_gets_no_rounds(model: str) -> None:
    output = job(model, 8)
    assert re.search(f"{TURNED_OFF}.* cache_enabled=False", output), output
    assert digests(output) == alone(model)


def test_campaign_a_trial_that_leaves_a_global_changed_ends_the_job() -> None:
    assert "fsdp_max_micro_batches = 1" in job("restores", 8, code=3).splitlines()[-1]


def test_campaign_a_transient_exception_after_a_failed_trial_does_not_end_the_job() -> None:
    output = job("transient", 8, nodes=3)
    assert Path("raised").exists() and re.search(f"{TURNED_OFF}.* global variable", output), output
    assert digests(output) == alone("global")


def test_campaign_a_worker_that_dies_in_the_trial_costs_no_other() -> None:
    output = job("dies", 8, nodes=3)
    assert Path("killed").exists() and output.count("! lost worker") == 1, output
    assert "share each all-gather" in output and digests(output) == alone("dies")


def test_campaign_a_loop_body_may_change_the_loss_between_a_death_and_the_next_trial() -> None:
    output = job("annealed", 8, nodes=3)
    assert Path("killed").exists() and not has_warning(output), output
    assert digests(output) == alone("annealed")


@pytest.mark.parametrize("model", ["noisy", "noisy-later"])
def test_campaign_a_nondeterministic_loss_turns_rounds_off(model: str) -> None:
    assert re.search(f"{TURNED_OFF}.* not deterministic", job(model, 8))


def test_campaign_a_sample_that_fails_the_trial_is_not_blamed_on_a_machine() -> None:
    keys = ["--training.skip_batches=0:1", "--elastic.sdc_check_interval=0"]
    output = job("first", 8, *keys, code=3)
    assert "lost worker" not in output, output
    assert "fsdp_max_micro_batches = 1 turns off): KeyError" in output.splitlines()[-1]


def test_campaign_a_skipped_sample_does_not_fail_the_trial() -> None:
    assert "share each all-gather" in job("skipped", 8, "--training.skip_batches=0:1")


def test_campaign_an_exception_names_the_samples_of_its_micro_batch() -> None:
    assert "in step 2, with samples [13]: KeyError" in job("bug", 8, code=3).splitlines()[-1]


MODELS = """
    stateful irregular segments no-cache outer tied reentrant mixtral lora reference compiled
    autocast
""".split()


@pytest.mark.parametrize("model", MODELS)
def test_campaign_any_round_on_any_mesh_has_the_same_bits(model: str) -> None:
    """ELASTIC_ROUNDS_SEED chooses other sizes and dtypes."""
    rng = random.Random(model + os.environ.get("ELASTIC_ROUNDS_SEED", ""))
    is_float32 = model in ("irregular", "no-cache", "outer", "autocast")
    env = {"BATCH": str(rng.randrange(9, 32))}
    env["DTYPE"] = "float32" if is_float32 else rng.choice(["float32", "bfloat16"])
    sums = f"--training.mixed_precision_reduce={rng.choice(['float32', 'bfloat16'])}"
    size, nodes, workers = rng.choice([2, 3, 4, 8, 16]), *rng.choice([(2, 1), (3, 1), (2, 2)])
    print(env, sums, size, nodes, workers)
    keys = [sums, f"--nproc-per-node={workers}"]
    output = job(model, size, *keys, RESHARDS, nodes=nodes, **env)
    assert "share each all-gather" in output and "a round" not in output, output
    assert TURNED_OFF not in output
    assert digests(output) == digests(job(model, 1, sums, nodes=1, **env))
    if model in ("lora", "reference"):
        kept = job(model, size, *keys, nodes=nodes, **env)
        assert "keeps the frozen weights" in kept and digests(kept) == digests(output)


def test_campaign_rounds_keep_the_bits_through_a_resize_a_kill_and_a_join() -> None:
    result, output = chaos(SCRIPT, "--training.steps=99999", f"{KEY}=8", "--", "stateful")
    assert {check["result"] for check in result["checks"]} == {"pass"}
    assert result["recoveries"].keys() == {"live"} and "share each all-gather" in output


def test_campaign_the_waves_of_a_round_have_no_race_between_streams(monkeypatch) -> None:
    for name in ("libcuda.so.1", "libnccl.so.2"):
        Path(name).symlink_to(PROGRAMS / "deps/libnccl_double.so")
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path.cwd()))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    flags = ["--min-nodes=2", "--nproc-per-node=2", f"{KEY}=8", "--checkpoint.enable=false"]
    assert "no failures" in run(2, *flags, SCRIPTS / "device_shards.py").finish()
    logs = [path.read_text() for path in Path("outputs").rglob("worker-*.log")]
    assert len(logs) == 4 and not any("nccl-double: race" in log for log in logs), logs
    # Two steps, each with the mean of the samples 0 to 27.
    assert json.loads(Path("weights").read_text()) == pytest.approx([-27] * 6 * 32)


def test_campaign_plan_suggests_rounds_and_prices_them() -> None:
    def plan(*flags: str) -> str:
        cluster = ["--nodes=2", "--gpus-per-node=1", "--gbit=0.1"]
        return Process(
            ELASTIC, "plan", *cluster, *flags, SCRIPT, "--", "segments", BATCH="16"
        ).finish()

    hints = plan()
    assert "fsdp_max_micro_batches = 8, a rank would send" in hints
    assert "with 4 times the local_batch_size" in hints
    output = plan("--json", f"{KEY}=8")
    assert json.loads(output[output.index("{") :])["micro_batches_per_round"] == 8
    assert "a rank would send" not in output
