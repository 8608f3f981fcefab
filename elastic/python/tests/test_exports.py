"""An export gives the logits of the script's live model, or is refused.

Most tests here describe a model and write its checkpoint in this process, as a job's rank 0 does,
because a job for each architecture would take half an hour.
"""

import copy
import json
import re
import shutil
import subprocess
import warnings
from collections import Counter
from pathlib import Path

import peft
import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
import transformers
from architectures import CLASSES, IDS, build, logits
from commands import elastic, write_model, write_records, write_tokenizer
from harness import ELASTIC, ROOT, run
from other_models import write_other_model
from test_results import PEFT_SCRIPT, edit, tensors


def train(model):
    """Moves each weight that has a gradient. An adapter that the model never calls stays at 0."""
    inputs = {"decoder_input_ids": IDS} if model.config.is_encoder_decoder else {}
    torch.manual_seed(1)
    for _ in range(2):
        model.eval()(input_ids=IDS, use_cache=False, **inputs).logits.square().mean().backward()
        for weight in model.parameters():
            if weight.grad is not None and weight.grad.any():
                weight.data += 0.05 * torch.randn_like(weight)
        model.zero_grad()


def save(model, omits, edit=lambda description: description):
    from elastic._model import description, frozen

    trained = [p for p in model.parameters() if p.requires_grad]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(frozen, "are_saved", lambda: not omits)
        described = description.describe(model, trained)
    described |= {"samples": description.samples(model, trained), "tokenizer": {}}
    needed = described.get("adapter", {}).get("tensors", {}).values()
    kept = {it.data_ptr() for name, it in model.state_dict().items() if name in needed}
    weights = frozen.tensors_of(model, trained) if omits else {}
    omitted = {
        name: frozen.checksum(it) for name, it in weights.items() if it.data_ptr() not in kept
    }
    train(model)
    state = {name: it for name, it in model.state_dict().items() if name not in omitted}
    state["train_state"] = {"export": json.dumps(edit(described | {"omitted": omitted}))}
    shutil.rmtree("step-1", ignore_errors=True)
    with warnings.catch_warnings(action="ignore"):
        dcp.save(state, checkpoint_id="step-1", no_dist=True)
    return "step-1"


def outcome(model, path, flags=""):
    """ "matches", "refused: WHY" or "differs: HOW"."""
    shutil.rmtree("result", ignore_errors=True)
    command = [ELASTIC, "ckpt", "to-hf", path, "result", *flags.split()]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        assert done.returncode == 1 and not Path("result").exists(), done.stderr
        return f"refused: {done.stderr.splitlines()[-1]}"
    return compare(model, logits(model))


def compare(model, wanted):
    base = model.get_base_model() if isinstance(model, peft.PeftModel) else model
    try:
        # The engine's merge keeps only Gemma 3's text model.
        is_text = transformers.AutoConfig.from_pretrained("result").model_type == "gemma3_text"
        published = transformers.Gemma3ForCausalLM if is_text else type(base)
        result, report = published.from_pretrained("result", output_loading_info=True)
        gap = (logits(result) - wanted).abs().max() / wanted.abs().max()
    except Exception as error:
        return f"differs: {error!r}"
    if report["missing_keys"]:
        return f"differs: it lacks {min(report['missing_keys'])}"
    return "matches" if gap < 1e-3 else f"differs: by {gap:.2g}"


def name_of(model, module):
    return next(name for name, it in model.named_modules() if it is module)


def lora(model, *, targets=None, **settings):
    """By default on all linear layers, without those whose weights Mamba reads itself."""
    from elastic._pretrained import linear_layers

    head = model.get_output_embeddings()
    layers = [name for name, it in linear_layers(model).items() if it is not head]
    targets = layers + [name_of(model, it) for it in targets or ()]
    torch.manual_seed(0)
    config = peft.LoraConfig(r=2, lora_alpha=6, target_modules=targets, **settings)
    return peft.get_peft_model(model, config)


def on_experts(model):
    stacks = [n for n, p in model.named_parameters() if p.ndim == 3 and ".experts." in n]
    return lora(model, target_parameters=stacks) if stacks else None


