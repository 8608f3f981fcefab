"""A new user's way from a chat file to a fleet's files, by the commands that elastic prints."""

import json
import re
import shlex
from pathlib import Path

from commands import result, write_model
from harness import Process
from other_models import write_other_model

MODEL = "some/model"
CHECKPOINTS = "s3://my-bucket/my-run"


def printed(output, start, **placeholders):
    """The one printed command that starts so, with its placeholders filled in."""
    [line] = re.findall(rf"^  ((?:\w+=\S+ )?{start}.*)", output, re.MULTILINE)
    for name, value in placeholders.items():
        assert name in line, line
        line = line.replace(name, shlex.quote(str(value)))
    return line


def shell(line, folder="demo", **env):
    return Process("bash", "-ec", f"mkdir -p {folder}; cd {folder}; {line}", **env).finish()


def elsewhere(folder):
    """The variables of a machine with an empty cache."""
    home = Path(folder, "home").absolute()
    return {name: str(home) for name in ("HOME", "HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME")}


def to_fleet_files(kind, wheel, steps, doubles):
    """Returns the digest after so many steps on this machine, and the output of `init --spot`.

    `doubles` are the flags that stand in for a cloud's metadata service.
    """
    write = write_model if kind == "llama" else write_other_model
    write(kind=kind, folder=f"hub/models/{MODEL}")
    turns = [{"user": f"Double {n}.", "assistant": str(2 * n)} for n in range(400)]
    chats = [[{"role": role, "content": text} for role, text in it.items()] for it in turns]
    Path("chats.jsonl").write_text("".join(json.dumps({"messages": it}) + "\n" for it in chats))
    started = shell(f"elastic init demo --finetune {MODEL} --data chats.jsonl", ".")
    assert Path("demo/requirements.txt").exists() == (kind != "llama")
    assert ("pip install -r requirements.txt" in started) == (kind != "llama")
    limit = f"--training.steps {steps}"
    on_the_cpu = f"{printed(started, 'elastic run')} --standalone 1"
    step, digest = result(shell(f"{on_the_cpu} {limit}"))
    assert step == steps
    plan = shell(f"{printed(started, 'elastic plan', DOLLARS=1.5)} {limit}")
    command = printed(plan, "elastic init", ZONE="us-east-1a", WHEEL=wheel)
    command = command.replace("s3://BUCKET/RUN", CHECKPOINTS)
    # CPUs stand in for the GPUs.
    said = shell(f"{command} --elastic.device cpu {doubles}")
    assert "warning" not in started + said, started + said
    return digest, said
