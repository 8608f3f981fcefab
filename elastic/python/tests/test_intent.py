"""A new job whose settings would not do what they say is refused, with the setting that helps."""

import json
import re
from pathlib import Path

import pytest
from commands import elastic, hub_double, result, write_model, write_records

TUNE = "run --standalone 1 --model.pretrained model --sft.enable --training.dataset_path data.jsonl"
TUNE += " --training.local_batch_size 1"
BRANCH = "--checkpoint.initial_load_path old --checkpoint.initial_load_model_only=false"


@pytest.fixture(autouse=True)
def files(sandbox):
    write_model()
    write_records()
    Path("text.txt").write_text("some text\n" * 400)


def test_a_fine_tune_that_would_hardly_train_or_never_end_is_refused():
    line = f"{TUNE} --training.global_batch_size 4 --training.seq_len 2048 --print-config"
    assert "training.epochs or training.steps" in elastic(line, 2)
    said = elastic(f"{line} --training.epochs 1", 2)
    assert "only 1 update. For 10 updates" in said
    for advice in re.findall(r"add (--\S+(?: 4)?)", said):
        elastic(f"{line} --training.epochs 1 {advice}")


def test_new_data_gets_the_schedule_of_a_new_job_and_a_restart_keeps_it():
    line = f"{TUNE} --sft.no_packing --training.global_batch_size 2 --metrics.log_freq 1 "
    line += "--training.seq_len 64 --training.epochs 1"

    def rates():
        log = Path("outputs/nodes/n1/metrics.jsonl")
        steps = [json.loads(row) for row in log.read_text().splitlines()]
        return [step["lr"] for step in steps if "lr" in step]

    write_records(count=80)
    elastic(line)
    first = rates()
    write_records(count=20)
    finished = result(elastic(f"{line} --job.reconfigure"))
    assert finished[0] == 50 and result(elastic(line)) == finished
    both = rates()
    elastic(f"{line} --fresh")
    assert both == first + rates()[-10:]


def test_settings_without_their_effect_are_refused():
    line = f"{TUNE} --training.steps 2 --print-config"
    assert "remove it" in elastic(f"{line} --lora.r 2 --lora.target_modules q_proj,embed_tokens", 2)
    said = elastic(f"{line} --checkpoint.exclude_from_loading dataloader {BRANCH}", 2)
    assert "exclude train_state" in said
    Path("job.toml").write_text("[lora]\n# r = 8\n")
    assert "[lora] has no effect without lora.r" in elastic(f"{line} job.toml", 2)
    elastic(f"{line} job.toml --lora.r 0")
    Path("job.toml").write_text("[sft]\nmask_prompt = true\n")
    assert "[sft] has no effect without sft.enable" in elastic("run job.toml --print-config", 2)


def test_trained_weights_get_a_rate_for_fine_tuning_unless_a_stored_job_has_another():
    def rate(line):
        said = elastic(f"{line} --print-config")
        return float(re.search(r"(?m)^(?:# )?lr = (\S+)", said)[1])

    line = f"{TUNE} --training.steps 1"
    assert [rate(line), rate(f"{line} --lora.r 2")] == [2e-5, 2e-4]
    assert "\n# lr = " in elastic(f"{line} --print-config")
    assert rate("run --training.dataset_path text.txt --training.seq_len 16") == 8e-4
    first = result(elastic(f"{line} --optimizer.lr 8e-4"))
    assert result(elastic(line)) == first and rate(line) == 8e-4


@pytest.mark.parametrize(
    ("setting", "is_refused"),
    [
        ("optimizer: bitsandbytes.optim.PagedLion", True),
        ("train: {lr_warmup_steps: null}", True),
        ("lora_rank: 64", True),
        ("eval: {evaluate_example: first}\ntrain: {min_lr: 6.0e-05}\naccess_token: x", False),
    ],
)
def test_a_litgpt_file_loses_no_setting_that_matters(setting, is_refused):
    Path("lit.yaml").write_text(f"checkpoint_dir: model\n{setting}\n")
    said = elastic("finetune --config lit.yaml --data data.jsonl --print-config", 2 * is_refused)
    assert ("cannot be carried over" in said) == is_refused


