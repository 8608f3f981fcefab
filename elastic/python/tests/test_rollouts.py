"""Rollouts that outlast a mesh, and refusals. test_trl_differential.py compares with stock TRL."""

import copy
import json
import os
import re
import runpy
import shutil
import signal
import time
from contextlib import chdir, contextmanager, suppress
from pathlib import Path

import datasets
import pyarrow.parquet
import pytest
import transformers
import trl
from harness import ELASTIC, PYTHON, ROOT, SCRIPTS, Process, failures, free_port, run, weights
from test_gpus import job as gpu_job
from test_gpus import used_gpus

SCRIPT = SCRIPTS / "grpo.py"


@pytest.fixture
def build():
    return runpy.run_path(str(SCRIPT))["build"]


def result(output):
    return weights(output), re.findall("logs: .*", output)[-1]


def quiet():
    Path("quiet").mkdir()
    with chdir("quiet"):
        return result(Process(PYTHON, SCRIPT).finish())


def callers(place):
    path = Path(f"{place}.calls")
    return list(map(int, path.read_text().split())) if path.exists() else []


def hold(*places):
    for place in places:
        Path(f"{place}.hold").touch()


@contextmanager
def held(job, place, count=2):
    """Runs while so many processes are in that phase, which ends only afterwards."""
    job.until(lambda: len(callers(place)) >= count)
    yield callers(place)
    Path(f"{place}.hold").unlink()


def steps():
    files = Path("outputs").rglob("metrics.jsonl")
    lines = [json.loads(line) for path in files for line in path.read_text().splitlines()]
    return {line["step"]: line for line in lines if "micros" in line}


def table(step):
    path = f"out/completions/completions_{step:05}.parquet"
    return pyarrow.parquet.read_table(path).drop_columns("step").to_pydict()


def test_rl_3_a_mesh_change_and_a_stop_do_not_wait_for_a_part():
    hold("generation-2", "generation-4", "rewards-6")
    job = run(4, "--nodes=3:3", SCRIPT)
    with held(job, "generation-2"):
        time.sleep(2)
    with held(job, "generation-4") as processes:
        os.kill(processes[0], signal.SIGKILL)
        # The idle rank takes the lost part over, while the survivor is still in its own.
        job.until(lambda: len(callers("generation-4")) == 3)
    with held(job, "rewards-6"):
        Process(ELASTIC, "stop", "--wait").finish()
        output = job.finish(130)
    assert len(set(callers("generation-4"))) == len(callers("generation-4")) == 3
    # RL-4: the standby has joined during the rollout, and trains on a copy of it.
    assert len(set(callers("training-4"))) == 3
    assert len(callers("rewards-4")) == 2
    # Both steps of a generation batch share the time of its rollout.
    assert min(steps()[step]["micros"] for step in (3, 4)) >= 1e6
    assert "idle for 33%" in output and output.count("elastic: warning") == 1, output

    digest, logs = result(run(1, "--nodes=1:1", SCRIPT).finish())
    assert len(callers("generation-4")) == 3
    assert (digest, logs) == quiet()
    assert steps()[1]["tokens"] == eval(logs.removeprefix("logs: "))[0][2]


def test_campaign_a_long_rollout_is_no_hang_and_a_hang_is_found():
    hold("generation-2")
    Path("generation-4.hang").touch()
    job = run(2, "--min-nodes=2", "--elastic.step_timeout_s=8", SCRIPT)
    with held(job, "generation-2"):
        time.sleep(100)
        assert not failures()
    job.until(lambda: callers("generation-4"))
    began = time.monotonic()
    job.until(lambda: "has made no progress" in job.output())
    # A callback would get ten step timeouts.
    assert time.monotonic() - began < 72
    assert "computing step 5" in job.output()
    assert result(job.finish()) == quiet()


@pytest.mark.parametrize("place", ["generation-2", "rewards-2", "evaluation-7"])
@pytest.mark.parametrize("leavers", [1, 3])
def test_campaign_a_notice_is_met_during_a_part(place, leavers):
    hold(place)
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    def start(number):
        flags = [f"--node-id=n{number}", f"--listen={addresses[number]}", f"--join={addresses[0]}"]
        flags += ["--min-nodes=2", "--dump-folder=outputs"]
        notice = f"--elastic.preemption_notice=file:notice-{number}"
        return Process(ELASTIC, "run", *flags, notice, SCRIPT, ELASTIC_TOKEN="the-token-of-a-test")

    nodes = [start(number) for number in range(3)]
    with held(nodes[0], place):
        for number in range(leavers):
            Path(f"notice-{number}").write_text("30")
        for node in nodes[:leavers]:
            node.child.wait(30)
    if leavers == 3:
        assert Path(f"outputs/checkpoint/step-{place[-1]}/.metadata").exists()
        for number in range(3):
            Path(f"notice-{number}").unlink()
        nodes += [start(number) for number in range(3)]
    assert result("".join(node.finish() for node in nodes[leavers:])) == quiet()
    assert not failures()
    assert len(callers("generation-0")) == 2