def ends(model):
    return [model.get_input_embeddings(), model.get_output_embeddings()]


def with_a_changed_frozen_weight(model):
    """Changes the end of every matrix and stack, which no sample shows."""
    for weight in model.parameters():
        if weight.ndim > 1 and weight.numel() > 16:
            weight.data.view(-1)[-4:] += 1
    return lora(model)


RECIPES = {
    "all weights": lambda model: model,
    "LoRA": lora,
    "LoRA on experts": on_experts,
    "LoRA on the head": lambda model: lora(model, targets=ends(model)[1:]),
    "LoRA on the embedding": lambda model: lora(model, targets=ends(model)[:1]),
    "trained tokens": lambda model: lora(model, trainable_token_indices=[41, 47]),
    "copied embedding and head": lambda model: lora(
        model, modules_to_save=[name_of(model, it) for it in ends(model)]
    ),
    "changed frozen weights": with_a_changed_frozen_weight,
}


def outcomes(kind, recipes=RECIPES):
    """Exports each recipe from a checkpoint, and from the folder that PEFT saves."""
    if not (source := build(kind)):
        return
    shutil.rmtree("model", ignore_errors=True)
    try:
        source.save_pretrained("model")
    except RuntimeError:  # The tiny configuration contradicts a size that only saving reads.
        return
    if not logits(type(source).from_pretrained("model")).allclose(logits(source), atol=1e-4):
        return  # transformers does not load what it has saved.
    for recipe in recipes:
        try:
            model = RECIPES[recipe](type(source).from_pretrained("model"))
            train(model)
        except Exception:  # The model or PEFT does not support this recipe.
            continue
        is_changed = recipe == "changed frozen weights"
        yield recipe, "checkpoint", outcome(model, save(model, omits=not is_changed))
        if recipe == "all weights" and Path("result").exists():
            assert tensors("result").keys() == tensors("model").keys(), kind
        elif recipe != "all weights" and not is_changed:
            shutil.rmtree("adapter", ignore_errors=True)
            model.save_pretrained("adapter")
            yield recipe, "adapter", outcome(model, "adapter")


@pytest.mark.filterwarnings("ignore")
def test_campaign_no_export_of_any_architecture_differs():
    rows = [(kind, *row) for kind in CLASSES for row in outcomes(kind)]
    counts = Counter((recipe, origin, found.partition(":")[0]) for _, recipe, origin, found in rows)
    print(*(f"{count:4} {' | '.join(key)}" for key, count in sorted(counts.items())), sep="\n")
    Path("outcomes.json").write_text(json.dumps(rows, indent=0))
    assert not [row for row in rows if row[-1].startswith("differs")]
    least = {"all weights": 240, "LoRA": 240, "LoRA on experts": 60}
    for recipe in RECIPES:
        assert counts[recipe, "checkpoint", "matches"] >= least.get(recipe, 205), recipe


@pytest.mark.parametrize(
    "kind, recipe",
    [
        ("granitemoe", "all weights"),
        ("hrm_text", "LoRA"),
        ("mellum", "LoRA on experts"),
        ("gpt_oss", "LoRA on experts"),
        ("lfm2", "LoRA on the head"),
        ("lfm2", "trained tokens"),
        ("qwen3_vl_moe", "trained tokens"),
        ("olmoe", "changed frozen weights"),
    ],
)
def test_a_converted_or_tied_model_is_exported(kind, recipe):
    found = {origin: it for _, origin, it in outcomes(kind, [recipe])}
    # An adapter's folder does not say how transformers splits a tensor.
    assert found["checkpoint"] == "matches"
    assert found.get("adapter", "matches").startswith(
        "refused" if kind == "hrm_text" else "matches"
    )


def load(kind="olmo2", tied=False, dtype=torch.float32, **changes):
    write_other_model(kind, tie_word_embeddings=tied)
    return transformers.AutoModelForCausalLM.from_pretrained("model", dtype=dtype, **changes)


def text_model(**changes):
    config = load("qwen3_5").config
    config.update(changes)
    return transformers.AutoModelForCausalLM.from_pretrained("model", config=config)


def edited(edit, **options):
    model = load(**options)
    edit(model)
    return model


