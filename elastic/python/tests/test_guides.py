"""The command lines that LitGPT's users know, and the advice in refusals."""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import tomllib
from commands import (
    AUTO,
    COMMIT,
    elastic,
    hub_double,
    printed,
    result,
    write_model,
    write_records,
    write_tokenizer,
)

SIZES = "hidden_size intermediate_size num_hidden_layers num_attention_heads num_key_value_heads"
LLAMAS = {
    "meta-llama/Llama-2-7b-hf": (4096, 11008, 32, 32, 32),
    "meta-llama/Llama-2-70b-hf": (8192, 28672, 80, 64, 8),
    "meta-llama/Llama-3.1-405B": (16384, 53248, 126, 128, 8),
    "TinyLlama/TinyLlama-1.1B-intermediate-step-1431k-3T": (2048, 5632, 22, 32, 4),
}
JSON = "--data JSON --data.json_path data.jsonl"
SEVEN, SEVENTY, LARGEST, TOKENIZER = LLAMAS
TINY = "pretrain tiny-llama-1.1b --devices 8"
TEXT = "--data text.txt"
# Each line, and keys that it must set.
LINES: dict[str, dict[str, Any]] = {
    f"finetune_lora {SEVEN} --devices 4 {JSON}": {"activation_checkpoint.mode": "full"},
    f"finetune_lora {SEVENTY} --devices 8 --num_nodes 2 {JSON}": {"elastic.min_nodes": 2},
    f"finetune_full {SEVEN} --devices 4 {JSON} --train.learning_rate 3e-5": {"lora.r": 0},
    f"finetune_lora {SEVEN} --quantize bnb.nf4 --devices 1 {JSON}": {
        "quantize.base": "nf4",
        "activation_checkpoint.mode": "none",
    },
    f"finetune_lora {LARGEST} --devices 8 --num_nodes 8 --precision bf16-mixed --lora_r 16 "
    f"--train.global_batch_size 128 --train.max_seq_length 4096 {JSON}": {"lora.r": 16},
    f"finetune_lora {SEVEN} --data Alpaca2k": {
        "training.dataset_path": "hf://datasets/mhenrichsen/alpaca_2k_test"
    },
    f"{TINY} --num_nodes 1 --compiler thunder --strategy fsdp {TEXT}": {
        "parallelism.sharding": "zero3"
    },
    f"{TINY} --train.global_batch_size 512 --train.micro_batch_size 8 --data Alpaca2k": {
        "training.local_batch_size": 8
    },
    f"{TINY} --precision 16-mixed {TEXT}": {"training.mixed_precision_param": "float16"},
    f"{TINY} --out_dir checkpoints/tiny {TEXT}": {"job.dump_folder": "checkpoints/tiny"},
    f"{TINY} --train.max_steps 100 --profile {TEXT}": {"profiling.enable_profiling": True},
    f"pretrain llama-2-7b --devices 8 --num_nodes 4 {TEXT}": {"model.flavor": "7B"},
}
SMALL = "--train.max_steps 1 --train.global_batch_size 2"
SHRUNK = (
    "--model.dim 32 --model.n_layers 1 --model.n_heads 2 --model.n_kv_heads 2 "
    "--model.hidden_dim 32 --model.vocab_size 264 --train.max_seq_length 16 "
    "--train.micro_batch_size 1 --eval.max_iters 1"
)


@pytest.fixture(autouse=True)
def hub(sandbox: None) -> Iterator[pytest.MonkeyPatch]:
    """Yields the changes to the environment that lead to the hub's test double."""
    write_records()
    Path("text.txt").write_text(" ".join(map(str, range(3000))))
    with hub_double(Path("hub").absolute()) as address, pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_ENDPOINT", address)
        patch.setenv("HF_HOME", str(Path("home").absolute()))
        for name in ("HF_HUB_OFFLINE", "HF_HUB_CACHE", "HF_TOKEN"):
            patch.delenv(name, raising=False)
        yield patch


def test_litgpts_lines_are_accepted() -> None:
    # Enough to validate on.
    Path("text.txt").write_text("x" * 400_000)
    for name, sizes in LLAMAS.items():
        write_tokenizer(f"hub/models/{name}")
        config = dict(zip(SIZES.split(), sizes, strict=True)) | {"model_type": "llama"}
        Path(f"hub/models/{name}/config.json").write_text(json.dumps(config))
    for line, keys in LINES.items():
        resolved = tomllib.loads(printed(line))
        for key, value in keys.items():
            section, field = key.split(".")
            assert resolved[section][field] == value, (line, key)
        assert Path(resolved["model"]["hf_assets_path"], "tokenizer.json").exists(), line