def test_campaign_a_frozen_rank_returns_to_a_later_step():
    hold("generation-2", "training-5")
    job = run(3, "--min-nodes=2", SCRIPT)
    with held(job, "generation-2") as processes:
        os.kill(processes[0], signal.SIGSTOP)
    with held(job, "training-5"), suppress(ProcessLookupError):
        os.kill(processes[0], signal.SIGCONT)
        time.sleep(5)
    assert result(job.finish()) == quiet()


@pytest.mark.parametrize("place", ["generation-2", "evaluation-7"])
def test_campaign_a_frozen_rank_returns_to_a_part_that_was_given_away(place):
    hold(place)
    job = run(3, "--min-nodes=2", SCRIPT)
    with held(job, place) as (frozen, other):
        os.kill(frozen, signal.SIGSTOP)
        job.until(lambda: len(callers(place)) == 3)
        with suppress(ProcessLookupError):
            os.kill(frozen, signal.SIGCONT)
        time.sleep(3)
        # A join alone would wait for the end of the step.
        os.kill(other, signal.SIGKILL)
        time.sleep(5)
    assert result(job.finish()) == quiet()


def test_campaign_rl_2_an_extended_job_divides_its_next_rollout():
    """It also gains a KL term, which the stored micro-batches have no scores for."""
    source = SCRIPT.read_text().replace("beta=0.04", "beta=0.0")
    Path("short.py").write_text(source.replace("max_steps=8", "max_steps=3"))
    run(2, "--min-nodes=2", "short.py").finish()
    shutil.copy(SCRIPT, "short.py")
    assert "finished: step 8" in run(2, "--min-nodes=2", "--job.reconfigure", "short.py").finish()
    assert len(callers("generation-3")) == 2


def test_campaign_ranks_that_make_different_batches_fail_the_job():
    change = "trainer.reward_weights *= os.getpid(); trainer.scale_rewards = 'none'"
    source = SCRIPT.read_text().replace("trainer.add_callback(Cooling())", change)
    Path("train.py").write_text(source)
    assert "ranks made different batches" in run(2, "--min-nodes=2", "train.py").finish(3)
    assert not callers("training-0")


LOGGING_REWARD = """
def logging_reward(prompts, log_extra, log_metric, **_):
    step = trainer.state.global_step
    log_extra("first" if step == 0 else "later", [step] * len(prompts))
    log_metric("seen_step", step)
    if step == 7 and trainer.is_world_process_zero() and Path("fault").exists():
        fault = Path("fault").read_text()
        Path("fault").unlink()
        exec(fault)
    return [0.0] * len(prompts)
"""


@pytest.mark.parametrize(
    ("nodes", "fault"),
    [(2, "os.kill(os.getpid(), 9)"), (2, "raise TimeoutError"), (1, "os.kill(os.getpid(), 9)")],
    ids=["kill", "error", "reload"],
)
def test_campaign_a_fault_of_the_main_rank_in_an_evaluation_changes_no_log(nodes, fault):
    arguments = "max_steps=9, log_completions=True, save_strategy='steps', save_steps=5"
    arguments += ", given={'reward_funcs': [reward, logging_reward]}"
    source = SCRIPT.read_text().replace("class Cooling", f"{LOGGING_REWARD}\nclass Cooling")
    source = source.replace("= build()", f"= build({arguments})").replace('"kl"', '"seen_step"')
    Path("train.py").write_text(source)

    def tables():
        return [table(step) for step in range(1, 10)]

    expected = result(Process(PYTHON, "train.py").finish()), tables()
    shutil.rmtree("out")
    Path("fault").write_text(fault)
    assert (result(run(nodes, f"--min-nodes={nodes}", "train.py").finish()), tables()) == expected
    assert not Path("fault").exists()


# On the null runtime, `generate` never learns that it has finished, and masks count no tokens.
GENERATION_DOUBLE = """
def generate(self, prompt_ids, images, *_):
    reach("generation", self.state.global_step)
    return [[5, 6, 1]] * len(prompt_ids), None, None

from elastic._hf.rollouts.step import RolloutStep
trl.GRPOTrainer._generate_single_turn = generate
RolloutStep.samples = lambda self, batch, target: ([batch], 1)
"""


