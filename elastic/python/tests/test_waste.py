"""What would waste a job's time or its result is said once, with the command or key that helps."""

import contextlib
import json
import os
import re
import socket
from pathlib import Path

import boto3
import pytest
from commands import elastic, hub_double, write_model, write_records, write_tokenizer
from harness import ELASTIC, Process
from test_journey import plan
from test_spot_page import alerts  # noqa: F401

TINY = (
    "--model.dim 16 --model.n_layers 1 --model.n_heads 2 --model.n_kv_heads 2 "
    "--model.hidden_dim 16 --training.seq_len 8 --training.local_batch_size 2 "
    "--training.global_batch_size 4 --lr_scheduler.warmup_steps 1 --dump-folder out"
)
PLANNED = TINY.replace("--dump-folder", "--job.dump_folder")
COSTLY = (
    r"validation takes about \d+% of the training time: raise validation.freq.*validation.steps"
)


def prepare(out="data", lines=4000, flags=""):
    Path("text.txt").write_text("".join(f"{n}\n" for n in range(lines)))
    elastic(f"data prepare text.txt --out {out} {flags}")
    return f"--training.dataset_path {out}"


def test_costly_validation_is_priced_measured_and_named_once():
    job = f"{prepare()} --training.steps 4"
    line = f"{job} --validation.freq 2 --validation.enable"
    priced = f"{PLANNED} {line} --gpu H100 --price 2"
    on, off = plan(priced), plan(f"{PLANNED} {job} --gpu H100")
    assert on["estimated_step"] == off["estimated_step"] and off["validation"] is None
    added = on["training_seconds"] - off["training_seconds"]
    assert added == pytest.approx(on["validation"]["seconds"]) and on["validation"]["share"] > 0.5
    assert on["cost"]["total"] == pytest.approx(2 * on["training_seconds"] / 3600)
    for sizes in ("1", "1:2"):
        assert len(re.findall(COSTLY, elastic(f"plan {priced} --nodes {sizes}"))) == 1
    assert "warning" not in elastic(f"plan {priced} --validation.steps 1")

    said = elastic(f"run {TINY} {line} --standalone 2 --summary summary.json")
    assert len(re.findall(COSTLY, said)) == 1
    assert re.search(COSTLY, said).start() < said.index("validate step 2")
    summary = json.loads(Path("summary.json").read_text())
    assert 0 < summary["validation_s"] < summary["wall_s"]
    assert "validation" not in summary["accounting"]
    status = elastic("status out --json", 4)
    status = json.JSONDecoder().raw_decode(status[status.index("{") :])[0]
    assert status["validation_seconds"] == summary["validation_s"]


def test_the_best_checkpoint_is_named_and_outlasts_retention_and_a_restart():
    write_model()
    write_records(count=20)
    # The held-out answers differ from all others, so their loss soon rises.
    records = [json.loads(it) for it in Path("data.jsonl").read_text().splitlines()]
    records[0]["output"] = "NEVER"
    Path("data.jsonl").write_text("".join(json.dumps(it) + "\n" for it in records))
    elastic("init --finetune model --data data.jsonl")
    # The default keeps it.
    Path("finetune.toml").write_text(Path("finetune.toml").read_text().replace("keep_best", "#"))
    line = (
        "run finetune.toml --standalone 2 --training.mixed_precision_param float32 --lora.alpha 64 "
        "--optimizer.lr 3e-2 --lr_scheduler.total_steps 24 --training.epochs 100 "
        "--validation.freq 1 --checkpoint.interval 1 --checkpoint.async_mode disabled "
        "--checkpoint.keep_latest_k 2 --summary summary.json --training.steps"
    )
    said = elastic(f"{line} 16") + elastic(f"{line} 24")
    losses = {int(n): float(it) for n, it in re.findall(r"validate step (\d+)  loss (\S+)", said)}
    best = min(losses, key=losses.get)
    assert best < 12, losses
    said += elastic(f"{line} 24")  # The job has finished.
    named = re.findall(r"step (\d+) had the lowest .*: its checkpoint is (\S+)", said)
    assert [int(step) for step, _ in named] == [best] * 3
    kept = {it.name for it in Path(named[1][1]).parent.glob("step-*")}
    assert f"step-{best}" in kept and not kept & {f"step-{n}" for n in range(best + 1, 16)}
    assert json.loads(Path("summary.json").read_text())["best_validation"]["step"] == best
    folder = Path(named[1][1]).parent
    score = f"{best}, with the validation loss {losses[best]:.5f}"
    assert f"best checkpoint: step {score}" in elastic(f"ckpt ls {folder}")
    assert f"best step: {score}" in elastic(f"status --dump-folder {folder.parent}", 4)
    assert f"step-{best} has the lowest" in elastic(f"ckpt to-peft {folder} last")
    assert "lowest" not in elastic(f"ckpt to-peft {folder}/step-{best} best")


