"""One job file, from a laptop to a node of a fleet, and its price. test_fleet.py has the fleet."""

import gzip
import json
import os
import random
import re
import shlex
from pathlib import Path

import journey
import moto
import pytest
import transformers
from commands import AUTO, elastic, result, write_model, write_records, write_tokenizer
from fleet import write_program
from harness import ROOT, free_port
from test_spot_page import MockMetadata, alerts  # noqa: F401

WHEEL = "elastic_train-0.6.0-cp310-abi3-manylinux_2_28_x86_64.whl"
# A test double of the AWS CLI, whose only keys are those of a profile.
AWS = """case "$1 $2" in
"s3api get-bucket-location") echo None ;;
"ec2 describe-instance-type-offerings") echo "us-east-1a	us-east-1b" ;;
"s3 cp") [ "$3" = - ] || cp -r "$5" "$UPLOAD" ;;
"configure export-credentials") echo export AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b ;;
esac"""
# The published sizes: hidden, intermediate, layers, heads and vocabulary.
SIZES = {
    "Qwen/Qwen3-8B": ("qwen3", 4096, 12288, 36, 32, 151936),
    "meta-llama/Llama-3.3-70B-Instruct": ("llama", 8192, 28672, 80, 64, 128256),
}


@pytest.mark.usefixtures("alerts")
def test_printed_commands_lead_from_chats_through_a_node_to_a_merged_model(monkeypatch):
    for name, value in journey.elsewhere("laptop").items():
        monkeypatch.setenv(name, value)
    write_program(Path("bin/aws"), AWS)
    monkeypatch.setenv("PATH", str(Path("bin").absolute()), prepend=os.pathsep)
    Path(WHEEL).touch()
    metadata = MockMetadata()
    doubles = f"--elastic.preemption_endpoint={metadata.url}"
    digest, said = journey.to_fleet_files("llama", Path(WHEEL).absolute(), 3, doubles)
    up = journey.printed(said, "bash fleet/up")
    assert "us-east-1a us-east-1b" in journey.shell(f"! {up} Zone=us-east-1c")
    journey.shell(up, UPLOAD=os.path.abspath("node"))
    os.remove("chats.jsonl")

    [run] = re.findall("^elastic run .*", Path("node/run.sh").read_text(), re.MULTILINE)
    run = f"tar xf ../job.tar; {run} --listen 127.0.0.1:{free_port()}"
    trained = journey.shell(
        run, "node/job", ELASTIC_TOKEN="of-this-test-only", **journey.elsewhere("node")
    )
    metadata.server.shutdown()
    assert result(trained) == (3, digest)

    Path("profile").write_text("[default]\nsso_session = work\nsso_role_name = Admin\n")
    down = "unset AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY; " + journey.printed(said, "bash fleet/d")
    profile = {"AWS_CONFIG_FILE": os.path.abspath("profile"), "AWS_METADATA_ENDPOINT": metadata.url}
    removed = journey.shell(down, **profile)
    assert "finished at step 3" in removed and "sso" not in removed, removed
    journey.shell(journey.printed(said, "elastic ckpt"), "later", **journey.elsewhere("later"))
    _, report = AUTO.from_pretrained("later/hf-model", output_loading_info=True)
    assert not any(report.values()), report


def test_the_starter_has_the_same_weights_on_any_number_of_nodes():
    write_model()
    write_records()
    elastic("init --finetune model --data data.jsonl")
    assert "local_batch_size = 2" in Path("finetune.toml").read_text()
    line = "run finetune.toml --training.steps 2"
    one, three = (elastic(f"{line} --standalone {n} --dump-folder {n}") for n in (1, 3))
    assert result(one) == result(three) and "16 sequences" in one
    with Path("data.jsonl").open("a") as records:
        print(json.dumps({"instruction": "long " * 1000, "output": "yes"}), file=records)
    elastic("init long --finetune model --data data.jsonl")
    assert "local_batch_size = 1" in Path("long/finetune.toml").read_text()


def write_sizes(name):
    """A model's folder without weights."""
    kind, *sizes = SIZES[name]
    keys = "hidden_size intermediate_size num_hidden_layers num_attention_heads vocab_size".split()
    sizes = dict(
        zip(keys, sizes, strict=True), num_key_value_heads=8, max_position_embeddings=40960
    )
    transformers.AutoConfig.for_model(kind, **sizes).save_pretrained(name)
    write_tokenizer(name)


def write_examples(name, lengths):
    records = ({"prompt": f"{n}?", "completion": "x" * length} for n, length in enumerate(lengths))
    Path(name).write_text("".join(json.dumps(it) + "\n" for it in records))


