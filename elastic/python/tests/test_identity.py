"""A job is its script, arguments, seed and initial weights, and it stores no secret."""

import os
import pty
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from harness import ELASTIC, PYTHON, ROOT, Process, free_port, run, weights

SECRET = "planted-secret-1"
SCRIPT = """
import os, sys, time, torch
exec(os.environ.get("BEFORE", ""))
import elastic
exec(os.environ.get("SEED", ""))
model = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
if os.path.exists(path := os.environ.get("BASE", "base.pt")):
    model[1].load_state_dict(torch.load(path))
print("arguments:", sys.argv[1:])
data = torch.arange(256.0).view(64, 4).sin()
optimizer = torch.optim.AdamW(model.parameters())
loss = lambda model, rows: (model(rows) - rows).square().mean()
elastic.fit(model, optimizer, data, loss, steps=4, global_batch_size=4, local_batch_size=4)
exec(os.environ.get("AFTER", ""))
"""


@pytest.fixture(autouse=True)
def script(monkeypatch):
    monkeypatch.delenv("ELASTIC_TOKEN", raising=False)
    Path("train.py").write_text(SCRIPT)


def save_base(value, path="base.pt"):
    import torch

    torch.save({"weight": torch.eye(4) * value, "bias": torch.zeros(4)}, path)


def train(line="", code=0, **env):
    return run(1, "train.py", *shlex.split(line), **env).finish(code)


def node(*words):
    return [ELASTIC, "run", "--node-id=a", f"--listen=127.0.0.1:{free_port()}", "train.py", *words]


def files_with(text):
    files = (path for path in Path().rglob("*") if path.is_file())
    return {path for path in files if text.encode() in path.read_bytes()}


def test_a_job_writes_its_secrets_only_to_its_private_command_files():
    command = f"--checkpoint.command=true --password {SECRET}"
    arguments = ["--", "--hub_token", SECRET, "unrecognized-secret"]
    fails = "raise ValueError(sys.argv[2])"
    said = Process(*node(command, *arguments), AFTER=fails).finish(3)
    assert "['--hub_token', '***', " in said and "ValueError: ***" in said
    assert re.search(r' --token "\$\(cat \S+/outputs/nodes/a/join-token\)"', said)
    assert "sh " in Process(ELASTIC, "resume").finish()
    for line in ("report", "events --verbose", "status --json"):
        reader = Process(ELASTIC, *line.split())
        reader.until(lambda: reader.child.poll() is not None)  # noqa: B023
    folder = Path("outputs/nodes/a")
    assert files_with(SECRET) == {folder / "join-line", folder / "resume-line"}
    token = (folder / "join-token").read_text()
    assert not any(path.stat().st_mode & 0o77 for path in files_with(SECRET) | files_with(token))
    assert not any("checkpoint" in path.parts for path in files_with("unrecognized-secret"))


@pytest.mark.parametrize(
    ("old", "new", "names"),
    [
        ("--smoothing 0 --fp16", "--fp16 --smoothing=0", ""),
        ("--smoothing 0 --fp16", "--smoothing 0.5", "--smoothing, one that is left out"),
        ("a optim.beta=1", "b optim.beta=2", "argument 1, optim.beta"),
        (
            "--drop_path 0.1 --warmup_steps 1",
            "--drop_path 0.2",
            "--drop_path, one that is left out",
        ),
        ("--teacher org/a --shift -1", "--teacher org/b --shift -2", "--shift, --teacher"),
        ("--eos_token a --tag a --tag b", "--eos_token b --tag a --tag c", "--eos_token, --tag"),
        ("--data /a --output_dir a", "--data train.py --output_dir b --cache s3://c", ""),
        ("--num_workers 2 --node_rank 0", "--num_workers 8 --node_rank 1", ""),
        ("--run_name a --hub_token a", "--run-name b --hub_token b --resume", ""),
        ("--num_train_epochs 1 10", "--num_train_epochs 2 20 --trainer.max_steps 3", ""),
    ],
)
def test_a_restart_may_change_only_paths_names_secrets_and_step_counts(old, new, names):
    from _elastic.launch import Launch, Stored
    from elastic._training import arguments

    def launch(line, stored=None):
        return Launch({"job": {"script": "", "script_args": line}}, [], None, None, stored=stored)

    facts = "facts" + Stored.format({"arguments": arguments.record(launch(old), 10)})
    for stored in (Stored("", facts), Stored("", steps=10, arguments=old)):
        assert ", ".join(arguments.changed(launch(new, stored), 20)) == names


def test_a_job_keeps_its_seed_and_its_weights_and_returns_to_a_checkpoint():
    save_base(1)
    first = train("--checkpoint.interval=2", SEED="torch.manual_seed(1)")
    again = train("--fresh --checkpoint.load_step=2", SEED="torch.manual_seed(2)")
    assert "at step 2" in again and "does not change the order" in again
    assert weights(again) == weights(first)
    save_base(-1)
    assert "initial_weights" in train("--training.steps=6", 2)


