"""Chats with images from a job file."""

import base64
import io
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
import transformers
from commands import elastic, result, write_model
from harness import ROOT
from other_models import write_other_model
from PIL import Image
from stock_trl import job_line, job_losses, stock_losses
from test_finetune import check_result, observed  # noqa: F401
from test_journey import AWS, WHEEL, write_program
from test_preferences import NO, SHORT, YES, prepared, said_by, write

# With torchvision in the environment itself, every import of transformers would take longer.
TORCHVISION = Path(sys.prefix, "vision")
IMAGE = {"type": "image"}
AUTO = transformers.AutoModelForImageTextToText
# The model type, and the text that stands for an image.
MARKS = {"llava": "<image>", "qwen3_5": "<|vision_start|><|image_pad|><|vision_end|>"}
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content %}{{ 'MARK' if part.type == 'image' else part.text }}{% endfor %}"
    "{% endif %}</s>{% endfor %}{{ 'assistant:' if add_generation_prompt }}"
)


@pytest.fixture(autouse=True)
def torchvision(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(TORCHVISION), prepend=os.pathsep)
    monkeypatch.setenv("ELASTIC_TEST_COLD", "1")


def with_torchvision(function, *arguments):
    """Calls a function of this module in a process whose transformers has found torchvision."""
    code = f"import test_images as it; print(it.json.dumps(it.{function.__name__}(*{arguments})))"
    path = os.pathsep.join([str(ROOT / "elastic/python/tests"), os.environ["PYTHONPATH"]])
    printed = subprocess.check_output(
        [sys.executable, "-c", code], env=os.environ | {"PYTHONPATH": path}
    )
    return json.loads(printed.splitlines()[-1])


def write_vision_model(kind):
    model = write_other_model(kind)
    tokenizer = transformers.AutoTokenizer.from_pretrained("model")
    tokens = re.findall("<.*?>", MARKS[kind]) + ["<|video_pad|>"]
    tokenizer.add_special_tokens({"additional_special_tokens": tokens})
    ids = tokenizer.convert_tokens_to_ids(tokens)
    parts = {"tokenizer": tokenizer, "chat_template": TEMPLATE.replace("MARK", MARKS[kind])}
    if kind == "llava":
        model.config.image_token_index = ids[0]
        model.config.vision_feature_layer = -1
        processor = transformers.LlavaProcessor(
            transformers.CLIPImageProcessor(),
            patch_size=32,
            num_additional_image_tokens=1,
            vision_feature_select_strategy="default",
            **parts,
        )
    else:
        names = ["vision_start", "image", "vision_end", "video"]
        model.config.update({f"{name}_token_id": at for name, at in zip(names, ids, strict=True)})
        images = transformers.Qwen2VLImageProcessor(patch_size=16, min_pixels=1024, max_pixels=9216)
        videos = transformers.Qwen3VLVideoProcessor()
        processor = transformers.Qwen3VLProcessor(images, video_processor=videos, **parts)
    model.save_pretrained("model")
    processor.save_pretrained("model")


def picture(n):
    return Image.effect_mandelbrot((40 + 20 * (n % 3), 64), (-2, -1, n / 9, 1), 50).convert("RGB")


def write_pictures(count):
    Path("pictures").mkdir()
    for n in range(count):
        picture(n).save(f"pictures/{n}.png")


def question(n):
    """It has no image, one or two."""
    text = {"type": "text", "text": f"What is {n}?"}
    return [said_by("user", [*[IMAGE] * (n % 3), text])], [f"pictures/{n}.png"] * (n % 3)


def records(count, has_pairs):
    found = []
    for n in range(count):
        (prompt, images), answer = question(n + 1), [said_by("assistant", "A set" + "." * n)]
        sides = {"chosen": answer, "rejected": [NO]} if has_pairs else {"completion": answer}
        found.append({"prompt": prompt, "images": images} | sides)
    return found


def stock_losses_with_images(has_pairs):
    rows = [it | {"images": [*map(Image.open, it["images"])]} for it in records(4, has_pairs)]
    return stock_losses("DPO" if has_pairs else "SFT", rows, True, AUTO)


def loads_with_its_processor(folder):
    processor = transformers.AutoProcessor.from_pretrained(folder)
    messages = [said_by("user", [{"type": "image", "image": picture(1)}])]
    options = {"tokenize": True, "return_dict": True, "return_tensors": "pt"}
    inputs = processor.apply_chat_template(messages, **options)
    return "pixel_values" in inputs and bool(AUTO.from_pretrained(folder)(**inputs).logits.any())


@pytest.mark.parametrize("has_pairs", [False, True])
@pytest.mark.parametrize("kind", MARKS)
def test_campaign_the_losses_are_those_of_stock_trl(kind, has_pairs):
    with_torchvision(write_vision_model, kind)
    write_pictures(5)
    write(records(4, has_pairs))
    said = elastic(f"{job_line(True)} --sft.images {'--dpo.enable' * has_pairs}")
    wanted = with_torchvision(stock_losses_with_images, has_pairs)
    assert len(set(wanted)) == 3 and job_losses(said) == pytest.approx(wanted, rel=1e-3, abs=1e-4)


