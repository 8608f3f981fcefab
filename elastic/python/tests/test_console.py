"""What a run prints: its summary, failures in plain words, and commands that work when pasted."""

import json
import os
import re
import shlex
import shutil
import signal
from pathlib import Path

import pytest
from commands import elastic, write_model, write_records
from harness import ELASTIC, ROOT, Process, free_port
from test_launch import paced  # noqa: F401

TUNE = "finetune model --data data.jsonl --train.epochs 1 --train.global_batch_size 2"
PRETRAIN = (
    "--model.dim=16 --model.n_layers=1 --model.n_heads=2 --model.n_kv_heads=2 "
    "--model.hidden_dim=32 --training.dataset_path=text.txt --training.seq_len=16 "
    "--training.local_batch_size=1 --lr_scheduler.warmup_steps=1 --parallelism.sharding=auto"
)
# The protocol's terms, which only the step lines, the wall time and `events --verbose` may use.
JARGON = re.compile(
    r"(?m)^(?!step |wall time: ).*(generation|dp_shard|auto:|agree \d|rebuild \d).*"
)


@pytest.fixture(autouse=True)
def files(sandbox: None, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("text.txt").write_text(" ".join(map(str, range(3000))))
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").absolute()))


def follow_advice(said: str) -> int:
    """Runs the lines after `to use the result:`, and counts them."""
    lines = said.partition("to use the result:\n")[2].splitlines()
    for line in lines:
        if line.startswith("  elastic "):
            process = Process(ELASTIC, *shlex.split(line, comments=True)[1:])
            assert process.child.wait() == 0, process.log.read_bytes()
        else:
            module = line.strip().partition(".")[0]
            eval(line.strip(), {module: __import__(module)})
    return len(lines)


@pytest.mark.usefixtures("paced")
def test_a_run_opens_with_a_summary_and_reports_a_kill_in_plain_words() -> None:
    flags = f"{PRETRAIN} --training.steps=1000000 --checkpoint.interval=1000000".split()
    job = Process(ELASTIC, "run", "--standalone=2", "--fresh", *flags)
    job.until(lambda: "\nstep " in job.output())
    workers = json.loads(elastic("status --json"))["workers"]
    killed = next(it for it in workers if it["rank"] == 0)
    Path("job.toml").write_text('job.dump_folder = "outputs"')
    status = elastic("status job.toml")
    assert re.search(r"  generation \d+  leader ", status) and "loss is on" not in status, status
    os.kill(killed["pid"], signal.SIGKILL)
    job.until(lambda: re.search("No step was lost|redone", job.output()))
    elastic("stop")
    said = job.finish(130)
    resume = elastic("resume")
    assert "Nothing was started" in resume and "--fresh" not in resume
    assert resume.endswith(f"  cd {Path.cwd()} && elastic run --standalone=2 {' '.join(flags)}\n")
    assert said.count("\n  model ") == 1, said
    for row in [
        r"model +llama3: [\d,]+ parameters, all trained",
        r"data +text.txt",
        r"batch +2 sequences of 16 tokens, sized for 2 nodes \(--standalone 2\)",
        r"steps +1,000,000",
        r"devices +2 nodes on this machine, with 1 CPU worker per node",
    ]:
        assert re.search(f"(?m)^  {row}", said), f"{row}\n{said}"
    cause = rf"lost worker {killed['pid']} of node {killed['node']} \(SIGKILL\)"
    assert re.search(f"(?m)^! {cause}", said), said
    pause = re.search(r"Training paused for ([\d.]+ s), and continues on \d nodes? ", said)
    assert pause and re.search(rf"1 failure:\n.*{cause}.* Paused for {pause[1]}\.", said), said
    assert not JARGON.search(said), said
    events = elastic("events")
    assert re.search(f"(?m)Z  ! {cause}.* {pause[0]}", events) and not JARGON.search(events), events
    assert "(auto: " in elastic("events --verbose")


def test_a_finished_job_says_how_to_use_its_result() -> None:
    for name, flag in {"plain": "enable", "litgpt": "last_save_in_litgpt"}.items():
        line = f"run --standalone 1 {PRETRAIN} --training.steps 2 --checkpoint.{flag}"
        assert follow_advice(elastic(f"{line} --dump-folder {name}")) == 2
        shutil.rmtree("hf-model")


def test_a_finished_job_says_how_to_train_again() -> None:
    line = f"run --standalone 1 {PRETRAIN} --metrics.log_freq 1 --training.steps"
    assert "already finished" not in elastic(f"{line} 1")
    assert "Raise training.steps and add --job.reconfigure to continue it" in elastic(f"{line} 1")
    said = elastic(f"{line} 2")
    assert re.findall(r"(?m)^step +(\d)", said) == ["2"] and "already finished" not in said, said


def test_finetune_answers_in_its_own_flags() -> None:
    write_model()
    write_model("model2", intermediate_size=64)
    write_records()
    write_records("other.jsonl", 20)
    said = elastic(TUNE)
    assert re.search(r"model +model: [\d,]+ parameters, 1,024 trained in LoRA adapters", said), said
    assert "the value of --train.global_batch_size" in said, said
    assert re.search(r"\d tok/s \(responses\)", said), said
    assert re.search(r"  eta \S+  epoch 1\.\d\d  lr \d\.\d\de-\d\n", said), said
    [job] = Path().glob("**/nodes")
    elastic(f"report --out_dir {job.parent} --out page.html")
    assert '"model":"model"' in Path("page.html").read_text()
    assert follow_advice(said) == 3 and "already finished" not in said
    assert "nothing was trained. Raise --train.epochs (and any limit on" in elastic(TUNE)
    assert "\nstep " in elastic(TUNE.replace("epochs 1", "epochs 2 --job.reconfigure"))
    for old, new, expected in [
        (
            "finetune model",
            "finetune model2",
            "it trains model, not model2: choose another --out_dir",
        ),
        (
            "data.jsonl",
            "other.jsonl",
            '"other.jsonl" is other data or is prepared differently: to train it further',
        ),
        ("--data", "--lora_r 4 --data", "--lora_r is 4"),
        ("--data", "--lora.r 4 --data", "lora.r is 4"),
        ("--data", "--lr 1e-4 --data", "use --train.learning_rate"),
    ]:
        said = elastic(TUNE.replace(old, new, 1), 2)
        assert expected in said and "job.dump_folder" not in said, said


def test_the_join_line_repeats_the_command_and_each_node_says_why_it_ends() -> None:
    write_model()
    write_records()
    line = f"{TUNE} --num_nodes 2 --elastic.failure_domain x --node-id a"
    line += f" --listen 127.0.0.1:{free_port()}"
    first = Process(ELASTIC, *line.split())
    first.until(lambda: " --token " in first.output())
    (join,) = re.findall(r"(?m)^  elastic (finetune model .*)", first.output())
    assert len(shlex.split(join)) == 10, join
    second = Process("sh", "-c", f'exec "$0" {join} --node-id=b --listen=127.0.0.1:0', ELASTIC)
    for node, process in {"a": first, "b": second}.items():
        said = process.finish()
        assert "to use the result:" in said or f"node {node} is done: the job has finished" in said
        assert ("\nstep " in said) != (said.count(" prints the steps; ") == 1), said


def test_no_message_needs_a_clone() -> None:
    patterns = [f"{layer}/**/src/**/*.rs" for layer in ("actors", "elastic", "engine", "transport")]
    patterns.append("elastic/python/package/**/*.py")
    for path in (it for pattern in patterns for it in ROOT.glob(pattern)):
        if "test" not in str(path.relative_to(ROOT)) and path.name != "manual.rs":
            code = re.sub(r"(?m)^\s*(//|# ).*", "", path.read_text().partition("#[cfg(test)]")[0])
            assert not re.findall(r"docs/[\w-]+\.md|`make \w+", code), path