def test_a_dataset_on_the_hub_trains_like_its_files(hub: pytest.MonkeyPatch) -> None:
    write_model()
    card = (
        "---\nconfigs:\n- config_name: a\n  data_files: a/*\n- config_name: b\n  data_dir: b\n---\n"
    )
    for name in ("some/plain/all", "some/parts/b/train", "mhenrichsen/alpaca_2k_test/data"):
        write_records(f"hub/datasets/{name}.jsonl")
    held_out = (json.dumps({"instruction": f"test {n}", "output": "yes"}) for n in range(7))
    Path("hub/datasets/some/parts/b/test.jsonl").write_text("\n".join(held_out))
    Path("hub/datasets/some/parts/README.md").write_text(card)
    tune = f"finetune model {SMALL} --fresh --data"
    local = result(elastic(f"{tune} data.jsonl"))
    assert "as in #a" in elastic(f"{tune} some/parts", 2)
    assert "for a split, write #/train" in elastic(f"{tune} some/parts#train", 2)
    assert "write hf://datasets/some/parts/b" in elastic(f"{tune} some/parts/b", 2)
    assert "no folder or public dataset" in elastic(f"{tune} some/other", 2)
    for name in ("some/parts#b", "Alpaca2k"):
        assert result(elastic(f"{tune} {name}")) == local
    folder = f"{tune} hf://datasets/some/parts/b --print-examples"
    said = elastic(folder)
    assert "40 examples in" in said and "; 7 held out" in said, said
    # A job of an earlier release has recorded only the commit, and keeps its files.
    said = elastic(f"{folder} --training.dataset_commits some/parts@main={COMMIT}")
    assert "44 examples in" in said and "a new job would train on b/train.jsonl" in said, said
    # What such a job has cached does not stand in for a split that a new job is refused.
    for name in ("a.jsonl", "b.jsonl.bz2"):
        write_records(f"hub/datasets/some/packed/{name}")
    packed = f"{tune} some/packed --print-examples"
    elastic(f"{packed} --training.dataset_commits some/packed@main={COMMIT}")
    assert "a part of the split" in elastic(packed, 2)
    hub.setenv("HF_DATASETS_OFFLINE", "1")
    write_records("hub/datasets/some/new/all.jsonl")
    for is_cached in (False, True):
        said = elastic(f"{tune} some/new --print-examples")
        assert ("although HF_DATASETS_OFFLINE is set" not in said) == is_cached, said
    hub.setenv("HF_HUB_OFFLINE", "1")
    assert "40 records" in elastic(f"{tune} some/parts#b --print-examples")
    said = elastic(f"{tune} some/plain", 2)
    assert "lacks the files of this path" in said and "--repo-type dataset some/plain" in said, said
    assert "47 records" in elastic(f"{tune} hub/datasets/some/parts --print-examples")
    write_records("hub/datasets/some/parts/a/train.jsonl")
    said = elastic(f"{tune} hub/datasets/some/parts --print-examples", 2)
    assert "parts/README.md does not list all the files beside it in one configuration" in said


def test_a_model_of_litgpt_brings_its_tokenizer() -> None:
    write_tokenizer(f"hub/models/{TOKENIZER}")
    elastic(
        f"pretrain tiny-llama-1.1b {SMALL} {SHRUNK} {TEXT} --profile --profiling.profile_freq 5"
    )
    assert Path("out/pretrain/checkpoint/export-1/tokenizer.json").exists()


def test_a_batch_of_examples_makes_the_updates_of_litgpt() -> None:
    write_model()
    write_records(count=400)
    with Path("data.jsonl").open("a") as file:
        print(json.dumps({"instruction": "long " * 100, "output": "yes"}), file=file)
    line = (
        "finetune model --data data.jsonl --data.val_split_fraction 0 --train.epochs 1 "
        "--train.global_batch_size 64 --train.micro_batch_size 4 --train.max_seq_length 2048 "
        "--sft.examples_per_step 64"
    )
    first = elastic(f"{line} --train.max_steps 3 --lr_scheduler.total_steps 7")
    assert "warning" not in first
    # The batch was sized for one device, and a restart on two keeps it.
    resumed = elastic(f"{line} --devices 2 --lr_scheduler.total_steps 7")
    assert result(resumed) == result(elastic(f"{line} --out_dir quiet"))
    assert result(resumed)[0] == 7 and "from step 3" in resumed


def test_packing_does_not_select_the_long_factors_of_longrope() -> None:
    factors = {"short_factor": [1.0] * 8, "long_factor": [4.0] * 8}
    rope = {"rope_type": "longrope", "rope_theta": 1e4, **factors}
    sizes = {"original_max_position_embeddings": 64, "max_position_embeddings": 4096}
    write_model("phi", "phi3", rope_parameters=rope, **sizes)
    line = "finetune phi --data data.jsonl --sft.examples_per_step 16 --print-examples 0"
    length = re.search(r"sequences of (\d+) tokens", elastic(line))
    assert length and int(length[1]) <= 64

    with Path("data.jsonl").open("a") as records:
        print(json.dumps({"text": "long " * 100}), file=records)
    because = "long factors because of 1 example of more than 64 tokens"
    assert because in elastic(line, 2)
    # The second run finds the examples in the cache.
    for _ in range(2):
        assert because in elastic(f"{line} --training.seq_len 4096")