def prune(model):
    del model.model.layers[1:]


def resize(model):
    model.resize_token_embeddings(272)


def edit_rows(model):
    model.get_input_embeddings().weight.data[[41, 47]] = 0.5


def untie(model):
    model.lm_head.weight = torch.nn.Parameter(2 * model.lm_head.weight.data)


def tie(model):
    model.lm_head.weight = model.get_input_embeddings().weight


def set_late(model):
    model.config.update({"rms_norm_eps": 0.5, "max_position_embeddings": 99})
    model.config.rope_parameters["rope_theta"] = 3.0
    model.config.update({"hidden_act": "gelu", "attention_bias": True})


FROZEN = "is not that of the model's files"
# The script's model, and what a refusal says if the checkpoint leaves out the frozen weights.
CHANGES = {
    "fewer layers": (lambda: load(num_hidden_layers=1), ""),
    "more layers": (lambda: load("olmoe", num_hidden_layers=3), FROZEN),
    "epsilon": (lambda: load(rms_norm_eps=0.5), ""),
    "rope": (lambda: load(rope_parameters={"rope_type": "default", "rope_theta": 3.0}), ""),
    "routing": (lambda: load("olmoe", num_experts_per_tok=1), ""),
    "text model alone": (lambda: load("qwen3_5"), ""),
    "epsilon of a text model": (lambda: text_model(rms_norm_eps=0.5), ""),
    "keys that are set too late": (lambda: edited(set_late), ""),
    "routing that is set too late": (
        lambda: edited(lambda it: it.config.update({"num_experts_per_tok": 1}), kind="olmoe"),
        "",
    ),
    "a new key": (lambda: edited(lambda it: it.config.update({"is_causal": False})), ""),
    "resized": (lambda: edited(resize), ""),
    "resized and tied": (lambda: edited(resize, tied=True), ""),
    "rows": (lambda: edited(edit_rows), FROZEN),
    "tied rows": (lambda: edited(edit_rows, tied=True), FROZEN),
    "untied": (lambda: edited(untie, tied=True), FROZEN),
    "untied by its key": (lambda: edited(untie, tied=True, tie_word_embeddings=False), FROZEN),
    "tied": (lambda: edited(tie), FROZEN),
}


def check_change(name, has_adapter, omits):
    make, refusal = CHANGES[name]
    model = lora(make()) if has_adapter else make()
    found = outcome(model, save(model, omits))
    # An adapter's base is recognized by the first values of its weights.
    is_refused = refusal and (omits or has_adapter and name == "untied")
    assert refusal in found if is_refused else found == "matches", found


@pytest.mark.parametrize("has_adapter, omits", [(False, False), (True, False), (True, True)])
@pytest.mark.parametrize("name", CHANGES)
def test_campaign_what_a_script_has_changed_is_exported_or_refused(name, has_adapter, omits):
    check_change(name, has_adapter, omits)


@pytest.mark.parametrize("name", ["fewer layers", "keys that are set too late", "rows"])
def test_a_changed_model_is_exported_or_refused(name):
    check_change(name, has_adapter=True, omits=True)
    assert name != "fewer layers" or not any(".layers.1." in it for it in tensors("result"))


