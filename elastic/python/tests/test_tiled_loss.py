"""The loss that the generated script computes in tiles."""

import io
import json
import re
import shutil
import sys
from pathlib import Path

import peft
import pytest
import torch
import transformers
from commands import elastic, printed, result, write_model, write_records, write_tokenizer
from harness import ROOT
from other_models import MULTIMODAL, TEXT_ONLY, write_other_model
from test_finetune import TUNE, observed  # noqa: F401
from test_results import LINE, OMIT
from transformers.loss.loss_utils import ForCausalLMLoss

# Two micro-batches, with 19 and with no labels. Their rows have different lengths.
SPANS = [(17, range(3, 15)), (12, [1, 2, 5, 8, 9, 10, 11]), (6, []), (9, [0])]
ADAPTERS = {
    "all weights": None,
    "layers": {"target_modules": ["q_proj"]},
    "head": {"target_modules": ["q_proj", "lm_head"]},
    "copied head": {"target_modules": ["q_proj"], "modules_to_save": ["lm_head"]},
    "token rows": {"target_modules": ["q_proj"], "trainable_token_indices": [40, 47]},
}
RELEASE = "7d581d30"
QUICK = "--sft.examples_per_step 4 --train.lr_warmup_steps 0 --train.learning_rate 1e-2"
EXTENDED = "the job goes from 2 to 4 steps, and follows the new schedule"


@pytest.fixture
def small_tiles(monkeypatch):
    """Tiles of 8 positions, or of 4 if the head is frozen."""
    from elastic._model import tiles

    monkeypatch.setattr(tiles, "MIN_LOGITS", 0)
    monkeypatch.setattr(tiles, "ALIGNMENT", 4)


def example(length, labelled):
    ids = [40 + 7 * at % 50 for at in range(length)]
    labels = [token if at in labelled else -100 for at, token in enumerate(ids)]
    return {"input_ids": ids, "labels": labels}


def make_trainer(tiles, shard=False, adapter=None, change=None, **arguments):
    """A trainer for one step of SGD, and the list of the logits that its loss gets."""
    import elastic as package

    source = package.Pretrained("model", cache_folder="cache")
    model = source.load()
    if change:
        change(model)
    if adapter:
        torch.manual_seed(0)
        model = peft.get_peft_model(model, peft.LoraConfig(init_lora_weights=False, **adapter))
    seen = []

    def loss(outputs, labels, num_items_in_batch=None):
        seen.append(logits := outputs.logits)
        total = outputs.get("loss")
        if logits is not None:
            total = ForCausalLMLoss(logits, labels, logits.size(-1), num_items_in_batch)
        # A factor reaches the tiles only in the backward pass.
        return 3 * total + (outputs.get("aux_loss") or 0)

    settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 1}
    settings |= {"optim": "sgd", "learning_rate": 1.0, "max_grad_norm": 0, "save_strategy": "no"}
    settings |= {"train_sampling_strategy": "sequential", "label_names": ["labels"]}
    examples = [example(*span) for span in SPANS]
    trainer = package.hf(transformers.Trainer, shard=shard)(
        model=model,
        args=transformers.TrainingArguments("out", use_cpu=True, **settings | arguments),
        train_dataset=examples,
        eval_dataset=examples,
        data_collator=transformers.DataCollatorForSeq2Seq(source.tokenizer),
        compute_loss_func=loss,
    )
    source.tile_loss(trainer, tiles)
    return trainer, seen


def losses_and_gradients(tiles, **options):
    trainer, seen = make_trainer(tiles, **options)
    trained = {name: p for name, p in trainer.model.named_parameters() if p.requires_grad}
    before = {name: weight.detach().clone() for name, weight in trained.items()}
    losses = [trainer.evaluate()["eval_loss"], trainer.train().training_loss]
    assert {logits is None for logits in seen} == {tiles}
    return losses, {name: before[name] - weight.detach() for name, weight in trained.items()}


def assert_tiles_match(tolerance=1e-4, **options):
    losses, gradients = losses_and_gradients(True, **options)
    wanted_losses, wanted = losses_and_gradients(False, **options)
    assert losses == pytest.approx(wanted_losses, rel=tolerance / 10)
    largest = max(gradient.norm() for gradient in wanted.values())
    assert largest > 0.01
    for name, gradient in wanted.items():
        allowed = tolerance * (gradient.norm() + largest / 10)
        assert (gradients[name] - gradient).norm() <= allowed, name


