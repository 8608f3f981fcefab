"""DPO from a job file."""

import json
import re
from pathlib import Path

import peft
import pytest
import safetensors.torch
import tomllib
import torch
from commands import AUTO, TEMPLATE, elastic, result, write_model
from stock_trl import job_line, job_losses, stock_losses
from test_finetune import observed, result_folder  # noqa: F401

SHORT = "--training.steps 4 --training.global_batch_size 4 --sft.val_split_fraction 0.25"
SHORT += " --optimizer.lr 1e-2 --lr_scheduler.warmup_steps 0"


def said_by(role, text):
    return {"role": role, "content": text}


def pair(n):
    return {
        "prompt": [said_by("user", f"Is {n} a number{'?' * n}")],
        "chosen": [said_by("assistant", f"Yes, {n} is.")],
        "rejected": [said_by("assistant", "No" + "." * n)],
    }


def write(records, name="data.jsonl"):
    Path(name).write_text("".join(json.dumps(it) + "\n" for it in records))


def check_losses(has_lora, loss_type):
    write_model()
    rows = [*map(pair, range(4))]
    write(rows)
    said = elastic(f"{job_line(has_lora)} --dpo.enable --dpo.beta 0.3 --dpo.loss_type {loss_type}")
    wanted = stock_losses("DPO", rows, has_lora, beta=0.3, loss_type=loss_type.split(","))
    assert len(set(wanted)) == 3 and job_losses(said) == pytest.approx(wanted, rel=1e-3, abs=1e-4)


def test_the_losses_are_those_of_stock_trl():
    check_losses(True, "sigmoid")


@pytest.mark.parametrize("loss_type", ["sigmoid", "ipo", "hinge,sft"])
@pytest.mark.parametrize("has_lora", [True, False])
def test_campaign_other_losses_and_all_weights_agree_too(has_lora, loss_type):
    check_losses(has_lora, loss_type)


@pytest.mark.parametrize("recipe", ["", "--quantize.base nf4", "all"])
def test_campaign_the_starter_goes_through_a_kill(recipe, monkeypatch):
    write_model()
    write(map(pair, range(16)))
    assert "preference pairs" in elastic("init --finetune model --data data.jsonl")
    if recipe == "all":
        recipe, starter = "", Path("dpo.toml").read_text()
        Path("dpo.toml").write_text(re.sub(r"(?s)\[lora].*?\n\n", "", starter))
    line = f"run dpo.toml {SHORT} {recipe}"
    quiet = elastic(f"{line} --standalone 1 --dump-folder quiet")
    assert "validation loss 0.69315 before training" in quiet, quiet
    assert "step 3 ranks 100% of 4 held-out pairs rightly" in quiet, quiet
    assert "Warning" not in quiet and "warning" not in quiet and "eval_loss" not in quiet, quiet
    monkeypatch.setenv("KILL_AT", "3")
    said = elastic(f"{line} --standalone 2 --min-nodes 2")
    assert Path("killed").exists() and "! lost" in said, said
    assert result(said) == result(quiet)
    answers = json.loads(Path("outputs/dpo/checkpoint/answers.json").read_text())
    assert [it["expected"][:4] for it in answers] == ["Yes,"] * 3
    assert not (result_folder(said) / "answers.json").exists()
    # The model that the job starts from is its reference too.
    write_model(initializer_range=0.1)
    longer = f"{line} --training.epochs 2"
    assert "weights" in elastic(f"{longer} --standalone 1 --dump-folder quiet", 2)


def test_campaign_dpo_starts_from_the_adapter_of_an_earlier_job():
    write_model()
    write([{"messages": it["prompt"] + it["chosen"]} for it in map(pair, range(16))], "chats.jsonl")
    write(map(pair, range(16)))
    elastic("init --finetune model --data chats.jsonl")
    elastic(f"run finetune.toml --standalone 1 {SHORT}")
    elastic("ckpt to-hf outputs/finetune tuned --export-dtype float32")
    elastic("init --finetune outputs/finetune --data data.jsonl")
    assert "in the loss" in elastic("run dpo.toml --print-examples 1")
    elastic("plan dpo.toml --instance-type g6e.xlarge --price 1")
    assert not Path("outputs/dpo").exists()
    second = result_folder(elastic(f"run dpo.toml --standalone 1 {SHORT}"))
    elastic("ckpt to-hf outputs/dpo merged --export-dtype float32")
    wanted = peft.PeftModel.from_pretrained(AUTO.from_pretrained("tuned"), second)
    found = safetensors.torch.load_file("merged/model.safetensors")
    torch.testing.assert_close(found, wanted.merge_and_unload().state_dict())


