"""What tells the user whether a fine-tune has worked."""

import json
import os
import re
import signal
from pathlib import Path

import pytest
import tomllib
from commands import elastic, printed, result, write_model, write_records
from harness import ELASTIC, Process
from other_models import write_other_model
from test_finetune import observed  # noqa: F401
from test_preferences import said_by, write

TUNE = "finetune model --data data.jsonl --train.global_batch_size 2 --data.val_split_fraction 0.2"
RESTLESS = "finetune model --data split --train.global_batch_size 2 --train.max_steps 60 --lora_r 0"
RESTLESS += " --train.learning_rate 1e-2 --eval.interval 2 --validation.patience 2"
TRAINERS = {"engine": write_model, "script": lambda: write_other_model("gpt_neox")}


def validations(said):
    found = re.findall(r"(?m)^(?:validate|finished:) step (\d+) .*loss (\S+)", said)
    return {int(step): float(loss) for step, loss in found}


def check_a_short_job(trainer):
    TRAINERS[trainer]()
    write([{"instruction": f"<b>{n}", "output": "yes"} for n in range(40)])
    said = elastic(f"{TUNE} --train.max_steps 11 --train.learning_rate 3e-2 --lora_r 0")
    losses = validations(said)
    assert [*losses] == [0, 2, 4, 6, 8, 10, 11], said
    before, after = re.search(r"loss (\S+) before training, (\S+) after step 11", said).groups()
    assert [float(before), float(after)] == pytest.approx([losses[0], losses[11]], abs=1e-4)
    answers = json.loads(Path("out/finetune/full/checkpoint/answers.json").read_text())
    assert len({it["prompt"] for it in answers}) == 3
    for it in answers:
        assert re.fullmatch(r"user:<b>\d+</s>assistant:", it["prompt"]), it
        assert (it["expected"], it["after"]) == ("yes</s>", "yes") and it["before"] != "yes", it
    assert any(it["before"].endswith(" [cut off]") for it in answers), answers
    elastic("report out/finetune/full --out report.html")
    page = Path("report.html").read_text()
    assert page.count('"expected"') == 3 and "user:<b>" not in page


def test_a_short_job_validates_first_and_often_and_shows_its_answers():
    check_a_short_job("engine")


def test_campaign_so_does_the_script():
    check_a_short_job("script")


def write_split():
    """The held-out answers only begin like the others, so their loss falls and then rises."""
    write_records("split/train.jsonl")
    write([{"instruction": f"q{n}", "output": "yeah"} for n in range(4)], "split/val.jsonl")


def first_stop(losses):
    """The step at which a patience of 2 runs out."""
    steps = [*losses]
    return next(
        s
        for at, s in enumerate(steps)
        if at - 2 >= steps.index(min(steps[: at + 1], key=losses.get))
    )


@pytest.mark.parametrize("phase", ["validating", "computing"])
def test_patience_stops_the_engine_at_the_same_step_through_a_kill(phase, monkeypatch):
    write_model()
    write_split()
    quiet = elastic(f"{RESTLESS} --out_dir quiet")
    last = result(quiet)[0]
    assert last == first_stop(validations(quiet)) < 60 and "finished early" in quiet, quiet
    assert result(elastic(f"{RESTLESS} --out_dir quiet")) == result(quiet)
    # Each worker that reaches the phase appends to this file, and waits until it is empty again.
    monkeypatch.setenv("ELASTIC_FAULT_BREAKPOINTS", os.getcwd())
    gate = Path(phase)
    gate.touch()
    line = f"{RESTLESS} --out_dir killed --train.save_interval 1"
    job = Process(ELASTIC, *line.split(), XDG_CACHE_HOME=str(Path("cache").absolute()))
    for _ in range(last // 2 if phase == "validating" else last - 1):
        job.until(gate.read_bytes, 0.01)
        gate.write_bytes(b"")
    job.until(gate.read_bytes, 0.01)
    status = json.loads(elastic("status --json --dump-folder killed"))
    children = Path(f"/proc/{status['nodes'][0]['pid']}/task").glob("*/children")
    for pid in (pid for file in children for pid in file.read_text().split()):
        os.kill(int(pid), signal.SIGKILL)
    gate.unlink()
    said = job.finish()
    assert "! lost" in said and result(said) == result(quiet), said


def test_campaign_patience_stops_the_script_at_the_same_step_through_a_kill(monkeypatch):
    TRAINERS["script"]()
    write_split()
    quiet = elastic(f"{RESTLESS} --out_dir quiet")
    last = result(quiet)[0]
    assert last == first_stop(validations(quiet)) < 60 and "finished early" in quiet, quiet
    monkeypatch.setenv("KILL_AT", str(last))
    said = elastic(f"{RESTLESS} --standalone 2 --min-nodes 2")
    assert Path("killed").exists() and result(said) == result(quiet), said


def test_a_warmup_can_be_a_ratio():
    write_model()
    write_records()
    line = f"{TUNE} --train.max_steps 10 --eval.interval 99"
    by_ratio = elastic(f"{line} --lr_scheduler.warmup_ratio 0.25 --out_dir ratio")
    assert result(by_ratio) == result(elastic(f"{line} --train.lr_warmup_steps 3"))
    assert "on_start" not in tomllib.loads(printed(line))["validation"]


TOOLS = [{"type": "function", "function": {"name": "add", "description": "<b>"}}]
TEMPLATE = (
    "{{ tools | tojson if tools }}{% for m in messages %}{{ m.role }}:{{ m.content }}</s>"
    "{% endfor %}{{ 'assistant:' if add_generation_prompt }}"
)


def check_generate(trainer):
    """The model learns an answer that only the system prompt and the tools decide."""
    TRAINERS[trainer]()
    Path("model/chat_template.jinja").write_text(TEMPLATE)
    answers = {("a", False): "1", ("b", False): "2", ("a", True): "3"}
    chats = [
        {"messages": [said_by("system", system), said_by("user", "?"), said_by("assistant", text)]}
        | ({"tools": TOOLS} if has_tools else {})
        for (system, has_tools), text in answers.items()
    ]
    write(chats)
    line = "finetune model --data data.jsonl --lora_r 0 --train.global_batch_size 3"
    line += " --data.val_split_fraction 0 --train.max_steps 80 --train.learning_rate 1e-2"
    elastic(f"{line} --train.epochs 80 --out_dir out")
    Path("chat.json").write_text(json.dumps(chats[2]))
    generate = "generate --ckpt out --temperature 0 --tokens 5"
    assert elastic(f"{generate} --system a --prompt ?").splitlines()[-1] == "1"
    assert elastic(f"{generate} --chat '{json.dumps(chats[1])}'").splitlines()[-1] == "2"
    assert elastic(f"{generate} --chat chat.json").splitlines()[-1] == "3"
    record = json.dumps({"system": "a", "instruction": "?", "output": "1"})
    assert elastic(f"{generate} --chat '{record}' --system b").splitlines()[-1] == "2"
    pair = json.dumps({"system": "b", "prompt": "?", "chosen": "1", "rejected": "3"})
    assert elastic(f"{generate} --chat '{pair}'").splitlines()[-1] == "2"
    assert "--chat: " in elastic(f"{generate} --chat absent.json", 2)


def test_generate_renders_a_chat_as_training_did():
    check_generate("engine")


def test_campaign_so_does_transformers():
    check_generate("script")