def test_campaign_a_rollout_on_null_gpus_outlasts_its_nccl_mesh():
    source = SCRIPT.read_text().replace("class Cooling", f"{GENERATION_DOUBLE}\nclass Cooling")
    Path("train.py").write_text(source.replace('eval_strategy="steps"', 'loss_type="sapo"'))
    hold("generation-2")
    job = gpu_job("train.py")
    with held(job, "generation-2") as processes:
        os.kill(processes[0], signal.SIGKILL)
        events = Path("outputs/nodes/n1/events.jsonl")
        job.until(lambda: events.read_text().count('"sealed"') > 1)
    assert "finished: step 8" in job.finish()
    assert len(callers("generation-2")) == 3 and callers("training-7")
    assert used_gpus() == {"0", "1"}


def test_a_stored_job_resumes_with_its_completions():
    """The fixture was stopped in the middle of a generation batch. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/rollout.tar.gz")
    source = Path("grpo.py").read_text()
    Path("grpo.py").write_text(source.replace('"rollout_batches": 2', '"rollout_batches": 1'))
    assert re.search("(?s)rollout_batches=1.*--job.reconfigure", run(1, "grpo.py").finish(2))
    Path("grpo.py").write_text(source)
    assert "finished: step 8" in run(1, "grpo.py").finish()
    assert sorted(path.stem for path in Path().glob("generation-*")) == ["generation-6"]
    assert callers("training-5") and not callers("training-4")


def test_campaign_a_stored_job_resumes_with_the_rows_of_its_evaluation():
    """The fixture was stopped one step after an evaluation. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/rollout-evaluated.tar.gz")
    assert "finished: step 8" in run(1, "grpo.py").finish()
    assert table(6) == table(4) and not callers("evaluation-4")


RENAMED = "given={'reward_funcs': lambda **columns: reward(**columns)}"


@pytest.mark.parametrize(
    "change",
    ["temperature=0.7", RENAMED, f"{RENAMED}, eval_steps=1, num_generations_eval=2", "delta=4"],
    ids=["temperature", "reward", "evaluation", "delta"],
)
def test_campaign_a_reconfigured_job_keeps_only_completions_that_still_apply(change):
    def train(arguments, *flags):
        call = f"= build(log_completions=True, {arguments})"
        Path("train.py").write_text(SCRIPT.read_text().replace("= build()", call))
        return run(1, *flags, "train.py")

    train("max_steps=1").finish()
    assert "--job.reconfigure" in train(f"max_steps=2, {change}").finish(2)
    train(f"max_steps=2, {change}", "--job.reconfigure").finish()
    assert bool(callers("generation-1")) == (change != "delta=4")
    assert len(table(2)) == len(table(1)) == 4


DOWNLOADED_JUDGE = """
    judge = transformers.LlamaForSequenceClassification(
        transformers.LlamaConfig(vocab_size=12, num_labels=1, **sizes)
    )
    judge.config._name_or_path = f"download-{os.getpid()}"
    given = dict(reward_funcs=judge, reward_processing_classes=tokenizer)
    arguments = dict(log_completions=True)
"""


def test_campaign_a_reward_model_may_have_a_folder_for_each_process():
    source = SCRIPT.read_text().replace("    data = ", f"{DOWNLOADED_JUDGE}    data = ")
    Path("train.py").write_text(source)
    hold("generation-2")
    job = run(3, "--nodes=2:2", "train.py")
    with held(job, "generation-2") as processes:
        os.kill(processes[0], signal.SIGKILL)
        time.sleep(5)
    output = job.finish()
    assert len(table(8)) == 4 and len(set(callers("training-7"))) == 2
    assert result(output) == result(Process(PYTHON, "train.py").finish())


def test_rl_1_a_part_leaves_no_trace_in_a_reward_model(build):
    policy = build()
    config = copy.deepcopy(policy.model.config)
    # Dynamic RoPE keeps the frequencies of the longest sequence so far.
    config.rope_parameters |= {"rope_type": "dynamic", "factor": 2.0}
    config.update({"max_position_embeddings": 1, "num_labels": 1})
    judge = transformers.LlamaForSequenceClassification(config)
    before = judge.model.rotary_emb.inv_freq.tolist()
    given = {"reward_funcs": judge, "reward_processing_classes": policy.processing_class}
    build(max_steps=1, eval_steps=1, given=given).train()
    assert judge.model.rotary_emb.inv_freq.tolist() == before