def test_a_job_says_once_what_its_cached_examples_lack() -> None:
    write_model()
    write_records()
    with Path("data.jsonl").open("a") as records:
        print(json.dumps({"instruction": "long " * 100, "output": "yes"}), file=records)
    line = f"finetune model {SMALL} --data data.jsonl --train.max_seq_length 64"
    elastic(f"{line} --print-examples")
    said = elastic(line)
    assert "tokenizing" not in said and said.count("skipped 1 record whose prompt") == 1, said


def test_the_fine_tuning_starter_trains() -> None:
    write_model()
    elastic("init start --finetune model")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir("start")
        said = elastic("run --standalone 2 finetune.toml --training.epochs 1")
    # 95 examples, 16 in a step.
    assert result(said)[0] == 6 and "mesh dp" in said and "idle" not in said
    assert Path("start/outputs/finetune/checkpoint/adapter-6/adapter_config.json").exists()


@pytest.mark.parametrize("line", ["run --model.pretrained other", f"pretrain pythia-14m {TEXT}"])
def test_the_script_that_a_refusal_offers_trains_the_model(
    line: str, hub: pytest.MonkeyPatch
) -> None:
    before = write_model("other", "gpt_neox")
    command = re.search(r"`elastic (init .*?)`", elastic(line, 2))
    assert command
    elastic(command[1])
    # The script needs no hub, and its own HF_ENDPOINT would start another fork server.
    hub.undo()
    script = "trainer/train.py -- --max_steps 2 --batch_size 2 --max_seq_length 32 --model other"
    assert result(elastic(f"run --standalone 1 {script}"))[0] == 2
    after = AUTO.from_pretrained("out/trainer").get_input_embeddings().weight
    distance = (after - before.get_input_embeddings().weight).abs().max()
    assert distance > 0.1 if line.startswith("pretrain") else 0 < distance < 0.01


# A mistake, the advice in its error, and the command that follows the advice, in which `{line}` is
# the mistake and `{0}` the advice.
TUNE = "finetune model --data data.jsonl"
PRETRAIN = f"pretrain tiny-llama-1.1b {SHRUNK} {TEXT} --tokenizer_dir model"
ADVICE = [
    (f"{TUNE} --lr 1e-4", r"use (\S+)", f"{TUNE} {{0}} 1e-4"),
    (f"{TUNE} --epochs 2", r"use (\S+)", f"{TUNE} {{0}} 2"),
    (f"{TUNE} --output_dir x", r"use (\S+)", f"{TUNE} {{0}} x"),
    (f"{PRETRAIN} --epochs 2", r"use (\S+)", f"{PRETRAIN} {{0}} 100000"),
    (f"{PRETRAIN} --learning-rate 1e-3", r"use (\S+)", f"{PRETRAIN} {{0}} 1e-3"),
    (f"{PRETRAIN} --optimizer.init_args.lr 2e-5", r"add (--.*)", "{line} {0}"),
    (
        f"pretrain SmolLM2-135M {TEXT} --train.max_seq_length 16",
        r"another with (\S+)",
        "{line} {0} model",
    ),
    ("finetune model --data RedPajama", r"as in (--data \S+)", "finetune model {0}"),
    ("finetune model", r"as in (--data \S+)", "{line} {0}"),
    ("finetune gpt2 --data data.jsonl", r"add (--\S+)", "{line} {0}"),
    (
        f"{TUNE} --lora.target_modules qkv",
        r"layers are ([\w.]+)",
        f"{TUNE} --lora.target_modules {{0}}",
    ),
    ("run --training.dataset c4", r"add (--\S+ \S+)", "{line} {0}"),
    (
        "run --model.name gpt_oss --model.flavor 7B",
        r"sizes (\w+)",
        "run --model.name gpt_oss --model.flavor {0}",
    ),
    ("run --lora.alpha 4", r"without (\S+):", "{line} --{0} 4"),
]


def test_the_advice_in_an_error_works() -> None:
    write_model()
    write_model("gpt2", "gpt2", n_positions=64)
    for line, pattern, followed in ADVICE:
        # Only a run reads torchtitan's name of a dataset.
        said = elastic(line if "c4" in line else f"{line} --print-config", 2)
        advice = re.search(pattern, said)
        assert advice, (line, said)
        printed(followed.format(advice[1], line=line))


def test_a_hostile_name_stays_text_in_the_advice_and_in_the_script() -> None:
    name = 'it\'s "$(x)" \\ m'
    write_model(name, "gpt_neox")
    shutil.copy("data.jsonl", f"{name}.jsonl")
    keys = [f"--model.pretrained={name}", f"--training.dataset_path={name}.jsonl"]
    said = elastic(shlex.join(["run", *keys]), 2)
    elastic(said[said.index("`elastic init") + 9 : said.rindex("`")])
    found = {"Path": Path, "__file__": "trainer/train.py"}
    lines = Path("trainer/train.py").read_text().splitlines()
    exec("\n".join(it for it in lines if it.startswith(("MODEL", "DATA"))), found)
    assert [Path(found[key]).name for key in ("MODEL", "DATA")] == [name, f"{name}.jsonl"]