@pytest.mark.parametrize("kind", MARKS)
def test_campaign_the_starter_goes_through_a_kill_and_exports(kind, monkeypatch):
    with_torchvision(write_vision_model, kind)
    write_pictures(17)
    write(records(16, False))
    elastic("init --finetune model --data data.jsonl")
    assert MARKS[kind][-12:] in elastic("run finetune.toml --print-examples 3")
    line = f"run finetune.toml {SHORT}"
    quiet = elastic(f"{line} --standalone 1 --dump-folder quiet")
    monkeypatch.setenv("KILL_AT", "3")
    said = elastic(f"{line} --standalone 2 --min-nodes 2")
    assert Path("killed").exists() and result(said) == result(quiet), said
    assert len(json.loads(Path("quiet/checkpoint/answers.json").read_text())) == 3
    check_result(said, AUTO._model_mapping[type(transformers.AutoConfig.from_pretrained("model"))])
    elastic("ckpt to-hf outputs/finetune merged")
    assert with_torchvision(loads_with_its_processor, "merged")
    # The images are part of the job's data.
    picture(9).save("pictures/1.png")
    longer = line.replace("steps 4", "steps 5")
    assert ", images " in elastic(f"{longer} --standalone 1 --dump-folder quiet", 2)


def test_campaign_a_missing_or_broken_image_is_refused_with_its_record():
    with_torchvision(write_vision_model, "llava")
    write_pictures(5)
    write(records(4, False))
    line, file = f"{job_line(True)} --sft.images", Path("pictures/2.png")
    file.write_bytes(file.read_bytes()[:-99])
    assert re.search("line 2 of .*data.jsonl has an image that cannot be dec", elastic(line, 2))
    file.unlink()
    assert re.search("line 2 of .*data.jsonl has an image .*pictures/2.png", elastic(line, 2))
    assert not Path("outputs/checkpoint").exists()


def test_campaign_a_fleet_gets_the_images(monkeypatch):
    with_torchvision(write_vision_model, "llava")
    write_pictures(17)
    write(records(16, False))
    elastic("init --finetune model --data data.jsonl")
    Path(WHEEL).touch()
    write_program(Path("bin/aws"), AWS)
    monkeypatch.setenv("PATH", str(Path("bin").absolute()), prepend=os.pathsep)
    fleet = "--instance-type g6e.xlarge --nodes 1:2 --price 1 --checkpoint.folder s3://bucket/run"
    elastic(f"init fleet --spot aws --job finetune.toml {fleet} --wheel {WHEEL} --zone us-east-1a")
    script = Path("fleet/up.sh").read_text()
    assert "pictures" in script and "data.jsonl" in script, script
    assert "torchvision" in "".join(it.read_text() for it in Path("fleet").iterdir())


def test_every_form_of_a_chat_gives_the_same_record():
    write_model()
    write_pictures(1)
    png, path = Path("pictures/0.png").read_bytes(), "pictures/0.png"
    url = "data:image/png;base64," + base64.b64encode(png).decode()

    def chat(part):
        return {"messages": [said_by("user", [part, {"type": "text", "text": "Q?"}]), YES]}

    def check(name):
        ((record, (file,), _),) = prepared("--images")
        assert record == {"prompt": chat(IMAGE)["messages"][:1], "completion": [YES]}, name
        assert Path(file).read_bytes() == png, name

    llava = [{"from": "human", "value": "<image>Q?"}, {"from": "gpt", "value": "Yes"}]
    forms = {
        "trl": chat(IMAGE) | {"images": [path]},
        "inline": chat({"type": "image", "image": path}),
        "openai": chat({"type": "image_url", "image_url": {"url": url}}),
        "unmarked": {"messages": [said_by("user", "Q?"), YES], "image": path},
        "llava": {"conversations": llava, "image": path},
    }
    for name, record in forms.items():
        write([record])
        check(name)
    table = pyarrow.Table.from_pylist([forms["unmarked"] | {"image": {"bytes": png, "path": "0"}}])
    pyarrow.parquet.write_table(table, buffer := io.BytesIO())
    Path("data.jsonl").write_bytes(buffer.getvalue())
    check("parquet")
    write([{"instruction": "Where?", "output": "[1, 2]", "image": path}])
    assert prepared("--images")[0][0]["completion"] == [said_by("assistant", "[1, 2]")]
    write([forms["trl"] | {"tools": [{"type": "function", "function": {"name": "add"}}]}])
    assert "it has tools" in prepared("--images")
    write([chat(IMAGE) | {"images": [path, path]}])
    assert "has 2 images, but places for 1" in prepared("--images")
    write([chat({"type": "image_url", "image_url": {"url": "https://example.com/a.png"}})])
    assert "download it" in prepared("--images")
