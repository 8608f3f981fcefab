"""`elastic finetune` with models that the engine lacks."""

import contextlib
import json
import os
import re
import shlex
import shutil
import struct
import tempfile
from pathlib import Path

import boto3
import peft
import pytest
import safetensors.torch
import torch
import transformers
from commands import (
    elastic,
    hub_double,
    printed,
    result,
    write_model,
    write_records,
    write_tokenizer,
)
from harness import ELASTIC, PROGRAMS, PYTHON, SCRIPTS
from other_models import write_other_model
from test_gpus import on_gpus
from test_spot_page import alerts  # noqa: F401

TUNE = "finetune model --data data.jsonl"
SHORT = f"{TUNE} --train.max_steps 3 --sft.examples_per_step 2 --train.lr_warmup_steps 0"
SHORT += " --train.learning_rate 1e-2"
RECIPES = {"lora": "", "qlora": "--quantize bnb.nf4-dq", "full": "--lora_r 0"}
MODELS = "qwen3_5 qwen3_5_moe qwen3_next qwen3_vl gemma4 mistral3 glm4_moe nemotron_h".split()


@pytest.fixture(autouse=True)
def observed(sandbox, monkeypatch):
    write_records()
    python = Path("python").absolute()
    command = shlex.join([PYTHON, "-u", str(SCRIPTS / "observed.py")])
    python.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    python.chmod(0o755)
    monkeypatch.setenv("ELASTIC_PYTHON", str(python))