def plan(line):
    said = elastic(f"plan {line} --json")
    return json.loads(said[said.index("\n{") if "\n{" in said else 0 :])


@pytest.mark.parametrize("name", ["8b-lora", "8b-full", "70b-qlora"])
def test_an_example_fits_its_machine(name):
    text = (ROOT / f"examples/finetune-{name}.toml").read_text()
    write_sizes(re.search('pretrained = "(.*)"', text)[1])
    write_examples("FILE", [2048] * 100)
    line = re.search("elastic plan (.*)", text)[1].replace("DOLLARS", "1")
    sizes = plan(line.replace("examples/", f"{ROOT}/examples/"))["sizes"]
    assert [(it["fits"], it["idle_nodes"]) for it in sizes] == [(True, 0)] * len(sizes), sizes


def test_the_machine_types_are_those_of_aws():
    resources = Path(moto.__file__).with_name("ec2") / "resources"
    theirs = json.loads(gzip.decompress((resources / "instance_types.json.gz").read_bytes()))
    rows = (ROOT / "elastic/src/command/plan/instance_types.tsv").read_text().splitlines()
    for name, gpu, *figures in (row.split("\t") for row in rows if row[0] != "#"):
        [gpus], card = (
            theirs[name]["GpuInfo"]["Gpus"],
            theirs[name]["NetworkInfo"]["NetworkCards"][0],
        )
        memory = theirs[name]["MemoryInfo"]["SizeInMiB"] / 1024
        assert [*map(float, figures)] == [gpus["Count"], memory, card["BaselineBandwidthInGbps"]]
        assert gpus["Name"].replace(" Server", "").replace(" ", "-") in gpu


def test_a_model_is_planned_by_its_name_and_a_guess_is_named():
    write_sizes(model := "Qwen/Qwen3-8B")
    flags = "--instance-type g6e.2xlarge --training.steps 100 --price 1 --on-demand-price 3"
    unread = plan(f"{model} {flags}")
    assert "were not read" in unread["assumptions"][0]
    assert unread["cost"]["on_demand_total"] == pytest.approx(3 * unread["cost"]["total"])
    write_examples("data.jsonl", [2048] * 600)
    read = plan(f"{model} {flags} --data data.jsonl")
    assert not read["assumptions"] and read["cost"] == pytest.approx(unread["cost"], rel=0.05)
    said = elastic(f"plan {model} {flags} --data data.jsonl")
    elastic(shlex.join(shlex.split(journey.printed(said, "elastic init"))[1:]))
    read["datasets"][0]["path"] = os.path.abspath("data.jsonl")
    assert plan(f"finetune.toml {flags}") == read
    assert plan(f"{model} --instance-type p5.48xlarge --lora.r 0")["checkpoint_bytes"] > 9e10
    # Examples in a bucket or on the hub are not read either.
    packed = "--sft.packing true --sft.examples_per_step 16 --training.global_batch_size=-1"
    assert plan(f"{model} {flags} {packed}")["cost"] == unread["cost"]


def compare_with_a_full_read(megabytes, flags):
    """The file is sorted by length, so its start is not typical."""
    write_sizes("Qwen/Qwen3-8B")
    draw = random.Random(0)
    lengths = sorted(int(draw.lognormvariate(6, 0.8)) for _ in range(megabytes * 1750))
    write_examples("data.jsonl", lengths)
    assert Path("data.jsonl").stat().st_size > megabytes * 0.95e6
    said = elastic(f"plan Qwen/Qwen3-8B --data data.jsonl --gpu H100 {flags}")
    assert re.search(r"assuming +that a sample of 1 record in \d+ is typical", said), said
    steps, tokens = re.search(r"([\d,]+) steps, ([\d,]+) tokens each", said).groups()
    # Each byte is a token. The prompt and the end have about 7, and 5% are held out.
    expected = 3 * 0.95 * sum(min(length + 7, 2048) for length in lengths)
    assert int(steps.replace(",", "")) * int(tokens.replace(",", "")) == pytest.approx(
        expected, rel=0.05
    )


def test_large_data_is_estimated_from_a_sample():
    compare_with_a_full_read(9, "")


@pytest.mark.parametrize(
    "flags",
    ["", "--sft.packing true --sft.examples_per_step 64 --training.global_batch_size=-1"],
    ids=["unpacked", "packed"],
)
def test_campaign_a_file_of_100_mb_is_estimated_from_a_sample(flags):
    compare_with_a_full_read(100, flags)