def test_a_stored_checkpoint_of_a_changed_model_is_exported(monkeypatch):
    """The fixture's `train.py` wrote `outputs`, and its adapter to `own`. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/0844922c/scripts.tar.gz")
    monkeypatch.setenv("HF_HUB_CACHE", str(Path("hub").absolute()))
    [source] = Path("hub").glob("*/snapshots/*")
    changes = {"num_hidden_layers": 1, "rms_norm_eps": 0.5}
    base = transformers.AutoModelForCausalLM.from_pretrained(source, **changes)
    assert outcome(peft.PeftModel.from_pretrained(base, "own"), "outputs") == "matches"


def test_layers_that_the_configuration_still_has_are_missed():
    model = edited(prune)
    assert "lacks model.layers.1." in outcome(model, save(model, False))
    assert "lacks model.layers.1." in outcome(model, "step-1", "--hf-assets-path model")
    model.config.num_hidden_layers = 1
    model.config.save_pretrained("own")
    assert outcome(model, "step-1", "--hf-assets-path own") == "matches"
    assert outcome(model, save(model, False)) == "matches"


def test_initialized_rows_of_trained_tokens_need_no_frozen_weights():
    model = lora(edited(edit_rows, tied=True), trainable_token_indices=[41, 47])
    assert outcome(model, save(model, True)) == "matches"
    model = lora(edited(edit_rows, tied=True), trainable_token_indices=[41])
    assert FROZEN in outcome(model, save(model, True))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_rounded_frozen_weights_are_the_sources(dtype):
    model = lora(load(dtype=dtype, hidden_act="silu").float())
    for omits in (True, False):
        elastic(f"ckpt to-hf {save(model, omits)} {omits}")
        name = "lm_head.weight"
        assert tensors(str(omits))[name].equal(tensors("model")[name])


def test_a_moved_source_gets_the_jobs_configuration():
    model = lora(load(rms_norm_eps=0.5))
    path = save(model, True)
    Path("model").rename("moved")
    type(model.config).from_pretrained("moved", use_cache=False).save_pretrained("moved")
    assert outcome(model, path, "--hf-assets-path moved") == "matches"


def test_a_job_that_cannot_read_its_sources_configuration_records_its_own():
    model = load(rms_norm_eps=0.5)
    Path("model").rename("elsewhere")
    Path("model").mkdir()
    path = save(model, False)
    Path("elsewhere").rename("model")
    assert outcome(model, path) == "matches"


def test_a_new_classification_head_keeps_its_padding():
    load()
    model = transformers.AutoModelForSequenceClassification.from_pretrained("model", num_labels=3)
    model.config.pad_token_id = int(IDS[0, -1])
    assert outcome(model, save(model, False)) == "matches"
    assert "Olmo2ForSequenceClassification" in Path("result/config.json").read_text()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["gemma3_text", "gpt2", "gpt_oss", "llama", "olmoe", "qwen3"])
def test_campaign_no_key_that_a_script_sets_gives_another_model(kind):
    """Each number and flag is set once before the layers are built, and once after that."""
    source, found = build(kind), {}
    source.save_pretrained("model")
    for key, value in vars(source.config).items():
        other = {bool: not value, int: 1 + (value == 1), float: 0.3}.get(type(value))
        for is_late in (False, True) if other is not None else ():
            try:
                model = type(source).from_pretrained("model", **{} if is_late else {key: other})
                setattr(model.config, key, other)
                train(model)
            except Exception:  # The model does not run with that value.
                continue
            found[key, is_late] = outcome(model, save(model, False))
    differing = {it: how for it, how in found.items() if how.startswith("differs")}
    assert not differing, str(differing)
    assert found.get(("num_hidden_layers", False), "matches") == "matches"
    assert sum(how == "matches" for how in found.values()) > 15


def test_a_checkpoint_without_the_values_of_changed_keys_needs_them():
    def as_released(description):
        new = ("config", "layout", "layers", "lacking", "omitted")
        return {key: value for key, value in description.items() if key not in new}

    model = load(rms_norm_eps=0.5)
    assert "another rms_norm_eps" in outcome(model, save(model, False, as_released))
    model = load(num_hidden_layers=1)
    assert "another num_hidden_layers" in outcome(model, save(model, False, as_released))
    model.config.save_pretrained("own")
    assert outcome(model, "step-1", "--hf-assets-path own") == "matches"


def test_a_checkpoint_without_its_changed_tokenizer_needs_that():
    model = edited(resize)
    write_tokenizer("own")
    for released in ({"has_own_tokens": True}, {"tokenizer": None}):
        path = save(model, False, lambda it, released=released: it | released)
        assert "--hf-assets-path" in outcome(model, path)
        assert outcome(model, path, "--hf-assets-path own") == "matches"


def test_an_adapter_that_is_not_the_trained_model_is_refused():
    path = save(lora(load(rms_norm_eps=0.5)), False)
    assert "another rms_norm_eps" in elastic(f"ckpt to-peft {path} adapter", 1)
    model = lora(load())
    model.base_model.model.model.norm.weight.requires_grad_()
    assert "norm.weight" in elastic(f"ckpt to-peft {save(model, False)} adapter", 1)
    lora(load()).save_pretrained("adapter")
    edit("adapter/adapter_config.json", r=4)
    assert "its scale is unknown" in elastic("ckpt to-hf adapter merged", 1)


def test_experts_that_are_stored_transposed_stay_so():
    """As in the published Qwen3-VL. transformers saves them as it has them."""
    published = type(write_other_model("qwen3_vl_moe", moe_intermediate_size=8))
    stored = tensors("model")
    stored |= {name: it.mT.contiguous() for name, it in stored.items() if ".experts." in name}
    safetensors.torch.save_file(stored, "model/model.safetensors", {"format": "pt"})
    for model in (
        published.from_pretrained("model"),
        on_experts(published.from_pretrained("model")),
    ):
        assert outcome(model, save(model, True)) == "matches"
        assert all(it.shape == stored[name].shape for name, it in tensors("result").items())


def test_square_conv1d_layers_merge_beside_a_linear_head():
    config = {"n_embd": 32, "n_layer": 1, "n_head": 2, "tie_word_embeddings": False}
    published = transformers.OpenAIGPTLMHeadModel
    published(transformers.OpenAIGPTConfig(vocab_size=264, **config)).save_pretrained("model")
    model = published.from_pretrained("model")
    model = lora(model, targets=[model.lm_head])
    assert outcome(model, save(model, True)) == "matches"


def test_a_job_records_its_configuration_and_the_checksums_of_its_frozen_weights():
    published = type(write_other_model("olmoe"))
    setup = "model = peft.get_peft_model(model, peft.LoraConfig(target_modules=['q_proj']))"
    script = PEFT_SCRIPT.format(setup=setup, shard=True)
    Path("train.py").write_text(script.replace('("model")', '("model", num_hidden_layers=1)'))
    run(1, "train.py").finish()
    model = published.from_pretrained("model", num_hidden_layers=1)
    assert outcome(peft.PeftModel.from_pretrained(model, "own"), "outputs") == "matches"
    assert "had another num_hidden_layers" in elastic("ckpt to-peft outputs adapter", 1)
    stored = tensors("model")
    stored["model.layers.0.mlp.experts.3.up_proj.weight"][-1, -1] += 1
    safetensors.torch.save_file(stored, "model/model.safetensors", {"format": "pt"})
    assert f"experts.gate_up_proj {FROZEN}" in elastic("ckpt to-hf outputs merged", 1)


ADDS_TOKENS = """
import elastic, transformers
source = elastic.Pretrained("model")
model = source.load()
tokenizer = transformers.AutoTokenizer.from_pretrained("model")
tokenizer.add_special_tokens({"pad_token": "<yes>"})
examples = elastic.read_examples("data.jsonl", tokenizer)
arguments = transformers.TrainingArguments("out", max_steps=1, per_device_train_batch_size=1)
trainer = elastic.hf(transformers.Trainer, devices=1)
trainer = trainer(model, arguments, train_dataset=examples, processing_class=tokenizer)
trainer.train()
tokenizer.save_pretrained("own")
source.save(trainer, "result")
"""


def test_campaign_an_export_has_the_scripts_tokens():
    write_other_model("olmo2")
    write_records()
    Path("train.py").write_text(ADDS_TOKENS)
    eos = transformers.AutoTokenizer.from_pretrained("model").eos_token
    Path("model/special_tokens_map.json").write_text(json.dumps({"pad_token": eos}))
    run(1, "train.py").finish()
    assert transformers.AutoTokenizer.from_pretrained("result").pad_token == "<yes>"
    for folder, flags in [("first", ""), ("second", "--hf-assets-path own")]:
        assert "warning" not in elastic(f"ckpt to-hf outputs {folder} {flags}")
        assert len(transformers.AutoTokenizer.from_pretrained(folder).tokenize("<yes>")) == 1


CHAT_TEMPLATE = "{% for m in messages %}{{ m.content }}<end>{% endfor %}"
# It continues an adapter, whose tokenizer is not that of the base model.
OWN_LOOP = """
import elastic, peft, torch, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained("first")
model = transformers.AutoModelForCausalLM.from_pretrained("model")
model.generation_config.eos_token_id = [257, 258]
model = peft.PeftModel.from_pretrained(model, "first", is_trainable=True)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loss = lambda model, ids: model(input_ids=ids, labels=ids).loss
data = [torch.tensor([40, 41, 258])] * 4
elastic.fit(model, optimizer, data, loss, steps=1, global_batch_size=2, local_batch_size=2)
"""


def assert_has_the_jobs_tokens(folder):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    assert tokenizer.chat_template == CHAT_TEMPLATE and tokenizer.tokenize("<end>") == ["<end>"]
    assert transformers.GenerationConfig.from_pretrained(folder).eos_token_id == [257, 258]


def test_campaign_the_exports_of_a_continued_adapter_have_its_tokenizer():
    write_model()
    lora(transformers.AutoModelForCausalLM.from_pretrained("model")).save_pretrained("first")
    tokenizer = transformers.AutoTokenizer.from_pretrained("model", chat_template=CHAT_TEMPLATE)
    tokenizer.add_tokens(["<end>"])
    tokenizer.save_pretrained("first")
    Path("train.py").write_text(OWN_LOOP)
    run(1, "train.py").finish()
    for command in ("to-hf", "to-peft"):
        elastic(f"ckpt {command} outputs {command}")
        assert_has_the_jobs_tokens(command)


def test_a_stored_checkpoint_keeps_its_tokenizer_although_its_source_has_moved():
    """The test above wrote the fixture. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/script-tokenizer.tar.gz")
    elastic("ckpt to-hf step-1 result --hf-assets-path model")
    assert_has_the_jobs_tokens("result")