def edit_config(**values):
    path = Path("model/config.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | values))


def result_folder(said):
    return Path(re.findall(r"(?m)^weights (\S+)$", said)[-1])


def check_result(said, published):
    """The result loads into the published class, and only the text model differs."""
    folder = result_folder(said)
    before = published.from_pretrained("model").state_dict()
    adapter = Path(folder, "adapter_model.safetensors")
    if adapter.exists():
        model = peft.PeftModel.from_pretrained(published.from_pretrained("model"), folder)
        saved = safetensors.torch.load_file(adapter)
        assert saved.keys() == peft.get_peft_model_state_dict(model).keys()
        assert not [name for name, weight in saved.items() if not weight.any()]
        after = model.merge_and_unload()
    else:
        after, report = published.from_pretrained(folder, output_loading_info=True)
        assert not any(report.values()), report
        assert after.config.architectures == [published.__name__]
    assert all(new.dtype == before[name].dtype for name, new in after.state_dict().items())
    changed = [name for name, new in after.state_dict().items() if not new.equal(before[name])]
    assert len(changed) >= 4, changed
    assert not any(re.search("vision|visual|audio|projector", name) for name in changed), changed
    return folder


def through_a_kill(kind, recipe, monkeypatch):
    published = type(write_other_model(kind, dtype=torch.bfloat16))
    Path("model/preprocessor_config.json").write_text("{}")
    line = f"{SHORT} {RECIPES[recipe]} --precision bf16-mixed"
    quiet = elastic(f"{line} --out_dir quiet --activation_checkpoint.mode none")
    assert "transformers' Trainer trains this model" in quiet and "validation loss" in quiet, quiet
    monkeypatch.setenv("KILL_AT", "2")
    omit = "" if kind in MODELS[1::2] else "--checkpoint.save_frozen_weights=false"
    said = elastic(f"{line} --standalone 2 --min-nodes 2 {omit}")
    assert Path("killed").exists() and "! lost" in said, said
    assert result(said) == result(quiet) and result(said)[0] == 3
    assert (check_result(said, published) / "preprocessor_config.json").exists()


def test_qlora_of_a_multimodal_model_goes_through_a_kill(monkeypatch):
    through_a_kill("qwen3_5", "qlora", monkeypatch)


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("recipe", RECIPES)
def test_campaign_the_table_of_models_goes_through_a_kill(kind, recipe, monkeypatch):
    through_a_kill(kind, recipe, monkeypatch)


def test_the_same_flags_give_the_losses_of_the_engine():
    """The engine lacks dynamic RoPE, which changes nothing within the model's context."""
    write_model()
    records = [{"instruction": str(n), "output": "yes" * n} for n in range(1, 5)]
    Path("data.jsonl").write_text("\n".join(map(json.dumps, records)))
    line = (
        f"{TUNE} --lora_r 0 --train.epochs 4 --train.max_steps 9 --train.global_batch_size 4 "
        "--sft.no_packing --data.val_split_fraction 0 --train.learning_rate 1e-2 "
        "--train.lr_warmup_steps 0 --train.max_norm 0.5 --optimizer.beta1 0.5 "
        "--optimizer.beta2 0.6 --optimizer.eps 1e-3 --optimizer.weight_decay 0"
    )

    def losses(said):
        return [float(loss) for loss in re.findall(r"(?m)^step +\d+/4 +loss +(\S+)", said)]

    wanted = losses(elastic(f"{line} --out_dir engine"))
    edit_config(rope_parameters={"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4})
    Path("job.toml").write_text(printed(line))
    assert not Path("out").exists()
    said = elastic("run --standalone 1 job.toml")
    assert "transformers' Trainer" in said
    assert len(wanted) == 4 and losses(said) == pytest.approx(wanted, abs=1e-4)
    check_result(said, transformers.LlamaForCausalLM)


def test_what_the_script_cannot_honor_is_refused_by_name():
    write_other_model("gpt_neox")
    flags = {
        "--data.mask_prompt": "false",
        "--sft.packing": "true",
        "--train.global_batch_size": "4",
        "--optimizer.name": "SGD",
        "--checkpoint.initial_load_in_hf": "false",
        "--parallelism.tensor_parallel_degree": "2",
    }
    said = elastic(f"{TUNE} {' '.join(map('='.join, flags.items()))}", 2)
    assert all(f"{flag[2:]} = {value}: " in said for flag, value in flags.items()), said
    said = elastic(f"{TUNE} --lora_query true", 2)
    assert "no layer 'q_proj'" in said and "query_key_value" in said, said


@pytest.mark.parametrize(
    "config, cause",
    [
        ({"model_type": "kimi_k2", "auto_map": {"AutoConfig": "a.B"}}, "no model type 'kimi_k2'"),
        ({"model_type": "bert", "architectures": ["BertForMaskedLM"]}, "not a causal language"),
        ({"quantization_config": {"quant_method": "awq"}}, "already quantized with awq"),
    ],
)
def test_a_model_that_neither_path_trains_gets_one_message(config, cause):
    write_other_model("gpt_neox")
    edit_config(**config)
    said = elastic(TUNE, 2)
    assert "built-in engine cannot" in said and said.count("\n") == 2, said
    assert cause in said.splitlines()[1] and "supported types" not in said, said
    assert not re.search("Traceback|trains this model|elastic init", said), said


def test_a_model_without_some_weights_or_its_tokenizer_is_refused():
    write_other_model("gpt_neox")
    edit_config(num_hidden_layers=3)
    assert "lacks 12 weights" in elastic(TUNE, 2)
    for file in Path("model").glob("tokenizer*"):
        file.unlink()
    assert "has no tokenizer" in elastic(TUNE, 2)


def test_the_starters_advice_for_plain_text_leads_to_a_job_that_trains():
    write_model()
    Path("book.txt").write_text("A line of a small book.\n" * 40)
    elastic("init --finetune ./model --data book.txt")
    line = "run finetune.toml --standalone 1 --training.seq_len 16 --training.steps 1"
    assert "remove the whole [sft] section" in elastic(line, 2)
    job = Path("finetune.toml")
    job.write_text(re.sub(r"\[sft\][^\[]*", "", job.read_text()))
    assert result(elastic(f"{line} --training.mixed_precision_param float32"))[0] == 1


def learn_added_tokens(kind, is_tied, nodes=1, flags=""):
    """Rows 258 and 259 are the mean of the others, as `resize_token_embeddings` makes them."""
    model = write_model(kind=kind, vocab_size=258, tie_word_embeddings=is_tied)
    model.resize_token_embeddings(261)
    model.save_pretrained("model")
    tokenizer = transformers.AutoTokenizer.from_pretrained("model")
    tokenizer.add_tokens(["<odd>", "<even>", "<asked>"])
    tokenizer.save_pretrained("model")
    rows = [{"instruction": f"<asked>{n}", "output": ["<even>", "<odd>"][n % 2]} for n in range(8)]
    Path("data.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    said = elastic(f"{SHORT} {flags} --standalone {nodes} --min-nodes {nodes}")
    assert "generate them" not in said, said
    tuned = peft.PeftModel.from_pretrained(model, result_folder(said))
    logits = tuned(torch.tensor([[1, 2]])).logits[0, -1, 258:]
    assert logits.sort().values.diff().min() > 1e-3, logits
    # The job keeps its rows, also for data without those tokens.
    Path("data.jsonl").write_text('{"instruction": "Say yes.", "output": "yes"}\n' * 8)
    again = f"{SHORT} {flags} --train.max_steps 9 --job.reconfigure --data.val_split_fraction 0"
    assert result(elastic(again))[0] == 9


@pytest.mark.parametrize("kind", ["llama", "gpt_neox"])
def test_lora_trains_the_rows_of_untrained_tokens(kind):
    learn_added_tokens(kind, is_tied=False)


@pytest.mark.parametrize("kind, is_tied", [("llama", True), ("gemma", True), ("phi", False)])
@pytest.mark.parametrize("recipe", ["lora", "qlora"])
def test_campaign_untrained_tokens_are_trained_on_two_nodes(kind, is_tied, recipe):
    learn_added_tokens(kind, is_tied, nodes=2, flags=f"{RECIPES[recipe]} --precision bf16-mixed")


def test_a_plan_and_the_examples_need_no_weights():
    model = write_other_model("qwen3_5")
    Path("model/model.safetensors").unlink()
    Path("job.toml").write_text(printed(f"{TUNE} --quantize bnb.nf4"))
    plan = planned("job.toml")
    assert plan["parameters"] - plan["trained_parameters"] == model.num_parameters()
    assert plan["fits"] and plan["estimated_activation_bytes"] and plan["steps"] == 15
    assert "loss | yes</s>" in elastic(f"{TUNE} --print-examples 1")


def is_mapped(tensor):
    files = re.findall(r"(?m)^(\w+)-(\w+) .* /", Path("/proc/self/maps").read_text())
    return any(int(start, 16) <= tensor.data_ptr() < int(end, 16) for start, end in files)


def test_stacked_experts_are_mapped_from_files_and_get_no_adapters():
    from elastic import Pretrained

    # The second model must not get the first one's converted weights.
    for scale in (0.1, 0.2):
        sizes = {"initializer_range": scale, "num_hidden_layers": 4}
        wanted = write_other_model("glm4_moe", dtype=torch.bfloat16, **sizes)
        model = Pretrained("model", cache_folder="cache").load()
        for name, weight in model.named_parameters():
            assert is_mapped(weight) and weight.equal(wanted.get_parameter(name)), name
    folder = check_result(elastic(f"{SHORT} --lora_alpha 3 --lora_dropout 0.25"), type(model))
    config = json.loads((folder / "adapter_config.json").read_text())
    assert [config[key] for key in ("r", "lora_alpha", "lora_dropout")] == [8, 3, 0.25]
    assert len(config["target_modules"]) == 4 * 7 and not config["target_parameters"]


@pytest.mark.parametrize("rank", [8, 0])
def test_campaign_a_job_stays_on_its_commit_of_a_hub_model(monkeypatch, rank):
    monkeypatch.setenv("HF_HUB_CACHE", str(Path("hub").absolute()))
    repository = Path("hub/models--some--model")
    (repository / "refs").mkdir(parents=True)
    for steps, commit in [(2, "a" * 40), (3, "b" * 40)]:
        write_other_model("olmo2", f"{repository}/snapshots/{commit}", num_hidden_layers=steps)
        (repository / "refs/main").write_text(commit)
        line = f"finetune some/model --data data.jsonl --out_dir out --lora_r {rank}"
        said = elastic(f"{line} --train.max_steps {steps} --job.reconfigure")
        assert result(said)[0] == steps
    if rank:
        config = json.loads((result_folder(said) / "adapter_config.json").read_text())
        assert (config["base_model_name_or_path"], config["revision"]) == ("some/model", "a" * 40)
    elastic("ckpt to-hf out merged")
    for folder in ["merged"] if rank else ["merged", result_folder(said)]:
        assert json.loads(Path(folder, "config.json").read_text())["num_hidden_layers"] == 2


@pytest.fixture
def bucket(request, monkeypatch):
    """`alerts` without its hub, whose HF_ENDPOINT would start another fork server."""
    offline = {name: value for name, value in os.environ.items() if name.startswith("HF_")}
    request.getfixturevalue("alerts")
    monkeypatch.delenv("HF_ENDPOINT")
    for name, value in offline.items():
        monkeypatch.setenv(name, value)


@pytest.mark.usefixtures("bucket")
def test_the_result_reaches_the_bucket_and_only_the_same_data_resumes(monkeypatch):
    write_other_model("gpt_neox")
    monkeypatch.setenv("KILL_UPLOAD", "1")
    line = f"{SHORT} --checkpoint.folder s3://my-bucket/run"
    said = elastic(line)
    assert Path("killed").exists() and "weights s3://my-bucket/run/final\n" in said, said
    assert not [*Path("out").rglob("*-upload*")], "no staged copy is left"
    stored = boto3.client("s3").get_object(
        Bucket="my-bucket", Key="run/final/adapter_model.safetensors"
    )
    assert len(safetensors.torch.load(stored["Body"].read())) == 16
    assert "already finished" in elastic(f"{line} --out_dir elsewhere")
    records = Path("data.jsonl").read_text().splitlines()
    records[17] = records[17].replace("yes", "not")
    Path("data.jsonl").write_text("\n".join(records))
    assert "script_fingerprint" in elastic(line, 2)


def test_campaign_an_adapter_is_refused_and_a_deleted_result_is_an_error():
    write_other_model("gpt_neox")
    folder = result_folder(elastic(SHORT))
    assert "ckpt to-hf" in elastic(f"finetune {folder} --data data.jsonl --out_dir more", 2)
    shutil.rmtree(folder)
    assert "final is missing" in elastic(SHORT, 1)


def test_campaign_the_routers_auxiliary_loss_is_trained():
    write_other_model("qwen3_next")
    losses = []
    for weight in (0.0, 1.0, 2.0):
        edit_config(output_router_logits=True, router_aux_loss_coef=weight)
        said = elastic(f"{SHORT} --out_dir {weight}")
        losses.append(float(re.search(r"(?m)^step +1/3 +loss +(\S+)", said)[1]))
    assert losses[1] - losses[0] > 1
    assert losses[2] - losses[1] == pytest.approx(losses[1] - losses[0], abs=1e-3)


def test_campaign_a_failed_download_of_the_weights_can_be_tried_again(monkeypatch):
    write_other_model("gpt_neox", "hub/models/some/model")
    monkeypatch.setenv("HF_HUB_CACHE", str(Path("cache").absolute()))
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    with hub_double(Path("hub").absolute(), failing="model.safetensors") as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        elastic("finetune some/model --data data.jsonl", 75)


def test_campaign_fp8_weights_are_dequantized():
    published = type(write_other_model("ministral3", dtype=torch.bfloat16))
    weights = safetensors.torch.load_file("model/model.safetensors")
    for name in [name for name in weights if name.endswith("proj.weight")]:
        weights[name] = (weights[name] * 4).to(torch.float8_e4m3fn)
        weights[f"{name}_scale_inv"] = torch.full((2, 2), 0.25)
    safetensors.torch.save_file(weights, "model/model.safetensors")
    edit_config(quantization_config={"quant_method": "fp8", "weight_block_size": [16, 16]})
    for recipe in ("lora", "full"):
        check_result(elastic(f"{SHORT} {RECIPES[recipe]}"), published)


def planned(arguments):
    said = elastic(f"plan {arguments} --gpu H100 --json")
    return json.loads(said[said.index("{\n") :])


def write_27b():
    """Qwen3.5's architecture with 27 billion parameters, as sparse files of zeros."""
    text = {"hidden_size": 5120, "intermediate_size": 17408, "num_hidden_layers": 64}
    text |= {"num_attention_heads": 24, "num_key_value_heads": 4, "linear_num_value_heads": 48}
    config = transformers.Qwen3_5Config(text_config=text, dtype="bfloat16")
    config.save_pretrained("model")
    write_tokenizer("model")
    with torch.device("meta"):
        tensors = list(transformers.Qwen3_5ForConditionalGeneration(config).state_dict().items())
    files = {}
    for shard in range(11):
        header, end = {"__metadata__": {"format": "pt"}}, 0
        for name, tensor in tensors[shard::11]:
            start, end = end, end + 2 * tensor.numel()
            header[name] = {"dtype": "BF16", "shape": [*tensor.shape], "data_offsets": [start, end]}
            files[name] = f"model-{shard}.safetensors"
        encoded = json.dumps(header).encode()
        encoded += b" " * (-len(encoded) % 8)
        with open(f"model/model-{shard}.safetensors", "wb") as file:
            file.write(struct.pack("<Q", len(encoded)) + encoded)
            file.truncate(file.tell() + end)
    index = {"metadata": {}, "weight_map": files}
    Path("model/model.safetensors.index.json").write_text(json.dumps(index))


@pytest.mark.parametrize("recipe, gpus", [("lora", 2), ("qlora", 1)])
def test_campaign_a_27b_model_stays_within_its_planned_memory(recipe, gpus):
    # On a RAM disk, reading the sparse weights would fill it.
    on_disk = tempfile.TemporaryDirectory(dir=PROGRAMS.parent, ignore_cleanup_errors=True)
    with on_disk as folder, contextlib.chdir(folder):
        write_27b()
        records = (
            {"instruction": letter, "output": "a" * 1000} for letter in "bcdefghijklmnopqrstu"
        )
        Path("data.jsonl").write_text("\n".join(map(json.dumps, records)))
        line = f"{TUNE} {RECIPES[recipe]} --precision bf16-mixed --devices {gpus}"
        line += f" --sft.examples_per_step {gpus} --checkpoint.enable=false"
        Path("job.toml").write_text(printed(line))
        plan = planned("job.toml")
        assert plan["fits"] and plan["parameters"] > 27e9, plan
        needed = plan["device_bytes_per_rank_without_activations"]
        needed += plan["estimated_activation_bytes"]
        process = on_gpus(
            ELASTIC,
            *line.split(),
            gpus=",".join(map(str, range(gpus))),
            MEASURE_AT="2",
            # With much more room, LoRA would keep the whole model gathered.
            NULL_CUDA_MEMORY=str(int(1.3 * needed)),
            XDG_CACHE_HOME=str(Path("cache").absolute()),
        )
        process.until(lambda: len([*Path().glob("peak-*")]) == gpus or "! lost" in process.output())
        process.kill()
        assert "! lost" not in process.output(), process.output()
        peaks = [map(int, path.read_text().split()) for path in Path().glob("peak-*")]
        gpu, host = map(max, zip(*peaks, strict=True))
        planned_host = plan["estimated_host_bytes_per_rank"]
        print(f"{recipe}: GPU {gpu:,} of {needed:,} bytes, host {host:,} of {planned_host:,}")
        assert 0.8 * needed <= gpu <= needed
        # The plan also has room for a checkpoint. Loading must take far less than a rank's part.
        assert host <= min(planned_host, 4e9)