def test_checkpoints_that_will_not_fit_their_disk_are_named_after_the_first():
    line = f"run {TINY} {prepare()} --standalone 1 --checkpoint.interval 1"
    job = Process(
        ELASTIC, *line.split(), "--training.steps=1000000000", "--checkpoint.keep_latest_k=0"
    )
    job.until(lambda: "checkpoint of step 3" in job.output() or job.output().count("commit") > 2)
    job.child.terminate()
    job.child.wait()
    assert job.output().count("later saves will fail") == 1
    assert "set checkpoint.keep_latest_k" in job.output()
    assert "will fail" not in elastic(f"{line} --training.steps 3 --fresh")


@pytest.mark.usefixtures("alerts")
def test_a_plan_warns_of_what_nodes_would_refuse_in_a_bucket():
    write_tokenizer("tokenizer")
    data = prepare("s3://my-bucket/data", flags="--tokenizer tokenizer")
    line = f"plan {PLANNED} {data} --training.steps 100000 --gpu H100"
    said = elastic(line)
    assert "warning: every node would refuse" in said and "model.vocab_size is 256" in said
    said = elastic(f"{line} --model.vocab_size 264")
    assert "refuse" not in said and "not checked" not in said
    [dataset] = plan(f"{line[5:]} --model.vocab_size 264")["datasets"]
    assert dataset["epochs"] == pytest.approx(100000 * 4 * 8 / dataset["tokens"])
    assert f"reads s3://my-bucket/data about {dataset['epochs']:.0f} times" in said
    assert "would refuse" in elastic(line.replace("/data", "/typo"))
    elastic(f"{line} {prepare(flags='--tokenizer tokenizer')}", 2)


@pytest.mark.usefixtures("alerts")
def test_a_plan_judges_the_job_in_a_bucket_but_not_its_hold():
    job = f"{prepare()} --checkpoint.folder s3://my-bucket/run --training.steps"
    elastic(f"run {TINY} {job} 2 --standalone 1")
    assert "nodes would train nothing" in elastic(f"plan {PLANNED} {job} 2")
    boto3.client("s3").put_object(Bucket="my-bucket", Key="run/.hold", Body=b"held")
    assert re.search("would refuse.*would jump back up", elastic(f"plan {PLANNED} {job} 8"))
    said = elastic(f"plan {PLANNED} {job} 8 --job.reconfigure")
    assert "75% of these steps and costs remain" in said and "refuse" not in said
    assert re.search(
        "would refuse.*--job.reconfigure", elastic(f"plan {PLANNED} {job} 8 --optimizer.lr 1")
    )


@pytest.mark.parametrize("command", ["", "--model.pretrained model --lora.r 4"])
def test_a_bucket_that_denies_access_is_not_checked(command):
    write_model()
    said = elastic(
        f"plan {command} --training.dataset_path s3://b/data --checkpoint.folder s3://b/run"
    )
    assert said.count("not checked") >= 2 and "refuse" not in said, said


