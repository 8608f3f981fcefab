"""The results of fine-tunes on the engine and on the script, as other programs load them."""

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import peft
import pytest
import safetensors.torch
import tokenizers
import torch
import transformers
from commands import TEMPLATE, elastic, hub_double, result, write_model, write_records
from harness import ELASTIC, PYTHON, ROOT, Process, free_port, run
from other_models import write_other_model
from test_finetune import MODELS, TUNE, edit_config, result_folder

ENGINE = ["llama", "qwen3"]
LINE = f"{TUNE} --out_dir out --sft.examples_per_step 2 --train.lr_warmup_steps 0"
LINE += " --train.learning_rate 3e-2 --data.val_split_fraction 0"
OMIT = "--checkpoint.save_frozen_weights=false"
END = 258
IDS = torch.arange(40, 52)[None]


def edit(path, **values):
    Path(path).write_text(json.dumps(json.loads(Path(path).read_text()) | values))


def write_source(kind, dtype=torch.bfloat16):
    """A base model, whose template ends a turn with another token than EOS."""
    if kind in ENGINE:
        model, extra = write_model(kind=kind, head_dim=16), {}
    else:
        model = write_other_model(kind, dtype=dtype)
        extra = {"mtp.norm.weight": torch.rand(32), "mtp.fc.weight": torch.rand(32, 64).to(dtype)}
    stored = tensors("model") | extra
    safetensors.torch.save_file(stored, "model/model.safetensors", {"format": "pt"})
    tokenizer = tokenizers.Tokenizer.from_file("model/tokenizer.json")
    tokenizer.add_special_tokens(["<end>"])
    tokenizer.save("model/tokenizer.json")
    edit("model/tokenizer_config.json", tokenizer_class="PreTrainedTokenizerFast")
    Path("model/chat_template.jinja").write_text(TEMPLATE.replace("</s>", "<end>"))
    Path("model/generation_config.json").unlink()
    Path("model/LICENSE").write_text("Terms")
    Path("model/preprocessor_config.json").write_text("{}")
    write_records()
    return type(model)


def tensors(folder):
    files = Path(folder).glob("*.safetensors")
    return {name: it for file in files for name, it in safetensors.torch.load_file(file).items()}


def assert_same(first, second):
    first, second = tensors(first), tensors(second)
    assert first.keys() == second.keys()
    assert all(
        it.dtype == second[name].dtype and it.equal(second[name]) for name, it in first.items()
    )


def run_printed_line(said):
    """Loads the result as the job's last lines say."""
    commands = said.partition("to use the result:\n")[2].splitlines()
    assert commands[0].startswith("  elastic generate --ckpt out/checkpoint"), said
    return eval(commands[1].strip(), {"peft": peft, "transformers": transformers})


