"""The script of `elastic init --trainer`: its data against the engine's, and its models."""

import base64
import json
import os
import pickle
import random
import re
import runpy
import shutil
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import peft
import pytest
import tokenizers
import torch
import transformers
from commands import (
    TEMPLATE,
    elastic,
    hub_double,
    result,
    write_model,
    write_records,
    write_tokenizer,
)
from harness import ELASTIC, ROOT
from other_models import MULTIMODAL, TEXT_ONLY, write_other_model

sys.path.append(str(ROOT / "chaos-tests/oracles"))
import chats  # noqa: E402
import prompts  # noqa: E402
import records  # noqa: E402

STEPS = "--max_steps 2 --batch_size 2 --learning_rate 1e-2"


class Built(Exception):
    """Carries the arguments of the script's Trainer."""


@pytest.fixture(autouse=True)
def cache(sandbox: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("script-cache").absolute()))


def trainer_arguments(line: str = "") -> dict[str, Any]:
    """Runs the script until it builds its Trainer, which is a test double."""

    def trainer_double(**arguments: Any) -> None:
        raise Built(arguments)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(Built) as built:
        patch.setattr("elastic.hf", lambda *_, **__: trainer_double)
        patch.setattr(sys, "argv", ["train.py", *line.split()])
        runpy.run_path("trainer/train.py")
    return dict(built.value.args[0])


def examples_of(arguments: dict[str, Any]) -> Counter[records.Example]:
    found: Counter[records.Example] = Counter()
    for row in arguments["train_dataset"]:
        pairs = list(zip(row["input_ids"], row["labels"], strict=True))
        assert all(label in (token, -100) for token, label in pairs)
        mask = [int(label != -100) for _, label in pairs]
        found[tuple(row["input_ids"]), (0, *mask[1:])] += 1
    return found


def decoded(arguments: dict[str, Any]) -> list[str]:
    """The sorted examples, with what is in the loss between «»."""
    tokenizer = arguments["processing_class"]
    return sorted(chats.shown(tokenizer, *example) for example in examples_of(arguments).elements())


def compare_with_the_engine(seeds: range) -> None:
    from elastic._examples import translated

    write_other_model("gpt_neox")
    elastic("init trainer --trainer model")
    templates = list(chats.installed_templates().items())
    equal = 0
    for seed in seeds:
        draw = random.Random(seed)
        name, source = templates[seed % len(templates)]
        form = records.FORMS[seed % len(records.FORMS)]
        chats.tokenizer_for(source).save_pretrained("model")
        if form == "plain":
            rows = [{"prompt": records.text(draw), "completion": "Yes."} for _ in range(4)]
        else:
            drawn = [records.draw_chat(draw, form) for _ in range(4)]
            rows = [records.spell(draw, form, chat, has_parts=False) for chat in drawn]
        data = records.write(rows, draw.choice(records.CONTAINERS))
        length = draw.choice([200, 8192, 8192])
        wanted, error = records.prepare(str(ELASTIC), data, length)
        line = f"--data {data} --max_seq_length {length} --columns template_check="
        if error:
            with pytest.raises(ValueError) as refusal:
                trainer_arguments(line)
            assert str(refusal.value) in translated(error), f"seed={seed}"
        else:
            assert examples_of(trainer_arguments(line)) == wanted, f"seed={seed}: {form}, {name}"
            equal += 1
    assert equal > len(seeds) / 2


def test_the_script_has_the_examples_of_the_engine() -> None:
    compare_with_the_engine(range(8))


def test_campaign_the_script_has_the_examples_of_the_engine() -> None:
    """ELASTIC_CHAT_SEEDS is a range of seeds, as `1000..1200`."""
    seeds = os.environ.get("ELASTIC_CHAT_SEEDS", "8..208")
    compare_with_the_engine(range(*map(int, seeds.split(".."))))