@pytest.mark.parametrize("command", ["", "--model.pretrained model --lora.r 4"])
def test_campaign_a_silent_bucket_is_asked_once(monkeypatch, command):
    write_model()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        buckets = "--training.dataset_path s3://b/data --checkpoint.folder s3://b/run"
        assert elastic(f"plan {command} {buckets}").count("has not answered within") == 2
        # A job would connect again and again, for minutes.
        silent.setblocking(False)
        connections = 0
        with contextlib.suppress(BlockingIOError):
            while silent.accept()[0].close() is None:
                connections += 1
        assert 0 < connections < 5


def test_a_finished_job_takes_a_last_phase_by_the_flag_that_its_refusal_names():
    line = f"run {TINY} {prepare()} --standalone 1 --training.steps 2"
    elastic(line)
    said = elastic(f"{line} --validation.enable")
    advice = re.search("with these settings instead: (.*)", said)[1]
    others = line.replace("--dump-folder out", "").replace("--training.steps 2", "")
    assert "validation loss" in elastic(f"{others} {advice}")

    prepare("more", 3000)
    line = line.replace("steps 2", "steps 4").replace("--training.dataset_path data", "")
    line += " --lr_scheduler.decay_ratio 0.5 --training.dataset_path 1:data,4:more"
    assert "to train it further, add --job.reconfigure" in elastic(line, 2)
    planned = plan(line[4:].replace(TINY, PLANNED).replace("--standalone 1", "--job.reconfigure"))
    read = [round(it["epochs"] * it["tokens"] / 8) for it in planned["datasets"]]
    assert read == [8 + 2, 6]
    assert "starts over" not in elastic(f"{line} --job.reconfigure")
    assert re.search("Restarted from step 2: .*decay_ratio", elastic("events out"))
    elastic("report out --out page.html")
    assert "Restarted from step 2" in Path("page.html").read_text()


def test_hub_names_mean_the_same_to_every_command(monkeypatch):
    write_tokenizer("hub/models/owner/tokenizer")
    write_tokenizer("local")
    write_records("hub/datasets/owner/texts/train.jsonl", 200)
    monkeypatch.delenv("HF_HUB_OFFLINE")
    monkeypatch.setenv("HF_HOME", os.path.abspath("home"))
    with hub_double(Path("hub")) as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        sources = ["hf://datasets/owner/texts", "owner/texts", "hub/datasets/owner/texts"]
        said = [elastic(f"data prepare {it} --tokenizer owner/tokenizer --out d") for it in sources]
        assert len({re.search(r"hash (\w+)", it)[1] for it in said}) == 1
        line = f"{PLANNED} --model.vocab_size 264 --training.dataset_path {sources[2]}"
        names = ["owner/tokenizer", "local", "local/tokenizer.json"]
        plans = [plan(f"{line} --model.hf_assets_path {it}")["datasets"] for it in names]
        assert plans[0] and plans == [plans[0]] * 3


@pytest.mark.parametrize(
    "line, advice",
    [
        ("eval out", "--checkpoint.initial_load_path CHECKPOINT"),
        ("plan --model.flavor 1B", "examples/pretrain-1b-spot.toml"),
        ("plan --training.max_tokens 100e9", "set training.steps to the tokens"),
        ("config import t.toml", "--job.config_file t.toml --print-job"),
        ("init f --spot aws --job.config_file t.toml", "--job.config_file t.toml --print-job"),
    ],
)
def test_a_dead_end_names_the_command_that_works(line, advice):
    assert advice in elastic(line, 2)


def test_a_job_does_not_take_a_missing_folder_for_a_name_on_the_hub():
    said = elastic("run --standalone 1 --training.dataset_path owner/texts", 3)
    assert "On the hub, its name is hf://datasets/owner/texts" in said