@pytest.mark.usefixtures("small_tiles")
@pytest.mark.parametrize("shard", [False, True])
def test_tiles_give_the_loss_and_gradients_of_a_tied_head_with_a_cap(shard):
    write_model(kind="gemma2", head_dim=16, final_logit_softcapping=2.0)
    assert_tiles_match(shard=shard)


@pytest.mark.usefixtures("small_tiles")
@pytest.mark.parametrize("shard", [False, True])
@pytest.mark.parametrize("kind", [*TEXT_ONLY, *MULTIMODAL])
def test_campaign_tiles_give_the_loss_and_gradients_of_each_model(kind, shard):
    sizes = {"final_logit_softcapping": 2.0} if kind.startswith("gemma") else {}
    sizes |= {"logits_scaling": 3.0} if kind.startswith("granite") else {}
    sizes |= {"output_router_logits": True} if re.search("moe|next", kind) else {}
    write_other_model(kind, **sizes)
    assert_tiles_match(shard=shard)


@pytest.mark.usefixtures("small_tiles")
@pytest.mark.parametrize("shard", [False, True])
@pytest.mark.parametrize("bf16", [False, True])
@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.parametrize("adapter", ADAPTERS)
def test_campaign_tiles_train_each_kind_of_head(adapter, is_tied, bf16, shard):
    write_model(tie_word_embeddings=is_tied)
    assert_tiles_match(0.02 if bf16 else 1e-4, shard=shard, adapter=ADAPTERS[adapter], bf16=bf16)


@pytest.mark.parametrize(
    "edit",
    [
        lambda logits: logits + torch.zeros(264),
        lambda logits: logits.add_(torch.zeros(264)),
        lambda logits: logits.clamp(max=100),
    ],
)
def test_a_model_that_changes_its_logits_otherwise_keeps_them_all(edit, capsys):
    def change(model):
        model.lm_head.register_forward_hook(lambda _, __, logits: edit(logits))

    write_model()
    trainer, seen = make_trainer(None, change=change)
    assert "holds the logits of all tokens" in capsys.readouterr().err
    trainer.evaluate()
    assert seen[0].shape == (4, 17, 264)


def test_predictions_keep_their_logits():
    write_model()
    trainer, _ = make_trainer(True)
    assert trainer.predict(trainer.eval_dataset).predictions.shape == (4, 17, 264)


@pytest.mark.parametrize(
    "facts, is_worker, enable, tiles",
    [
        (None, False, None, True),
        (None, False, False, False),
        ("facts; program=a", False, None, False),
        ("facts; program=a", False, True, True),
        ("facts; tiled_loss=true", False, None, True),
        ("facts; tiled_loss=true", False, False, False),
        ("facts; program=a", True, True, False),
        ("facts; tiled_loss=true", True, False, True),
    ],
)
def test_a_job_keeps_its_choice_and_workers_follow_it(facts, is_worker, enable, tiles, monkeypatch):
    from _elastic import launch
    from elastic._hf.tiled_loss import tile_loss

    write_model()
    trainer, _ = make_trainer(False)
    run = launch.Launch({}, [], sys.stdout, io.StringIO(), worker=is_worker or None)
    run.stored = facts and launch.Stored("", facts)
    monkeypatch.setattr(launch, "current", run)
    tile_loss(trainer, enable)
    assert run.tiles_loss == tiles == ("compute_loss" in vars(trainer))


@pytest.mark.usefixtures("small_tiles")
@pytest.mark.parametrize("kind", ["llama", "gemma2"])
def test_tiles_give_the_gradients_of_token_rows(kind):
    write_model(kind=kind, head_dim=16)
    layers = ["embed_tokens"] if kind == "gemma2" else ["embed_tokens", "lm_head"]
    rows = dict.fromkeys(layers, [47, 40, 3])
    assert_tiles_match(adapter={"target_modules": ["q_proj"], "trainable_token_indices": rows})