def check_prompts(names: list[str]) -> None:
    def read(data: str, reader: int) -> tuple[Counter[records.Example], str]:
        arguments = trainer_arguments(f"--data {data} --max_seq_length 8192 --reader {reader}")
        notes = Path(arguments["train_dataset"]._folder, "records.txt")
        return examples_of(arguments), notes.read_text()

    write_other_model("gpt_neox")
    elastic("init trainer --trainer model")
    templates = chats.installed_templates()
    counts: Counter[str] = Counter()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transformers.utils.chat_template_utils, "datetime", prompts.CLOCK)
        for name in names or templates:
            print(name)
            counts += prompts.check(name, templates[name], read)
    assert counts["changed"] and counts["kept"], counts


def test_the_script_trains_answers_after_the_prompts_of_a_server() -> None:
    check_prompts(["gemma4_v10"])


def test_campaign_the_script_trains_answers_after_the_prompts_of_a_server() -> None:
    check_prompts([])


def test_a_script_without_a_reader_keeps_that_of_its_job(monkeypatch: pytest.MonkeyPatch) -> None:
    from _elastic import launch
    from elastic import read_examples

    write_tokenizer("model")
    write_records()
    tokenizer = transformers.AutoTokenizer.from_pretrained("model")
    # Since version 5, such a template's answers get a stop token.
    tokenizer.chat_template = "{% for m in messages %}{{ m.content }}{% endfor %}"
    old = read_examples("data.jsonl", tokenizer, reader=4)[0]
    new = read_examples("data.jsonl", tokenizer)[0]
    assert old != new
    for facts, wanted in [(None, new), ("facts; program=1", old), ("facts; reader=5", new)]:
        run = launch.Launch({"job": {"script": "train.py"}}, [], sys.stdout, sys.stderr)
        run.stored = facts and launch.Stored("", facts)
        monkeypatch.setattr(launch, "current", run)
        assert read_examples("data.jsonl", tokenizer)[0] == wanted, facts


def test_a_model_without_a_template_gets_alpacas_prompt(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write_other_model("gpt_neox")
    Path("model/chat_template.jinja").unlink()
    elastic("init trainer --trainer model")
    Path("alpaca.json").write_text('{"instruction": "Add", "input": "1, 2", "output": "3"}')
    wanted, _ = records.prepare(str(ELASTIC), "alpaca.json", 1024)
    assert wanted and examples_of(trainer_arguments("--data alpaca.json")) == wanted
    # The saved tokenizer prompts the model as it was trained.
    arguments = trainer_arguments("--data trainer/data.jsonl")
    question = [{"role": "user", "content": "What is 0 plus 0?"}]
    prompt = arguments["processing_class"].apply_chat_template(question, tokenize=False)
    assert prompt.endswith("### Response:\n")
    assert f"{prompt}«0 plus 0 is 0.</s>»" in decoded(arguments)
    assert "so conversations get Alpaca's prompt" in capsys.readouterr().err
    answer = {"role": "assistant", "content": "0"}
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "add", "arguments": {}}}]}
    for turn in (call, {"role": "tool", "content": "0"}):
        Path("tools.json").write_text(json.dumps({"messages": [*question, turn, answer]}))
        with pytest.raises(ValueError, match="no chat template, and Alpaca's prompt has no"):
            trainer_arguments("--data tools.json")


def test_a_note_says_if_the_tokenizer_differs_from_its_file(
    capsys: pytest.CaptureFixture[str],
) -> None:
    from elastic import read_examples

    write_tokenizer("model")
    write_records(count=1)
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained("model")
    read_examples("data.jsonl", tokenizer)
    assert "tokenizer.json" not in capsys.readouterr().err
    # The classes of transformers 5 replace parts of the file's pipeline.
    tokenizer.backend_tokenizer.normalizer = tokenizers.normalizers.NFKC()
    read_examples("data.jsonl", tokenizer)
    assert "otherwise than model/tokenizer.json" in capsys.readouterr().err


