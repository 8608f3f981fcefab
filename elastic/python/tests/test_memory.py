"""Fine-tunes that choose their layout, also under a limit of the host memory."""

import json
import re
import resource
import shlex
from pathlib import Path

from commands import elastic, result, write_model, write_records
from harness import ELASTIC, SCRIPTS, Process, run

TUNE = "finetune model --data data.jsonl --sft.examples_per_step 1 --train.epochs 1 --lora_mlp true"
TUNE += " --data.val_split_fraction 0"


def test_campaign_one_long_example_loses_no_step_before_the_first_checkpoint():
    write_model(num_hidden_layers=2, intermediate_size=16384, max_position_embeddings=2048)
    write_records(count=20)
    with open("data.jsonl", "a") as file:
        print(json.dumps({"prompt": "Say a lot.", "completion": "a lot " * 320}), file=file)
    quiet = result(elastic(f"{TUNE} --out_dir quiet"))

    point = Path("applying")
    point.touch()
    line = f"{TUNE} --out_dir out"
    job = Process(ELASTIC, *shlex.split(line), ELASTIC_FAULT_BREAKPOINTS=str(Path.cwd()))
    job.until(lambda: point.stat().st_size)
    [ledger] = Path("out/nodes/n1/ledger").iterdir()
    status = Path(f"/proc/{ledger.stem}/status").read_text()
    limit = 1024 * int(re.search(r"VmData:\s+(\d+)", status)[1]) + (150 << 20)
    resource.prlimit(int(ledger.stem), resource.RLIMIT_DATA, (limit, limit))
    point.unlink()
    job.until(lambda: job.child.poll() is not None)

    before, error = job.output().split("out of host memory: ", 1)
    assert "recomputes activations" in before and "estimated to need" in error, job.output()
    saved = re.search(r"saves before it tries again\n.*checkpoint of step (\d+)", before, re.S)
    assert int(saved[1]) == int(re.findall(r"(?m)^step +(\d+)/", before)[-1]) > 0, before
    assert result(job.output() if job.child.returncode == 0 else elastic(line)) == quiet


def test_a_stored_fine_tune_keeps_its_layout():
    write_model()
    write_records()
    line = f"{TUNE} --train.max_steps 1"
    both = "Add --parallelism.sharding=auto --activation_checkpoint.mode=auto for"
    assert both in elastic(f"{line} --print-config")
    for folder, keys, is_automatic in [
        ("a", "", True),
        ("b", "--parallelism.sharding=fsdp", False),
    ]:
        elastic(f"{line} --out_dir {folder} {keys}")
        assert (both in elastic(f"{line} --out_dir {folder} --print-config")) == is_automatic


def test_a_script_that_runs_out_of_memory_gets_no_replicas():
    said = run(
        2, "--min-nodes=2", "--parallelism.sharding=auto", SCRIPTS / "short_once.py"
    ).finish()
    assert "saves before it tries again" in said, said
    events = Path("outputs/nodes/n1/events.jsonl").read_text()
    assert set(re.findall(r"dp_shard (\d) \(auto", events)) == {"2"}