def test_campaign_other_arguments_need_reconfigure():
    train(f"-- --smoothing 0 --hub_token {SECRET}")
    said = train("--training.steps=6 -- --smoothing 1", 2)
    assert "other arguments (--smoothing)" in said and "--job.reconfigure" in said
    assert "warning" not in train(f"--training.steps=6 -- --smoothing 0 --hub_token {SECRET}2")
    assert "from step 6" in train("--training.steps=8 --job.reconfigure -- --smoothing 1")
    assert "from step 8" in train("--training.steps=9 -- --smoothing 1")
    train("--training.steps=10 -- --smoothing 0", 2)


@pytest.mark.parametrize("place", ["BEFORE", "SEED"])
def test_campaign_a_manual_seed_is_the_job_s_seed(place):
    save_base(1)
    one, two = ({place: f"torch.manual_seed({seed})"} for seed in (1, 2))
    said = train(**one)
    assert "warning" not in said
    assert weights(said) == weights(Process(PYTHON, "train.py", **one).finish())
    assert weights(said) != weights(train("--fresh", **two))


def test_campaign_a_seed_and_weights_that_the_script_never_fixed_may_differ():
    clock = "torch.manual_seed(time.time_ns() % 2**31)"
    save_base(1)
    first = run(2, "--min-nodes=2", "train.py", "--checkpoint.interval=2", SEED=clock).finish()
    assert weights(train("--fresh --checkpoint.load_step=2", SEED=clock)) == weights(first)
    Path("base.pt").unlink()
    assert "They continue that job" in train("--training.steps=6", SEED=clock)


def test_campaign_a_script_may_load_its_own_output_but_no_older_file():
    save_base(1, "older.pt")
    os.utime("older.pt", (1, 1))
    train(AFTER="torch.save(model[1].state_dict(), 'base.pt')")
    assert "initial_weights" in train("--training.steps=6", 2, BASE="older.pt")
    assert "from step 4" in train("--training.steps=6")


def test_campaign_a_seed_from_the_clock_is_the_founders_in_every_process():
    before = "torch.manual_seed(time.time_ns() % 2**31)"
    run(2, "--min-nodes=2", "train.py", BEFORE=before).finish()


def test_campaign_a_script_may_load_its_own_safetensors():
    changes = "import safetensors.torch as files; torch.manual_seed(1)\n"
    changes += "if os.path.exists('own'): files.load_file('own/a.safetensors'), torch.rand(9)"
    saves = "os.makedirs('own', exist_ok=True); files.save_file({'a': data}, 'own/a.safetensors')"
    train(SEED=changes, AFTER=saves)
    assert "They continue that job" in train(SEED=changes)


def test_campaign_a_job_of_0_6_0_knows_its_arguments():
    shutil.unpack_archive(ROOT / "chaos-tests/released/steps-stale.tar.gz")
    assert "other arguments (argument 1)" in train("--min-nodes=1 -- 16 7", 2)


def test_campaign_a_terminal_gets_the_generated_token():
    reader, writer = pty.openpty()
    subprocess.run(node(), stdout=writer, stderr=writer, check=True, timeout=300)
    token = Path("outputs/nodes/a/join-token").read_text()
    os.close(writer)
    assert f"--token {token}" in os.read(reader, 1 << 16).decode()
    os.close(reader)


def test_campaign_other_commands_write_no_secret():
    Path("other.py").write_text("import sys\nsys.exit(1)\n")
    secret = f"--hub_token {SECRET}"
    lines = [f"torchrun --standalone other.py {secret}", f"run train.py {secret}"]
    lines += [f"{command} train.py -- {secret}" for command in ("plan", "run --print-config")]
    lines += [f"run --standalone=2 train.py -- {secret}", f"finetune {secret}"]
    lines += [f"chaos train.py --nodes 1 --count 1 --timeout 1s -- {secret}"]
    for line in lines:
        command = Process(ELASTIC, *line.split())
        command.until(lambda: command.child.poll() is not None)  # noqa: B023
    assert {path.name for path in files_with(SECRET)} == {"join-line", "resume-line", "job.toml"}
    assert not any(path.stat().st_mode & 0o77 for path in files_with(SECRET))


def test_campaign_a_stored_job_keeps_its_seed_arguments_and_weights():
    """The fixture has two steps with `torch.manual_seed(1)`. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/script-identity.tar.gz")
    seed = {"SEED": "torch.manual_seed(1)"}
    assert "other arguments (--smoothing)" in train("-- --smoothing 1", 2, **seed)
    said = train("-- --smoothing 0", **seed)
    assert "from step 2" in said and "warning" not in said


def test_campaign_a_sharded_trainer_returns_to_a_checkpoint():
    from test_hf import job

    first = job(1).finish()
    again = job(1, flags="--fresh --checkpoint.load_step=3").finish()
    assert "at step 3" in again and weights(again) == weights(first)