def test_both_paths_hold_out_the_same_whole_records() -> None:
    write_other_model("gpt_neox")
    # It drops earlier answers, so each answer of a chat becomes an example.
    template = TEMPLATE.replace("m.content", "m.content if m.role == 'user' or loop.last")
    Path("model/chat_template.jinja").write_text(template)
    turns = [
        [{"role": role, "content": f"#{n}#" + "." * (n % 3)} for role in ("user", "assistant") * 3]
        for n in range(20)
    ]
    Path("data.jsonl").write_text("".join(json.dumps({"messages": it}) + "\n" for it in turns))
    elastic("init trainer --trainer model --data data.jsonl")

    def chats_in(text: object) -> set[int]:
        return set(map(int, re.findall(r"#(\d+)#", str(text))))

    def split(reader: int) -> list[set[int]]:
        given = trainer_arguments(f"--val_split_fraction 0.2 --reader {reader}")
        parts = given["train_dataset"], given["eval_dataset"]
        assert [len(part) for part in parts] == [48, 12]
        return [chats_in(decoded(given | {"train_dataset": part})) for part in parts]

    trained, held_out = split(reader=6)
    assert held_out == {0, 5, 10, 15} and not trained & held_out
    assert set.intersection(*split(reader=5))
    write_model()
    Path("model/chat_template.jinja").write_text(template)
    line = "finetune model --data data.jsonl --data.val_split_fraction 0.2 --print-examples 99"
    assert chats_in(elastic(line)) == trained


def test_a_model_with_only_a_tekken_file_is_refused_before_it_is_loaded() -> None:
    write_other_model("ministral3")
    for file in ["tokenizer.json", "tokenizer_config.json", "chat_template.jinja"]:
        Path("model", file).unlink()
    Path("model/model.safetensors").write_text("not weights")
    special = [{"rank": 0, "token_str": "<unk>", "is_control": True}]
    encoded = [base64.b64encode(bytes([n])).decode() for n in range(256)]
    words = [{"rank": n, "token_bytes": it, "token_str": None} for n, it in enumerate(encoded)]
    sizes = {"default_vocab_size": 257, "default_num_special_tokens": 1}
    config = sizes | {"pattern": r"\s+|\S+", "num_vocab_tokens": 256, "version": "v7"}
    tekken = {"vocab": words, "special_tokens": special, "config": config}
    Path("model/tekken.json").write_text(json.dumps(tekken))
    elastic("init trainer --trainer model")
    with pytest.raises(ValueError, match="only a tekken.json"):
        trainer_arguments()


def test_init_warns_of_what_the_script_cannot_load() -> None:
    Path("adapter").mkdir()
    Path("adapter/adapter_config.json").write_text("{}")
    said = elastic("init trainer --trainer adapter --data missing.jsonl")
    assert "elastic ckpt to-hf adapter" in said and "missing.jsonl does not exist" in said, said


def test_a_multimodal_checkpoint_gives_its_processors_template_and_its_text_weights() -> None:
    write_other_model("mistral3")
    Path("model/chat_template.jinja").unlink()
    Path("model/chat_template.json").write_text(json.dumps({"chat_template": TEMPLATE}))
    Path("model/processor_config.json").write_text("{}")
    write_records(count=1)
    elastic("init trainer --trainer model --data data.jsonl")
    assert decoded(trainer_arguments()) == ["user:0</s>assistant:«yes</s>»"]
    Path("own.jinja").write_text(TEMPLATE.replace(":", "="))
    assert decoded(trainer_arguments("--chat_template own.jinja")) == [
        "user=0</s>assistant=«yes</s>»"
    ]
    for lora_r in (0, 2):
        model = trainer_arguments(f"--lora_r {lora_r}")["model"]
        trained = [name for name, weight in model.named_parameters() if weight.requires_grad]
        assert trained and all(re.search("language_model|lm_head", name) for name in trained)


def test_text_is_cut_into_sequences_and_records_only_for_pretraining() -> None:
    write_other_model("gpt_neox")
    Path("book.txt").write_text("abcdefghijklmnopqrs\n")
    Path("book.jsonl").write_text('{"body": "abcdefghij"}\n' * 2)
    elastic("init trainer --trainer model")
    pieces = decoded(trainer_arguments("--data book.txt --max_seq_length 8"))
    assert pieces[:2] == ["<s>«abcdefg»", "h«ijklmno»"]
    line = "--data book.jsonl --max_seq_length 8 --columns text=body"
    assert decoded(trainer_arguments(line)) == ["a«bcdefgh»"] * 2
    joined = decoded(trainer_arguments(f"{line} --pretraining"))
    assert joined[:2] == ["<s>«abcdefg»", "d«efghij</s>»"]
    shutil.rmtree("trainer")
    elastic("init trainer --trainer model --from-scratch")
    assert decoded(trainer_arguments(line)) == joined