LORA = {"target_modules": ["q_proj", "lm_head"]}
TOKENS = {"trainable_token_indices": [41, 47]}
# What the messages and the manual send to PEFT.
FOR_PEFT = {
    "head": peft.LoraConfig(**LORA),
    "embedding": peft.LoraConfig(target_modules=["embed_tokens"]),
    "both": peft.LoraConfig(target_modules=["embed_tokens"], ensure_weight_tying=True),
    "tokens": peft.LoraConfig(target_modules=["q_proj"], **TOKENS),
    "copy": peft.LoraConfig(target_modules=["q_proj"], modules_to_save=["embed_tokens"]),
    "dora and tokens": peft.LoraConfig(target_modules=["q_proj"], **TOKENS, use_dora=True),
    "pissa": peft.LoraConfig(target_modules=["q_proj"], init_lora_weights="pissa"),
    "olora": peft.LoraConfig(target_modules=["q_proj"], init_lora_weights="olora"),
    "replication": peft.LoraConfig(**LORA, layer_replication=[(0, 2), (0, 1)]),
    "bias": peft.LoraConfig(target_modules=["q_proj"], lora_bias=True),
    "alora": peft.LoraConfig(**LORA, alora_invocation_tokens=[44], task_type="CAUSAL_LM"),
    "ia3": peft.IA3Config(**LORA, feedforward_modules=[]),
    "loha": peft.LoHaConfig(**LORA),
    "prompt": peft.PromptTuningConfig(num_virtual_tokens=3, task_type="CAUSAL_LM"),
}


def merge_as_advised(name, tied):
    model = peft.get_peft_model(load(tied=tied), copy.deepcopy(FOR_PEFT[name]))
    train(model)
    wanted, base = logits(model), model.get_base_model()
    page = (ROOT / "docs/reference/models.md").read_text().partition("# Merging with PEFT")[2]
    code = re.search("```python\n(.*?)```", page, re.DOTALL)[1].replace('"merged"', '"result"')
    try:
        exec(code, {"model": model})
    except (AttributeError, NotImplementedError, RuntimeError, ValueError):
        return "refused"
    return compare(base, wanted)


def test_the_advice_for_a_merge_with_peft_unties_the_head():
    assert merge_as_advised("head", tied=True) == "matches"


@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("name", FOR_PEFT)
def test_campaign_the_advice_for_a_merge_with_peft_gives_the_model_or_fails(name, tied):
    has_no_merge = name in ("bias", "alora", "prompt")
    assert merge_as_advised(name, tied) == ("refused" if has_no_merge else "matches")