QUESTION, YES, NO = said_by("user", "Q?"), said_by("assistant", "Yes"), said_by("assistant", "No")
SHARED = [{"from": "human", "value": "Q?"}]
FORMS = {
    "explicit": {"prompt": [QUESTION], "chosen": [YES], "rejected": [NO]},
    "implicit": {"chosen": [QUESTION, YES], "rejected": [QUESTION, NO]},
    "ultrafeedback": {"prompt": "Q?", "chosen": [QUESTION, YES], "rejected": [QUESTION, NO]},
    "text": {"prompt": "Q?", "chosen": "Yes", "rejected": "No"},
    "orca": {"system": "", "question": "Q?", "chosen": "Yes", "rejected": "No"},
    "alpaca": {"instruction": "Q?", "input": "", "chosen": "Yes", "rejected": "No"},
    "sharegpt": {
        "conversations": SHARED,
        "chosen": {"from": "gpt", "value": "Yes"},
        "rejected": {"from": "gpt", "value": "No"},
    },
    "openai": {
        "input": {"messages": [QUESTION]},
        "preferred_output": [YES],
        "non_preferred_output": [NO],
    },
}


def prepared(*flags):
    """The records that the binary writes for TRL, or its error."""
    line = f"data examples --tokenizer model --data data.jsonl --max-length 99 {' '.join(flags)}"
    answer = json.loads(re.search(r"(?m)^\{.*", elastic(line, None))[0])
    if "error" in answer:
        return answer["error"]
    return [*map(json.loads, Path(answer["folder"], "train.jsonl").read_text().splitlines())]


def test_every_form_of_a_pair_gives_the_same_record():
    write_model()
    for name, record in FORMS.items():
        write([record])
        assert [line[0] for line in prepared("--pairs")] == [FORMS["explicit"]], name
        elastic(f"init {name} --finetune model --data data.jsonl")
        assert tomllib.loads(Path(name, "dpo.toml").read_text())["dpo"]["enable"], name
    formatted = {"prompt": "user:Q?</s>assistant:", "chosen": "Yes", "rejected": "No"}
    write([formatted])
    assert prepared("--pairs")[0][0] == formatted
    write([{"chosen": [QUESTION, YES] * 2, "rejected": [QUESTION, NO] * 2}])
    assert "would put into the loss" in prepared("--pairs")
    write([FORMS["explicit"], {"prompt": [QUESTION], "chosen": [YES]}])
    assert re.search('line 2.*no "rejected" answer', prepared("--pairs"))
    write([FORMS["explicit"], {"chosen": [QUESTION, YES], "rejected": [said_by("user", "?"), NO]}])
    assert re.search("line 2.*not two answers to the same prompt", prepared("--pairs"))


def test_tool_calls_are_spelled_as_the_template_takes_them():
    write_model()
    call = "{{ '' + m.tool_calls[0].function.arguments if m.tool_calls else m.content }}"
    Path("model/chat_template.jinja").write_text(TEMPLATE.replace("{{ m.content }}", call))
    calls = [{"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}]
    write([FORMS["explicit"] | {"chosen": [{"role": "assistant", "tool_calls": calls}]}])
    ((record, *_),) = prepared("--pairs", "--columns template_check=")
    assert json.loads(record["chosen"][0]["tool_calls"][0]["function"]["arguments"]) == {"a": 1}


def test_records_with_an_answer_train_as_before_unless_dpo_is_asked_for():
    write_model()
    write([FORMS["ultrafeedback"] | {"messages": [QUESTION, YES]}])
    assert "add --dpo" in elastic("init --finetune model --data data.jsonl")
    assert "dpo" not in tomllib.loads(Path("finetune.toml").read_text())
    elastic("init --finetune model --data data.jsonl --dpo")
    assert "trl" in Path("requirements.txt").read_text().split()


def test_campaign_bad_settings_are_refused_before_training():
    write_model()
    write(map(pair, range(4)))
    line = f"{job_line(True)} --dpo.enable"
    assert "no loss type 'sigmod', but sigmoid" in elastic(f"{line} --dpo.loss_type sigmod", 2)
    assert "dpo.enable" in elastic(f"{job_line(True)} --dpo.beta 0.2", 2)
    write([pair(1), {"chosen": "a b", "rejected": "a c"}])
    assert "is plain text: use one form" in elastic(line, 2)
    assert not Path("outputs/checkpoint").exists()