def test_read_examples_takes_a_hub_dataset_and_names_bad_input(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from elastic import read_examples

    write_tokenizer("model")
    tokenizer = transformers.AutoTokenizer.from_pretrained("model")
    write_records("hub/datasets/some/sums/train.jsonl", 5)
    write_records("hub/datasets/some/sums/test.jsonl", 2)
    with hub_double(Path("hub").absolute()) as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        monkeypatch.setenv("HF_HOME", str(Path("home").absolute()))
        for name in ("HF_HUB_OFFLINE", "HF_HUB_CACHE", "HF_TOKEN"):
            monkeypatch.delenv(name, raising=False)
        data = read_examples("some/sums", tokenizer)
    assert len(data) == 5 and pickle.loads(pickle.dumps(data))[-1] == data[4]
    # A job of a script depends on this order.
    ordered = read_examples("hub/datasets/some/sums", tokenizer, reader=4, cache_folder="own")
    assert [len(ordered[n]["labels"]) for n in range(5)] == [25, 24, 23, 22, 21]
    assert Path("own/prepared").is_dir()
    elastic("data prepare hub/datasets/some/sums --tokenizer byte --out bytes")
    with pytest.raises(ValueError, match="prepared with another tokenizer"):
        read_examples("bytes", tokenizer)
    mistakes: dict[str, dict[str, Any]] = {
        "cannot read the text missing.jsonl": {},
        "reader=99 is unknown": {"reader": 99},
        "^columns has .* write FIELD=COLUMN": {"columns": "question"},
        "max_length must be": {"max_length": 0},
    }
    for cause, arguments in mistakes.items():
        with pytest.raises(ValueError, match=cause):
            read_examples("missing.jsonl", tokenizer, **arguments)


def train_with_the_script(kind: str, lora_r: int) -> None:
    """The script changes the text model, and nothing else."""
    before = write_other_model(kind)
    write_records()
    elastic("init trainer --trainer model --data data.jsonl")
    said = elastic(f"run --standalone 1 trainer/train.py -- {STEPS} --lora_r {lora_r}")
    assert result(said)[0] == 2
    if lora_r:
        base = type(before).from_pretrained("model")
        after = peft.PeftModel.from_pretrained(base, "out/trainer").merge_and_unload()
    else:
        after, report = type(before).from_pretrained("out/trainer", output_loading_info=True)
        assert not any(report.values()), report
    old = before.state_dict()
    changed = [name for name, new in after.state_dict().items() if not torch.equal(new, old[name])]
    assert len(changed) >= 4, changed
    assert not any(re.search("vision|visual|audio|projector", name) for name in changed), changed


def test_the_script_adapts_the_text_model_of_a_multimodal_checkpoint() -> None:
    train_with_the_script("mistral3", lora_r=2)


def test_campaign_every_default_adapter_gets_a_gradient() -> None:
    write_records()
    elastic("init trainer --trainer model")
    for kind in TEXT_ONLY | MULTIMODAL:
        write_other_model(kind, kind)
        for quantize in ("none", "nf4"):
            model = trainer_arguments(f"--model {kind} --lora_r 2 --quantize {quantize}")["model"]
            model.train()(input_ids=torch.arange(20)[None]).logits.square().sum().backward()
            gradients = [it.grad for name, it in model.named_parameters() if "lora_B" in name]
            assert len(gradients) >= 4 and None not in gradients, (kind, quantize)


@pytest.mark.parametrize("kinds", [TEXT_ONLY, MULTIMODAL], ids=["text", "multimodal"])
@pytest.mark.parametrize("lora_r", [0, 2], ids=["full", "lora"])
def test_campaign_the_script_trains_popular_models(
    kinds: dict[str, Any], lora_r: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = {}
    for kind in kinds:
        (tmp_path / kind).mkdir()
        monkeypatch.chdir(tmp_path / kind)
        try:
            train_with_the_script(kind, lora_r)
        except AssertionError as error:
            failures[kind] = str(error)[-2000:]
    assert not failures, "\n".join(f"{kind}: {error}" for kind, error in failures.items())