def test_a_plan_counts_the_samples_and_advises_no_sharding():
    output = Process(ELASTIC, "plan", "--nodes=2", SCRIPT).finish()
    assert "16 samples each" in output and "shard=True" not in output, output
    assert re.search("not included +generation", output), output


def test_a_reward_function_with_state_is_named():
    source = SCRIPT.read_text().replace("max_steps=8", "max_steps=1")
    source = source.replace("def reward(", "seen = []\ndef reward(")
    Path("train.py").write_text(source.replace('reach("rewards", ', "seen.append("))
    assert "seen changes in code that only some ranks run" in run(1, "train.py").finish()


def test_rl_1_evaluation_and_saves_change_no_sample(build, capsys):
    digests = set()
    for arguments in ({}, {"eval_steps": 1, "save_strategy": "steps", "save_steps": 2}):
        build(max_steps=3, **arguments).train()
        digests.add(weights(capsys.readouterr().out))
    assert len(digests) == 1


def test_an_epoch_lists_each_generation_batch_once(build, monkeypatch):
    sampler = trl.trainer.utils.RepeatSampler
    stock = sampler.__iter__
    drawn = []
    monkeypatch.setattr(
        sampler, "__iter__", lambda self: (drawn.append(i) or i for i in stock(self))
    )
    build(max_steps=1, eval_strategy="no").train()
    assert len(drawn) == 12 * 4


def test_loader_workers_are_named_as_unused(build, capsys):
    build(max_steps=1, eval_strategy="no", dataloader_num_workers=2).train()
    assert "dataloader_num_workers=2 has no effect" in capsys.readouterr().err


class OwnInputs(trl.GRPOTrainer):
    def _prepare_inputs(self, inputs):
        return super()._prepare_inputs(inputs)


class OwnGeneration(trl.GRPOTrainer):
    def _generate(self, prompts):
        self._generate_single_turn = lambda ids, *_: ([[5, 1]] * len(ids), None, None)
        return super()._generate(prompts)


class OwnConfig(trl.GRPOTrainer):
    def __init__(self, args, **others):
        args.use_adaptive_entropy = True
        super().__init__(args=args, **others)


ROWS = datasets.Dataset.from_dict({"prompt": ["1 2"] * 8})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"options": {"rollout_batches": None}}, "needs rollout_batches, a positive integer"),
        ({"options": {"rollout_batches": 17}}, "has only 16 completions"),
        ({"options": {"devices": 8}}, "multiply gradient_accumulation_steps .* by 8"),
        ({"options": {"shard": True}}, "shard is for a sharded model.*elastic torchrun"),
        ({"kind": trl.SFTTrainer}, "generates no samples: remove rollout_batches"),
        ({"kind": OwnInputs}, "OwnInputs._prepare_inputs"),
        ({"kind": OwnGeneration}, "without calling _generate_single_turn"),
        ({"kind": OwnConfig}, "use_adaptive_entropy"),
        ({"fsdp": "full_shard"}, "fsdp or deepspeed"),
        ({"use_vllm": True}, "use_vllm.*elastic torchrun"),
        ({"use_transformers_continuous_batching": True}, "continuous_batching"),
        ({"use_adaptive_entropy": True}, "use_adaptive_entropy"),
        ({"steps_per_generation": 3}, "must last whole steps"),
        ({"given": {"tools": [len]}}, "honor tools"),
        ({"given": {"environment_factory": dict}}, "honor environment_factory"),
        ({"given": {"rollout_func": len}}, "honor rollout_func"),
        ({"given": {"train_dataset": ROWS.to_iterable_dataset()}}, "streamed dataset"),
        ({"given": {"train_dataset": ROWS.add_column("image", ["a.png"] * 8)}}, "images"),
    ],
)
def test_what_cannot_be_divided_is_refused(build, arguments, message):
    with pytest.raises((ValueError, RuntimeError), match=message):
        build(**arguments).train()
    assert not callers("training-0")


@pytest.mark.parametrize(
    ("name", "method", "message"),
    [
        ("_calculate_rewards", None, "it has no _calculate_rewards"),
        ("_generate_single_turn", lambda self, prompts: 0, r"takes \(prompts\)"),
        ("_generate_single_turn", lambda self, prompt_ids, images, *_: [0], "one entry a row"),
    ],
)
def test_a_trl_with_other_hooks_is_refused(build, monkeypatch, name, method, message):
    if method:
        monkeypatch.setattr(trl.GRPOTrainer, name, method)
    else:
        monkeypatch.delattr(trl.GRPOTrainer, name)
    with pytest.raises(RuntimeError, match=f"under TRL .*{message}.*elastic torchrun"):
        build().train()