@pytest.mark.parametrize("stored", [None, "rows", "true"])
def test_token_rows_never_copy_the_head_and_a_job_that_began_so_is_told(stored, monkeypatch):
    from _elastic import launch
    from elastic._hf.tiled_loss import tile_loss

    write_model(tie_word_embeddings=True)
    trainer, _ = make_trainer(False, adapter=ADAPTERS["token rows"])
    run = launch.Launch({}, [], sys.stdout, io.StringIO())
    run.stored = stored and launch.Stored("", f"facts; tiled_loss={stored}")
    with monkeypatch.context() as patch:
        patch.setattr(launch, "current", run)
        tile_loss(trainer, None)
    with torch.profiler.profile(record_shapes=True) as profile:
        trainer.model(torch.tensor([[40, 41]])).logits.sum().backward()
    made = [it for it in profile.events() if it.name == "aten::index_copy"]
    assert run.splices_rows and not any(it.input_shapes[0][0] == 264 for it in made)
    assert ("rounds differently" in run.stderr.getvalue()) == (stored == "true")


def records_tiles(folder):
    entries = sorted(Path(folder, "checkpoint/ledger").glob("*.json"))
    configurations = [text for path in entries if "script_facts" in (text := path.read_text())]
    return bool(re.search("tiled_loss=(true|rows)", configurations[-1]))


def test_a_stored_job_keeps_its_whole_logits(monkeypatch):
    shutil.unpack_archive(ROOT / "chaos-tests/released/script-finetune.tar.gz")
    monkeypatch.setenv("HF_HUB_CACHE", str(Path("hub").absolute()))
    line = LINE.replace("finetune model", "finetune some/model").replace("ion 0", "ion 0.2")
    said = elastic(f"{line} --train.max_steps 3 --job.reconfigure {OMIT}")
    assert "from step 2" in said and not re.search("experiment|changed|same script", said), said
    assert not records_tiles("out")


