"""What the frozen weights and the depth of a sharded model cost in each step."""

import json
import shutil
from collections import Counter
from operator import itemgetter
from pathlib import Path

import pytest
from harness import ELASTIC, PYTHON, SCRIPTS, Process, chaos, run
from test_rounds import KEY, RESHARDS, digests

SCRIPT = SCRIPTS / "adapters.py"
# The bytes of the script's weights in float32.
FROZEN = 4 * 64 * (24 * 64 + 40)
TRAINED = 4 * 24 * 2 * 64
# Each of its modules has a dict of attributes, one of buffers and five of hooks.
TABLES = 7 * (3 + 24 * 4)


def job(*keys: str, mode: str = "", **env: str) -> str:
    shutil.rmtree("outputs", ignore_errors=True)
    return run(2, "--min-nodes=2", *keys, SCRIPT, "--", mode, **env).finish()


def alone(mode: str = "", **env: str) -> list[str]:
    return digests(Process(PYTHON, SCRIPT, mode, **env).finish())


def take_counts() -> list[dict[int, Counter[str]]]:
    """Of each worker of the last job, by step."""
    workers = []
    for path in Path().glob("counts-*"):
        lines = map(json.loads, path.read_text().splitlines())
        workers.append({line["step"]: Counter(line) for line in lines})
        path.unlink()
    assert workers
    return workers


def test_frozen_weights_that_fit_are_gathered_once_and_keep_the_bits() -> None:
    expected = alone()
    (steps,) = take_counts()
    assert [steps[step]["frozen"] for step in (1, 2, 3, 4)] == [0] * 4
    # Each of eight micro-batches copies the trained weights for two passes, and its gradient.
    assert steps[2]["trained"] <= 8 * 2 * TRAINED and steps[2]["copied"] <= 8 * 3 * TRAINED

    output = job()
    assert "keeps the frozen weights, and 4 micro-batches share each all-gather" in output
    assert digests(output) == expected
    for steps in take_counts():
        for counts in (steps[2], steps[3]):
            assert (counts["frozen"], counts["trained"], counts["tables"]) == (0, TRAINED, 0)
            assert counts["copied"] + counts["checksummed"] <= 4 * TRAINED
            # Only the first of four micro-batches swaps the 73 weights in and out, for two passes.
            assert 0 < counts["swapped"] <= 4 * 73
            assert counts["summed"] == 4 * 24
        # A validation has the memory that it would have without them.
        assert steps[4]["frozen"] > FROZEN

    output = job(RESHARDS, f"{KEY}=4")
    assert "keeps" not in output and "4 micro-batches share each all-gather" in output
    assert digests(output) == expected
    for steps in take_counts():
        assert FROZEN < steps[2]["frozen"] <= 2 * FROZEN
        # Each of four micro-batches has 49 switches, and few of those compare the whole model.
        assert 0 < steps[2]["tables"] <= 4 * 12 * TABLES


def test_campaign_running_out_of_memory_gives_up_the_kept_weights() -> None:
    output = job(f"{KEY}=4", mode="memory")
    assert output.count("no longer keep the weights gathered") == 1, output
    assert "note: 4 micro-batches share each all-gather" in output and "no failures" in output
    assert digests(output) == alone()


def test_campaign_a_rank_has_no_second_copy_while_another_gathers_the_frozen_weights() -> None:
    job(mode="one-validates")
    keeping, gathering = sorted((steps[4] for steps in take_counts()), key=itemgetter("frozen"))
    assert keeping["frozen"] == 0 and gathering["frozen"] > FROZEN
    assert 0 < keeping["peak"] < FROZEN / 2


def test_campaign_a_forward_pass_that_changes_a_frozen_weight_is_named() -> None:
    output = Process(PYTHON, SCRIPT, "in-place").finish(1)
    assert "changes the frozen layers.0.base.weight in place" in output, output
    assert "changes the frozen" in run(1, SCRIPT, "--", "in-place").finish(3)
    # The script asserts that training has left its frozen weights as they were.
    assert len(alone("max-norm")) > 0


def test_campaign_a_later_micro_batch_loses_no_gradient_of_a_weight_outside_its_unit() -> None:
    output = run(2, "--min-nodes=2", SCRIPT, "--", "astray").finish(3)
    assert "layers.2.down.weight got a gradient after its unit's backward pass" in output, output


def test_a_round_keeps_the_bits_if_a_micro_batch_changes_a_distant_unit() -> None:
    output = job(RESHARDS, f"{KEY}=4", mode="distant")
    assert "share each all-gather" in output and "without rounds" not in output, output
    assert digests(output) == alone("distant")


def test_campaign_a_distant_change_that_no_trial_has_shown_repeats_one_step() -> None:
    output = job(RESHARDS, f"{KEY}=4", mode="distant-later")
    assert output.count("so that step runs without rounds") == 1, output
    # Micro-batches do change the script's counters and that attribute.
    expected = ["warning: counts[", "warning: elastic undoes the change of model.layers.21.gain"]
    assert output.count("warning") == sum(map(output.count, expected)), output
    assert digests(output) == alone("distant-later")


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_campaign_kept_weights_keep_the_bits_through_a_resize_a_kill_and_a_join(
    dtype: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DTYPE", dtype)
    result, output = chaos(SCRIPT, "--training.steps=99999")
    assert {check["result"] for check in result["checks"]} == {"pass"}
    assert result["recoveries"].keys() == {"live"} and "keeps the frozen weights" in output


def test_campaign_plan_counts_no_traffic_for_kept_weights() -> None:
    def sent(*keys: str) -> int:
        flags = ["--json", "--nodes=2", "--gpus-per-node=1", *keys]
        output = Process(ELASTIC, "plan", *flags, SCRIPT).finish()
        return json.loads(output[output.index("{") :])["sent_bytes_per_step"]

    assert sent() < 4 * TRAINED and sent(RESHARDS) > 3 * FROZEN
    never = "--parallelism.fsdp_reshard_after_forward=never"
    assert "only for the built-in engine" in Process(ELASTIC, "plan", never, SCRIPT).finish(2)