def check_files(folder, kind, is_model=True):
    config = json.loads((folder / "tokenizer_config.json").read_text())
    assert config["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert transformers.AutoTokenizer.from_pretrained(folder).eos_token_id == END
    assert {257, END} <= set(transformers.GenerationConfig.from_pretrained(folder).eos_token_id)
    if kind not in ENGINE and is_model:
        assert set(os.listdir("model")) <= set(os.listdir(folder))


def check_model(folder, kind, published, may_change):
    """It has the source's tensors, in their dtypes, and only those that `may_change` differ."""
    before, after = tensors("model"), tensors(folder)
    assert before.keys() == after.keys()
    assert all(it.dtype == before[name].dtype for name, it in after.items())
    changed = [name for name, it in after.items() if not it.equal(before[name])]
    assert len(changed) >= 2 and all(map(may_change, changed)), changed
    model, report = published.from_pretrained(folder, output_loading_info=True, dtype=torch.float32)
    assert not report["missing_keys"] and not report["mismatched_keys"], report
    check_files(Path(folder), kind)
    return model


def is_in_text_model(name):
    return not re.search("vision|visual|audio|projector|mtp", name)


def logits(model):
    with torch.no_grad():
        return model.eval()(input_ids=IDS, use_cache=False).logits


def check_lora(kind):
    published = write_source(kind)
    said = elastic(f"{LINE} --train.max_steps 3 --train.save_interval 1 {OMIT}")
    final = result_folder(said)
    check_files(final, kind, is_model=False)
    assert isinstance(run_printed_line(said).get_base_model(), published)
    elastic("ckpt to-peft out/checkpoint/step-3 last")
    assert_same(final, "last")
    configs = [peft.PeftConfig.from_pretrained(it).to_dict() for it in (final, "last")]
    assert configs[0] | {"target_modules": set(configs[0]["target_modules"])} == configs[1]
    check_files(Path("last"), kind, is_model=False)

    elastic("ckpt to-peft out/checkpoint/step-2 adapter")
    base = published.from_pretrained("model", dtype=torch.float32)
    untuned = logits(base)
    tuned = peft.PeftModel.from_pretrained(base, "adapter")
    assert tensors("adapter").keys() == peft.get_peft_model_state_dict(tuned).keys()
    targets = {name.split(".")[-3] for name in tensors("adapter")}
    elastic("ckpt to-hf out/checkpoint/step-2 merged")
    check_model(
        "merged", kind, published, lambda it: is_in_text_model(it) and it.split(".")[-2] in targets
    )
    elastic("ckpt to-hf adapter again")
    assert_same("merged", "again")
    check_files(Path("again"), kind)
    elastic("ckpt to-hf adapter exact --export-dtype float32")
    exact = published.from_pretrained("exact")
    assert exact.dtype == torch.float32 and (logits(tuned) - untuned).abs().max() > 1e-2
    torch.testing.assert_close(logits(exact), logits(tuned), atol=1e-3, rtol=1e-3)
    return said


def check_full(kind):
    # A frozen vision model must not keep the rounding of the compute dtype.
    published = write_source(kind, torch.float32)
    said = elastic(f"{LINE} --lora_r 0 --train.max_steps 2 --precision bf16-mixed")
    assert "warning: the result" not in said, said
    final = result_folder(said)
    check_model(final, kind, published, is_in_text_model)
    assert isinstance(run_printed_line(said), published)
    assert "had another" not in elastic("ckpt to-hf out exported")
    assert_same(final, "exported")
    check_files(Path("exported"), kind)


def test_an_adapter_of_any_checkpoint_loads_and_merges():
    said = check_lora("qwen3_5")
    assert said.count("`flash-linear-attention`") == 1, said
    assert said.count("raise training.local_batch_size (--train.micro") == 1, said


def test_a_fully_trained_model_has_all_of_its_source():
    check_full("qwen3_5_moe")


@pytest.mark.parametrize("kind", MODELS + ENGINE)
@pytest.mark.parametrize("check", [check_lora, check_full])
def test_campaign_the_table_of_results(kind, check):
    check(kind)


def check_answers(kind):
    write_source(kind, torch.float32)
    line = f"{LINE} --lora_r 0 --train.save_interval 20"
    first = result_folder(elastic(f"{line} --train.max_steps 20"))
    shutil.copytree(first, "first")
    said = elastic(f"{line} --train.max_steps 40 --job.reconfigure")
    kept = re.findall(r"the earlier result is kept in (\S+)", said) or [first]
    assert_same("first", kept[0])
    assert not tensors("first")["lm_head.weight"].equal(
        tensors(result_folder(said))["lm_head.weight"]
    )
    return result_folder(said)


def test_campaign_more_steps_keep_the_earlier_result_and_it_stops_after_an_answer():
    check_answers("olmo2")
    assert elastic("generate --ckpt out --prompt qq9 --temperature 0").splitlines()[-1] == "yes"


@pytest.mark.parametrize("kind", ["qwen3_5", "llama"])
def test_campaign_generate_takes_a_job_a_checkpoint_and_a_result(kind):
    final = check_answers(kind)
    for path in ("out", "out/checkpoint/step-40", final):
        said = elastic(f"generate --prompt qq9 --ckpt={path} --temperature 0")
        assert said.splitlines()[-1] == "yes", said
    targets = "--lora.target_modules q_proj,down_proj,lm_head"
    elastic(f"{LINE} --train.max_steps 60 {targets} --out_dir lora")
    for path in ("lora/checkpoint", "lora/checkpoint/step-60"):
        said = elastic(f"generate --ckpt {path} --prompt qq9 --temperature 0")
        assert said.splitlines()[-1] == "yes", said
    assert "qq9" in elastic("generate --ckpt lora --prompt qq9 --raw --tokens 2")


def test_campaign_what_cannot_be_matched_is_named_and_the_job_keeps_its_result():
    """transformers renames GPT-NeoX's `embed_out`."""
    published = write_source("gpt_neox")
    check_model(
        result_folder(elastic(f"{LINE} --lora_r 0 --train.max_steps 1")),
        "",
        published,
        is_in_text_model,
    )
    elastic("ckpt to-hf out merged")
    assert_same("merged", "out/checkpoint/final")
    # Older files of this model have no prefix, which transformers adds.
    stored = {name.removeprefix("gpt_neox."): it for name, it in tensors("model").items()}
    safetensors.torch.save_file(stored, "model/model.safetensors", {"format": "pt"})
    said = elastic(f"{LINE} --lora_r 0 --train.max_steps 1 --fresh")
    assert "warning: the result is as transformers saves it" in said and "no tensor for" in said
    assert not published.from_pretrained(result_folder(said), output_loading_info=True)[1][
        "missing_keys"
    ]


@pytest.mark.parametrize("block", [[16, 16], None])
def test_campaign_an_fp8_source_is_dequantized(block):
    published = write_source("ministral3")
    stored, wanted = tensors("model"), {}
    for name in [name for name in stored if name.endswith(("proj.weight", "fc.weight"))]:
        rows, columns = stored[name].shape
        scales = 2.0 ** -torch.randint(4, (rows // 16, columns // 16) if block else ())
        factors = scales.kron(torch.ones(16, 16)) if block else scales
        stored[name] = (stored[name] / factors).to(torch.float8_e4m3fn)
        stored[f"{name}_scale_inv"] = scales
        wanted[name] = (stored[name].float() * factors).bfloat16()
    safetensors.torch.save_file(stored, "model/model.safetensors", {"format": "pt"})
    edit_config(quantization_config={"quant_method": "fp8", "weight_block_size": block})
    elastic(f"{LINE} --train.max_steps 1 --lora_query true")
    elastic("ckpt to-hf out merged")
    merged = tensors("merged")
    assert merged.keys() == {name for name in stored if not name.endswith("_scale_inv")}
    changed = {name.split(".")[-2] for name, it in wanted.items() if not it.equal(merged[name])}
    assert changed == {"q_proj", "v_proj"}
    elastic("ckpt to-hf out again --hf-assets-path model")
    for folder in ("merged", "again"):
        assert "quantization_config" not in published.from_pretrained(folder).config.to_dict()


def test_campaign_a_hub_model_is_merged_with_an_empty_cache(monkeypatch):
    write_source("olmo2")
    Path("hub/models/some").mkdir(parents=True)
    shutil.copytree("model", "hub/models/some/model")
    monkeypatch.delenv("HF_HUB_OFFLINE")
    with hub_double(Path("hub").absolute()) as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        monkeypatch.setenv("HF_HUB_CACHE", str(Path("first").absolute()))
        elastic(
            f"{LINE.replace('finetune model', 'finetune some/model')} --train.max_steps 1 {OMIT}"
        )
        monkeypatch.setenv("HF_HUB_CACHE", str(Path("second").absolute()))
        elastic("ckpt to-hf out merged")
    check_model("merged", "olmo2", transformers.Olmo2ForCausalLM, is_in_text_model)


PEFT_SCRIPT = """
import elastic, peft, torch, transformers
model = transformers.AutoModelForCausalLM.from_pretrained("model")
{setup}
rows = [dict(input_ids=[*range(n, n + 8)], labels=[*range(n, n + 8)]) for n in range(8)]
args = transformers.TrainingArguments(
    "out", max_steps=2, per_device_train_batch_size=1, learning_rate=0.05, save_strategy="no")
trainer = elastic.hf(transformers.Trainer, shard={shard}, save_frozen_weights=False)
trainer(model=model, args=args, train_dataset=rows).train()
model.save_pretrained("own")
"""
WRAP = "model = peft.get_peft_model(model, peft.{}, task_type='CAUSAL_LM'))"
LORA = "LoraConfig(target_modules=['c_fc', 'q_proj']"
# The script's set-up, and what the refusal of a merge names.
ADAPTERS = {
    "dora": (
        WRAP.format(f"{LORA}, use_dora=True, use_rslora=True, alpha_pattern={{'c_fc': 3}}"),
        "",
    ),
    "biases": (WRAP.format(f"{LORA}, bias='all', modules_to_save=['norm', 'lm_head']"), ""),
    "embedding": (WRAP.format("LoraConfig(target_modules=['embed_tokens', 'lm_head']"), ""),
    "resized": (
        "tokenizer = transformers.AutoTokenizer.from_pretrained('model')\n"
        "model.resize_token_embeddings(272)\n" + WRAP.format(LORA),
        "",
    ),
    "ia3": (WRAP.format("IA3Config(target_modules=['c_fc'], feedforward_modules=[]"), "peft_type"),
    "prompt": (WRAP.format("PromptTuningConfig(num_virtual_tokens=3"), "peft_type"),
    "unfrozen": (
        WRAP.format(LORA) + "\nmodel.get_base_model().model.norm.requires_grad_(True)",
        "model.norm.bias is not a part of its adapter",
    ),
    "added": (f"model.add_adapter(peft.{LORA}))", ""),
}


@pytest.mark.parametrize("shard", [True, False])
@pytest.mark.parametrize("name", ADAPTERS)
def test_campaign_any_peft_script_gives_its_adapter(name, shard):
    """StarCoder2 gives GPT-2's names to linear layers, which are square here."""
    setup, refusal = ADAPTERS[name]
    published = type(write_other_model("starcoder2", tie_word_embeddings=False))
    Path("train.py").write_text(PEFT_SCRIPT.format(setup=setup, shard=shard))
    said = run(1, "train.py").finish()
    assert ("elastic ckpt to-peft outputs/checkpoint adapter" in said) == (name != "unfrozen")
    if name == "unfrozen":
        assert "model.norm.bias" in elastic("ckpt to-peft outputs adapter", 1)
        assert refusal in elastic("ckpt to-hf outputs merged", 1)
        return
    elastic("ckpt to-peft outputs adapter")
    own, exported = tensors("own"), tensors("adapter")
    # PEFT also saves the frozen weights of an embedding that has an adapter.
    assert exported.keys() == {it for it in own if name != "embedding" or "base_layer" not in it}
    assert all(it.equal(own[key]) for key, it in exported.items())
    if refusal:
        assert refusal in elastic("ckpt to-hf outputs merged", 1)
        return
    said = elastic("ckpt to-hf outputs merged")
    assert ("has the job's vocab_size" in said) == (name == "resized") and "warning" not in said
    base, merged = published.from_pretrained("model"), published.from_pretrained("merged")
    if name == "resized":
        base.resize_token_embeddings(272)
    tuned = peft.PeftModel.from_pretrained(base, "adapter")
    torch.testing.assert_close(logits(merged), logits(tuned), atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("shard", [True, False])
def test_campaign_a_second_adapter_is_not_merged_without_the_first(shard):
    write_other_model("starcoder2", tie_word_embeddings=False)
    first = WRAP.format(f"{LORA}, init_lora_weights=False")
    setup = f"{first}.merge_and_unload()\nmodel.save_pretrained('first')\n{WRAP.format(LORA)}"
    Path("train.py").write_text(PEFT_SCRIPT.format(setup=setup, shard=shard))
    run(1, "train.py").finish()
    for command in ("ckpt to-hf outputs merged", "generate --ckpt outputs --prompt a"):
        assert re.search(r"frozen weight model.layers.0.\S+ is not that of", elastic(command, 1))
    assert "is not that of" in elastic("ckpt to-hf outputs merged --hf-assets-path model", 1)
    elastic("ckpt to-hf outputs merged --hf-assets-path first")


def test_campaign_a_resume_with_other_frozen_weights_is_not_merged_into_them():
    write_other_model("starcoder2", tie_word_embeddings=False)
    Path("train.py").write_text(PEFT_SCRIPT.format(setup=WRAP.format(LORA), shard=False))
    line = ["--checkpoint.save_frozen_weights=true", "train.py"]
    run(1, *line).finish()
    shutil.copytree("model", "first")
    stored = tensors("model")
    stored["model.layers.1.mlp.c_proj.weight"][0, 3] += 1
    safetensors.torch.save_file(stored, "model/model.safetensors", {"format": "pt"})
    Path("train.py").write_text(Path("train.py").read_text().replace("steps=2", "steps=3"))
    assert result(run(1, "--job.reconfigure", *line).finish())[0] == 3
    assert "c_proj.weight is not that of" in elastic("ckpt to-hf outputs merged", 1)
    elastic("ckpt to-hf outputs merged --hf-assets-path first")


def test_campaign_a_changed_configuration_is_named_and_the_scripts_folder_gives_it():
    write_source("olmo2")
    script = PEFT_SCRIPT.format(setup="", shard=True)
    Path("train.py").write_text(script.replace('("model")', '("model", rms_norm_eps=0.5)'))
    run(1, "train.py").finish()
    assert "has the job's rms_norm_eps" in elastic("ckpt to-hf outputs first")
    assert "own gives only" in elastic("ckpt to-hf outputs second --hf-assets-path own")
    assert transformers.AutoConfig.from_pretrained("second").rms_norm_eps == 0.5
    edit("own/config.json", model_type="llama")
    assert 'model type "llama"' in elastic("ckpt to-hf outputs third --hf-assets-path own", 1)
    assert tensors("second").keys() == tensors("model").keys() != tensors("own").keys()


def test_campaign_an_average_is_not_taken_for_the_untrained_model():
    write_source("olmo2")
    elastic(f"{LINE} --lora_r 0 --train.max_steps 2 --train.save_interval 1")
    elastic("ckpt average out/checkpoint/step-1 out/checkpoint/step-2 --out out/checkpoint/mean")
    elastic("ckpt to-hf out/checkpoint/mean merged", 1)
    assert not Path("merged").exists()


def test_campaign_a_result_has_the_weights_that_were_frozen_after_training():
    write_source("qwen3_5")
    script = """
import elastic, peft, transformers
source = elastic.Pretrained("model")
lora = peft.LoraConfig(target_modules=["down_proj"], init_lora_weights=False)
model = peft.get_peft_model(source.load(), lora).merge_and_unload().requires_grad_(False)
source.save(transformers.Trainer(model, transformers.TrainingArguments("out")), "result")
"""
    assert "the result is as" not in Process(PYTHON, "-c", script).finish()
    before, after = tensors("model"), tensors("result")
    changed = {name.split(".")[-2] for name, it in before.items() if not it.equal(after[name])}
    assert changed == {"down_proj"}


def test_campaign_generate_applies_an_adapter_of_the_text_model_alone():
    write_source("qwen3_5")
    model = transformers.AutoModelForCausalLM.from_pretrained("model")
    lora = peft.LoraConfig(target_modules=["down_proj"], init_lora_weights=False, lora_alpha=800)
    peft.get_peft_model(model, lora).save_pretrained("adapter")
    line = "generate --prompt a --temperature 0 --tokens 12 --ckpt"
    tuned, untuned = (elastic(f"{line} {it}").splitlines()[-1] for it in ("adapter", "model"))
    assert tuned != untuned


@pytest.mark.parametrize("rank", [8, 0])
def test_campaign_plain_text_keeps_the_sources_tokenizer(rank):
    write_source("qwen3_5")
    Path("texts.jsonl").write_text('{"prompt": "a few", "completion": " words"}\n' * 8)
    line = re.sub(r"--data \S+", "--data texts.jsonl", LINE)
    final = result_folder(elastic(f"{line} --lora_r {rank} --train.max_steps 1"))
    for name in ("tokenizer.json", "tokenizer_config.json"):
        assert (final / name).read_bytes() == Path("model", name).read_bytes()


def test_an_adapters_folder_takes_given_weights_only_if_its_base_is_gone():
    model = write_source("olmo2").from_pretrained("model")
    lora = peft.LoraConfig(target_modules=["q_proj"], init_lora_weights=False)
    peft.get_peft_model(model, lora).save_pretrained("adapter")
    transformers.AutoTokenizer.from_pretrained("model").save_pretrained("adapter")
    shutil.copytree("model", "other")
    changed = {name: it + 1 for name, it in tensors("model").items()}
    safetensors.torch.save_file(changed, "other/model.safetensors", {"format": "pt"})
    Path("other/chat_template.jinja").write_text("other")
    assert "other gives only" in elastic("ckpt to-hf adapter first --hf-assets-path other")
    assert "<end>" in Path("first/chat_template.jinja").read_text()
    Path("other/model.safetensors").unlink()
    elastic("ckpt to-hf adapter third --hf-assets-path other")
    assert Path("third/chat_template.jinja").read_text() == "other"
    Path("only").mkdir()
    shutil.copy("model/config.json", "only")
    Path("adapter/chat_template.jinja").write_text("own")
    elastic("ckpt to-hf adapter fourth --hf-assets-path only")
    assert Path("fourth/chat_template.jinja").read_text() == "own"
    Path("model").rename("moved")
    elastic("ckpt to-hf adapter second --hf-assets-path moved")
    assert_same("first", "second")


def test_a_fine_tune_that_0_4_0_stored_gives_its_adapter_and_resumes(monkeypatch):
    """The fixture has a hub cache, and `LINE` for two steps. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/script-finetune.tar.gz")
    monkeypatch.setenv("HF_HUB_CACHE", str(Path("hub").absolute()))
    elastic("ckpt to-peft out adapter")
    assert_same("adapter", "out/checkpoint/final")
    line = LINE.replace("finetune model", "finetune some/model").replace(
        "fraction 0", "fraction 0.2"
    )
    said = elastic(f"{line} --train.max_steps 3 --job.reconfigure {OMIT}")
    assert "from step 2" in said and result(said)[0] == 3 and "auto" not in said
    assert_same("adapter", "out/checkpoint/final.old-1")


def test_campaign_a_lora_checkpoint_is_about_as_large_as_the_stock_trainers():
    sizes = {"hidden_size": 1024, "intermediate_size": 3072, "num_attention_heads": 64}
    write_other_model("olmo2", **sizes | {"num_hidden_layers": 4, "num_key_value_heads": 64})
    setup = WRAP.format("LoraConfig(target_modules='all-linear'")
    script = PEFT_SCRIPT.format(setup=setup, shard=True).replace('save_strategy="no"', "")
    Path("train.py").write_text(script)
    run(2, "--min-nodes=2", "train.py").finish()
    shutil.rmtree("out")
    Path("stock.py").write_text(re.sub(r"elastic\.hf\(.*", "transformers.Trainer", script))
    Process(PYTHON, "stock.py").finish()
    folders = "outputs/checkpoint/step-2", "out/checkpoint-2"
    ours, stock = (sum(file.stat().st_size for file in Path(it).iterdir()) for it in folders)
    print(f"{ours:,} bytes, and {stock:,} for the stock Trainer: {ours / stock:.3f}")
    assert ours <= 1.2 * stock


# transformers splits words in Qwen3.5's way with any vocabulary. The converter recognizes that way
# by the IDs of a text's tokens, so it must be told.
WITH_QWEN_SPLITS = """
import sys
sys.path.insert(0, sys.argv.pop(1))
import conversion.base, convert_hf_to_gguf
conversion.base.TextModel.get_vocab_base_pre = lambda *_: "qwen35"
convert_hf_to_gguf.main()
"""


def write_published_qwen3_5():
    """With a multi-token prediction layer, as the published models have."""
    text = {"vocab_size": 49152, "hidden_size": 64, "head_dim": 64, "initializer_range": 0.02}
    text |= {"num_hidden_layers": 4, "layer_types": ["linear_attention"] * 3 + ["full_attention"]}
    text |= {"linear_key_head_dim": 32, "linear_value_head_dim": 32, "pad_token_id": None}
    rope = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [3, 3, 2]}
    write_other_model("qwen3_5", **text, rope_parameters=rope, mtp_num_hidden_layers=1)
    stored = tensors("model")
    for name, weight in list(stored.items()):
        if ".layers.3." in name:
            stored[f"mtp.layers.0.{name.partition('.layers.3.')[2]}"] = weight.clone()
    for name in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden"):
        stored[f"mtp.{name}.weight"] = torch.zeros(64)
    stored["mtp.fc.weight"] = torch.zeros(64, 128)
    safetensors.torch.save_file(stored, "model/model.safetensors", {"format": "pt"})


@pytest.mark.parametrize("kind", ["qwen3_5", "llama"])
@pytest.mark.parametrize("recipe", ["lora", "full"])
def test_campaign_llama_cpp_converts_the_result_and_gives_its_answer(kind, recipe):
    """The converter knows only published vocabularies, so the model has SmolLM2's."""
    found = subprocess.check_output([ROOT / "scripts/llama_cpp.sh"], cwd=ROOT, text=True)
    converter, program, tokenizer = found.splitlines()
    if kind == "llama":
        write_model(vocab_size=49152, hidden_size=64, initializer_range=0.02, eos_token_id=0)
    else:
        write_published_qwen3_5()
    for name in ("generation_config.json", "chat_template.jinja"):
        Path("model", name).unlink()
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(Path(tokenizer, name), "model")
    edit("model/tokenizer_config.json", eos_token="<|endoftext|>")
    write_records()
    flags = "--lora_r 0" if recipe == "full" else "--lora.target_modules q_proj,down_proj,lm_head"
    said = elastic(f"{LINE} {flags} --train.max_steps 60 --train.epochs 9 --train.save_interval 60")
    folder = result_folder(said)
    if recipe == "lora":
        elastic(f"ckpt to-hf out {(folder := 'merged')}")
    convert = [converter] if kind == "llama" else ["-c", WITH_QWEN_SPLITS, Path(converter).parent]
    Process(PYTHON, *convert, folder, "--outfile=model.gguf", "--outtype=f32").finish()
    command = [program, "-m", "model.gguf", "--jinja", "--simple-io", "--special", "-p", "qq9"]
    command += ["--temp", "0", "--predict", "20", "--threads", "1", "--no-display-prompt"]
    # It drops the output that is still queued when it exits, so let it wait for a second turn.
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as chat:
        answer = chat.stdout.readline()
        chat.kill()
    assert answer in (b"yes<|im_end|>\n", b"yes<|endoftext|>\n")


EXPERTS = (
    "run --standalone 1 --model.name qwen3_moe --model.flavor byte-1M --model.n_layers 1 "
    "--model.dim 16 --model.moe_inter_dim 8 --model.head_dim 8 "
    "--training.dataset_path data.jsonl --training.seq_len 16 --training.steps 2"
)


def test_experts_are_exported_exactly_or_only_on_request():
    write_records(count=400)
    elastic(f"{EXPERTS} --dump-folder new")
    assert "bias" not in elastic("ckpt to-hf new exact")
    # 0.6.0 stored this job of the same line. It has a bias, although its settings name none.
    shutil.unpack_archive(ROOT / "chaos-tests/released/experts-bias.tar.gz")
    assert "--drop-expert-bias" in elastic("ckpt to-hf old dropped", 1)
    assert "has no expert bias" in elastic("ckpt to-hf old dropped --drop-expert-bias")
    said = elastic(f"{EXPERTS} --dump-folder old --checkpoint.last_save_in_hf")
    assert "has no expert bias" in said and Path("old/checkpoint/export-2/config.json").exists()


def test_adapters_on_a_checkpoints_weights_are_merged_and_no_advice_names_a_model():
    write_model()
    write_records()
    line = "model --data data.jsonl --train.max_steps 1 --precision 32-true --out_dir"
    elastic(f"finetune-full {line} full")
    assert "remove" not in elastic("ckpt to-hf full model", 1)
    elastic(f"finetune {line} lora --checkpoint.initial_load_path full")
    assert Path("lora/checkpoint/export-1/config.json").exists()
    assert "for the weights of full" in elastic("ckpt to-peft lora adapter", 1)
    Path("hf-model").mkdir()
    assert " hf-model-2 " in elastic(f"finetune {line} plain")


BEST = """
import elastic, transformers
model = transformers.AutoModelForCausalLM.from_pretrained("model")
rows = [{"input_ids": [40, 41 + n], "labels": [40, 41 + n]} for n in range(2)]
arguments = transformers.TrainingArguments(
    ".", max_steps=4, per_device_train_batch_size=1, learning_rate=0.1, eval_strategy="steps",
    eval_steps=1, save_steps=1, load_best_model_at_end=True, hub_token="planted",
)
class LosesItsFiles(transformers.TrainerCallback):
    def on_epoch_end(self, args, state, *_, **__):
        import shutil
        shutil.rmtree(state.best_model_checkpoint, ignore_errors=True)
trainer = elastic.hf(transformers.Trainer)(
    model, arguments, train_dataset=rows[:1] * 4, eval_dataset=rows[1:], callbacks=[LosesItsFiles()]
)
trainer.train()
trainer.save_model()
"""


def test_campaign_a_rollback_keeps_the_trainers_best_model():
    write_model()
    Path("train.py").write_text(BEST)
    said = run(1, "train.py").finish()
    [best] = Path("outputs/checkpoint/best-model").iterdir()
    assert f"the script's model is ./{best.name}, the best by loss" in said, said
    first = Path("model.safetensors").read_bytes()
    Path("model.safetensors").unlink()
    run(1, "train.py", "--fresh", "--checkpoint.load_step=3").finish()
    assert Path("model.safetensors").read_bytes() == first
    assert f"by its own metric: {best}" in elastic("ckpt ls outputs/checkpoint")
    assert f"the Trainer's best is {best}" in elastic("ckpt to-hf outputs/checkpoint hf")


def test_campaign_the_best_model_and_the_output_dir_reach_a_bucket():
    import boto3
    from moto.server import ThreadedMotoServer

    write_model()
    Path("train.py").write_text(BEST)
    server = ThreadedMotoServer("127.0.0.1", port := free_port(), verbose=False)
    server.start()
    url = f"http://127.0.0.1:{port}"
    keys = {"AWS_ENDPOINT_URL": url, "AWS_REGION": "us-east-1"}
    try:
        bucket = boto3.resource("s3", "us-east-1", endpoint_url=url).create_bucket(Bucket="bucket")
        said = run(1, "train.py", "--checkpoint.folder=s3://bucket/job", **keys).finish()
        stored = {it.key: it.get()["Body"].read() for it in bucket.objects.all()}
    finally:
        server.stop()
    assert "copied to s3://bucket/job/final" in said
    final = {name.removeprefix("job/final/") for name in stored if "/final/" in name}
    assert final == {"config.json", "generation_config.json", "model.safetensors"}
    [best] = [it for it in stored if re.fullmatch(r"job/best-model/.*/model\.safetensors", it)]
    assert "checkpoint-4" not in best and stored[best] == stored["job/final/model.safetensors"]
    assert not [name for name, content in stored.items() if b"planted" in content]


SAVES = """
import elastic, shutil, sys, torch
if "--cleans" in sys.argv:
    shutil.rmtree("out", ignore_errors=True)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loss = lambda model, batch: model(batch).sum()
data = torch.ones(8, 1)
elastic.fit(model, optimizer, data, loss, steps=40, global_batch_size=2, local_batch_size=1)
torch.save(model.state_dict(), "out/model.pt")
"""


def test_a_dry_run_may_open_a_temporary_file_beside_a_model():
    Path("out").mkdir()
    Path("out/model.pt").write_text("trained")
    Path("train.py").write_text(f"import tempfile\ntempfile.TemporaryFile(dir='out')\n{SAVES}")
    assert 'script = "train.py"' in elastic("run --print-job train.py")


def test_campaign_a_dry_run_leaves_the_users_model_alone(cold):
    Path("train.py").write_text(SAVES)
    Path("out").mkdir()
    (model := Path("out/model.pt")).write_text("trained")
    refusal = f"would overwrite or remove {model.absolute()}"
    for command in ("run --print-config", "run --print-job", "plan", "chaos"):
        assert refusal in elastic(f"{command} train.py -- --cleans", 2)

    def rehearse():
        flags = "--nodes 2 --faults kill-worker --checkpoint.command 'touch published'"
        job = Process(ELASTIC, "chaos", "train.py", *shlex.split(flags))
        job.until(lambda: job.child.poll() is not None)
        return job.output()

    assert refusal in rehearse() and model.read_text() == "trained"
    model.unlink()
    for _ in range(2):  # The model of a dry run is not the user's.
        assert "pass    TRAJ-1" in rehearse()
    assert not Path("published").exists()