def test_a_stored_job_keeps_its_tiles(monkeypatch):
    """The fixture has a hub cache, and `LINE` for two steps in `out`. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/0844922c/scripts.tar.gz")
    monkeypatch.setenv("HF_HUB_CACHE", str(Path("hub").absolute()))
    line = LINE.replace("finetune model", "finetune some/model")
    said = elastic(f"{line} --train.max_steps 3 --job.reconfigure {OMIT}")
    assert "from step 2" in said and not re.search("experiment|changed|same script", said), said
    assert records_tiles("out")


@pytest.mark.parametrize("recipe", ["", "--lora_r 0"])
def test_campaign_a_job_without_tiles_stays_so_and_the_key_selects_it(recipe):
    write_other_model("gemma4", final_logit_softcapping=2.0)

    def train(steps, flags):
        return elastic(f"{TUNE} {recipe} {QUICK} --train.max_steps {steps} {flags}")

    begun = result(train(2, "--out_dir old --sft.tiled_loss=false"))
    shutil.copytree("old/checkpoint", "copy/checkpoint")
    wanted = result(train(4, "--out_dir copy --sft.tiled_loss=false --job.reconfigure"))
    said = train(4, "--out_dir old --job.reconfigure")
    assert "from step 2" in said and result(said) == wanted, said
    assert re.findall("warning: (.*)", said) == [EXTENDED]
    assert result(train(2, "--out_dir new")) != begun
    assert [records_tiles(folder) for folder in ("old", "new")] == [False, True]


@pytest.mark.parametrize("recipe", ["", "--lora_r 0 --precision bf16-mixed", "--quantize bnb.nf4"])
def test_campaign_several_tiles_keep_the_digest_in_rounds_and_through_a_kill(recipe, monkeypatch):
    """This vocabulary gives tiles of 64 positions."""
    sizes = {"vocab_size": 270_000, "hidden_size": 16}
    # The padding token's row is zero, so LoRA would warn if the loss had that token.
    write_other_model("olmo2", tie_word_embeddings=True, pad_token_id=256, **sizes)
    records = [{"instruction": str(n), "output": "a" * (60 + n)} for n in range(20)]
    Path("data.jsonl").write_text("\n".join(map(json.dumps, records)))
    line = f"{TUNE} {recipe} {QUICK} --train.max_steps 3"
    quiet = elastic(f"{line} --out_dir quiet")
    monkeypatch.setenv("KILL_AT", "2")
    rounds = "" if "quantize" in recipe else "--parallelism.fsdp_reshard_after_forward always"
    said = elastic(f"{line} --standalone 2 --min-nodes 2 {rounds}")
    assert "! lost" in said and "warning" not in said and result(said) == result(quiet), said
    assert records_tiles("quiet")


def write_9b(tokens):
    """Qwen3.5-9B without its weights, and examples that are nearly all answer."""
    text = {"hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 32}
    text |= {"num_attention_heads": 16, "num_key_value_heads": 4, "linear_num_value_heads": 32}
    vision = {"out_hidden_size": 4096}
    config = transformers.Qwen3_5Config(text_config=text, vision_config=vision, dtype="bfloat16")
    config.save_pretrained("model")
    write_tokenizer("model")
    records = ({"instruction": chr(97 + n), "output": "a" * (tokens - 20)} for n in range(20))
    Path("data.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))


def plan_on_l40s(arguments):
    said = elastic(f"plan {arguments} --gpu L40S --json", None)
    return json.JSONDecoder().raw_decode(said[said.index("{\n") :])[0]


NINE_B = f"{TUNE} --precision bf16-mixed --train.max_seq_length 8192"


def test_lora_for_qwen3_5_9b_at_8192_tokens_plans_to_fit_an_l40s():
    write_9b(8192)
    Path("job.toml").write_text(printed(NINE_B))
    plan = plan_on_l40s("job.toml")
    needed = plan["device_bytes_per_rank_without_activations"] + plan["estimated_activation_bytes"]
    assert plan["fits"] and plan["parameters"] > 9e9 and 20e9 < needed < 40e9, plan


def test_campaign_a_plan_counts_the_whole_logits_of_the_key_and_of_an_older_script():
    write_9b(8192)
    Path("job.toml").write_text(printed(f"{NINE_B} --sft.tiled_loss=false"))
    shutil.copy(ROOT / f"chaos-tests/released/{RELEASE}/programs/hf_starter.txt", "train.py")
    flags = "--model model --lora_r 8 --precision bfloat16 --max_seq_length 8192"
    Path("script.toml").write_text(f'[job]\nscript = "train.py"\nscript_args = "{flags}"\n')
    for file in ("job.toml", "script.toml"):
        assert plan_on_l40s(file)["estimated_activation_bytes"] > 18 * 248_320 * 8000


def test_a_loss_that_reads_tiled_logits_is_told_how_to_get_them():
    from elastic._hf.tiled_loss import with_cross_entropy

    outputs = transformers.modeling_outputs.CausalLMOutput(loss=torch.ones(()))
    loss = with_cross_entropy(lambda outputs, *_, **__: outputs.logits.sum())
    with pytest.raises(ValueError, match="Pass --tiled_loss false"):
        loss(outputs, torch.zeros(1, 2))


def test_campaign_a_script_whose_loss_reads_the_logits_trains_as_advised():
    write_other_model("olmo2")
    write_records()
    elastic("init trainer --trainer model --data data.jsonl")
    script = Path("trainer/train.py")
    penalty = "total = outputs.loss + outputs.logits.logsumexp(-1).square().mean()"
    script.write_text(script.read_text().replace("total = outputs.loss", penalty))
    line = f"run --standalone 1 {script} -- --max_steps 1 --batch_size 2"
    advice = re.search("Pass (.*) to the script", elastic(f"{line} --out_dir tiled", 3))[1]
    assert result(elastic(f"{line} --out_dir whole {advice}"))[0] == 1


@pytest.mark.parametrize("recomputes", [False, True])
def test_whole_logits_add_to_the_activations_that_are_not_recomputed(recomputes, monkeypatch):
    from elastic._model import dry_run

    with torch.device("meta"):
        model = transformers.Qwen3_5ForCausalLM(transformers.Qwen3_5TextConfig(num_hidden_layers=4))
    args = transformers.TrainingArguments("out", gradient_checkpointing=recomputes)
    estimate = dry_run.activation_bytes(model, args, 8192)
    monkeypatch.setattr(dry_run, "LINEAR_ATTENTION_BYTES", 0)
    assert (estimate == dry_run.activation_bytes(model, args, 8192)) == recomputes