def test_a_torchtitan_file_saves_unless_it_says_otherwise():
    Path("titan.toml").write_text("[training]\nsteps = 3\n")
    said = elastic("run --job.config_file titan.toml --print-config")
    assert re.search(r"\[checkpoint\]\n(#.*\n)*enable = true", said), said


def test_checkpoints_that_cannot_fit_their_disk_are_refused_by_default():
    kept = "--checkpoint.interval 1 --checkpoint.permanent_interval 1"
    said = elastic(f"{TUNE} {kept} --training.steps 1000000000000", 2)
    assert "set checkpoint.keep_latest_k" in said


def test_a_dataset_on_the_hub_is_refused_if_a_word_holds_most_of_it_out(monkeypatch):
    folder = Path("hub/datasets/owner/name")
    folder.mkdir(parents=True)
    (folder / "README.md").write_text(
        "---\nconfigs:\n- {config_name: a, data_files: '*.txt'}\n---\n"
    )
    (folder / "a.txt").write_text("some text\n" * 10)
    (folder / "unit_test_generation.txt").write_text("more text\n" * 100)
    line = "data prepare --out tokens --validation-fraction 0 hf://datasets/owner/name"
    with hub_double(Path("hub")) as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setenv("HF_HOME", "home")
        assert "append #/train" in elastic(line, 2)
        assert "1,100 tokens to train on" in elastic(f"{line}#/train")


def test_a_cached_dataset_with_a_warning_is_taken_offline_only_once_it_was_checked(monkeypatch):
    write_records("hub/datasets/owner/name/a.jsonl", count=20)
    write_records("hub/datasets/owner/name/test.jsonl", count=24)
    Path("hub/datasets/owner/name/README.md").write_text(
        "---\nconfigs:\n- {config_name: a, data_files: '*.jsonl'}\n---\n"
    )
    line = "finetune model --print-examples --training.dataset_cache_folder cache --data owner/name"
    monkeypatch.setenv("HF_HOME", "home")
    with hub_double(Path("hub")) as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        assert "warning: owner/name" in elastic(line)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    elastic(line)
    # 0.6.0 has left no such mark, and only warned of what is now refused.
    (mark,) = Path("cache").glob("**/.sound")
    mark.unlink()
    assert "came with a warning" in elastic(line, 2)


def test_a_restart_and_a_new_job_keep_what_the_weights_mean():
    config = Path("model/config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"tie_word_embeddings": True}))
    line = f"{TUNE} --lora.r 2 --lr_scheduler.total_steps 2 --training.steps"
    assert "so the two are not tied" in elastic(f"{line} 1 --lora.alpha 4")
    assert "from step 1" in elastic(f"{line} 2 --lora.alpha 4")

    later = f"{line} 1 --dump-folder new --checkpoint.initial_load_path outputs/checkpoint"
    elastic(f"{later} --checkpoint.last_save_in_hf")
    (adapter,) = Path("new").glob("**/adapter_config.json")
    assert json.loads(adapter.read_text())["lora_alpha"] == 4
    other = f"{TUNE} --training.steps 1 --dump-folder other --checkpoint.initial_load_path model"
    assert "enable_weight_tying=false" in elastic(f"{other} --checkpoint.initial_load_in_hf", 2)


def test_a_long_example_that_exceeds_the_memory_is_named():
    write_model(max_position_embeddings=4096)
    with Path("data.jsonl").open("a") as file:
        print(json.dumps({"instruction": "x" * 3000, "output": "yes"}), file=file)
    said = elastic(f"{TUNE}000000 --sft.no_packing --training.steps 1", 2)
    assert re.search(r"not enough host memory.*\(line 41 of data.jsonl\)", said), said


def test_campaign_one_long_example_does_not_fill_the_disk_with_padding():
    write_model(max_position_embeddings=100_000)
    write_records(count=60_000)
    with Path("data.jsonl").open("a") as file:
        print(json.dumps({"instruction": "x" * 90_000, "output": "yes"}), file=file)
    said = elastic(f"{TUNE} --sft.no_packing --training.steps 1", 2)
    assert "(line 60001 of data.jsonl), so the prepared data would take 21 GB" in said
