"""Runs the frozen copies of 0.6.0's Python examples, and of the programs in its manual.

The group "docs" also has whole programs for what the reference shows only in fragments. The copies
end in .txt, so that formatters leave them alone.
"""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

from driver import HERE, SITE, SNAPSHOT, Elastic

PROGRAMS = SNAPSHOT / "programs"
RUN = "run train.py --standalone=1 --summary=summary.json"
SHORT = f"{RUN} --training.steps=2"
SMALL = "--training.global_batch_size=1 --training.local_batch_size=1"
# What the documentation's fragments leave to the reader.
MODEL = """
import elastic, torch
from transformers import AutoModelForCausalLM
name, data = "openai-community/gpt2", torch.load("tokens.pt")
model, held_out = AutoModelForCausalLM.from_pretrained(name), data[:2, None]
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-7)
loss = lambda model, ids: (model(ids, labels=ids).loss, ids.numel())
"""
TRAINER = """
import datasets, elastic
from trl import SFTConfig, SFTTrainer
model, data = "openai-community/gpt2", datasets.Dataset.from_dict({"text": ["1 + 2"] * 8})
args = SFTConfig("out", max_steps=2, per_device_train_batch_size=1, use_cpu=True, bf16=False)
"""
LOOP = """
import elastic, torch
from transformers import AutoModelForCausalLM
model = AutoModelForCausalLM.from_pretrained("openai-community/gpt2")
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)
rows = [{"input_ids": row, "labels": row} for row in torch.load("tokens.pt")]
loader, ema = torch.utils.data.DataLoader(rows), torch.nn.Linear(1, 1)
"""
CHATS = """
import atexit, elastic, json, pathlib, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained("openai-community/gpt2")
tokenizer.chat_template = "{% for turn in messages %}{{ turn.content }} <eos> {% endfor %}"
turns = [{"role": "user", "content": "1 + 2 ="}, {"role": "assistant", "content": "3"}]
pathlib.Path("chats.jsonl").write_text(json.dumps({"messages": turns}))
atexit.register(lambda: print(data[0]))
"""
SUMS = """
import elastic, torch
model, data = torch.nn.Linear(2, 1), torch.linspace(0, 1, 5000).view(-1, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)
loss = lambda model, batch: (model(batch) - batch.sum(1, keepdim=True)).square().mean()
"""
ADAPTED = """
import peft, transformers
model = transformers.AutoModelForCausalLM.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["lm_head"]))
"""
NO_SLEEP = """
import time
time.sleep = lambda seconds: None
"""
ELIDED = "model, optimizer, data, loss, steps=9, global_batch_size=1, local_batch_size=1"
# Without their dependencies, which would bring a second PyTorch.
FROM_PYPI = {
    "lightning": "lightning==2.6.6 lightning-utilities torchmetrics",
    "torchtitan": "torchtitan==0.2.2 torchdata tyro typeguard docstring-parser "
    "tensorboard protobuf absl-py",
}


@dataclass
class Program:
    # The arguments of `elastic`, or None for plain Python.
    command: str | None = SHORT
    final_step: int | None = 2
    writes: str = ""
    prints: str = ""
    preamble: str = ""


GROUPS = {
    "examples": {
        "train": Program(writes="model.pt"),
        "gpt2": Program(f"{RUN} -- --steps=2", writes="outputs/gpt2/model.safetensors"),
        "gpt2_accelerator": Program(writes="checkpoint-epoch-0/model.safetensors"),
        "hf_starter": Program(
            f"{RUN} -- --model=openai-community/gpt2 --data=text.txt --max_seq_length=16 "
            "--batch_size=2 --max_steps=2",
            writes="out/trainer/model.safetensors",
        ),
        "nanogpt": Program(writes="ckpt.pt", prints="step 0: val loss"),
        "sft": Program(RUN, 4, writes="outputs/sft/model.safetensors"),
        "torchrun_ddp": Program(
            "torchrun --standalone --nproc-per-node=2 train.py --steps=10",
            None,
            prints="step 10 on 2 ranks",
        ),
        "torchrun_accelerate": Program(
            "torchrun --standalone train.py", None, prints="step 300 on 1 ranks"
        ),
    },
    "docs": {
        "elastic_fit": Program(f"{SHORT} {SMALL}", writes="out/model.safetensors"),
        "early_stopping": Program(f"{RUN} --validation.freq=2", preamble=MODEL),
        "sharding_a_pytorch_model": Program(
            f"{SHORT} {SMALL}", writes="out/model.safetensors", preamble=MODEL
        ),
        "your_own_loop": Program(
            f"{RUN} --training.steps=100 {SMALL}",
            100,
            writes="step-100/model.safetensors",
            preamble=MODEL,
        ),
        "transformers_and_trl": Program(RUN, writes="out/model.safetensors", preamble=TRAINER),
        "accelerate": Program(RUN, 3, writes="epoch-2/model.safetensors", preamble=LOOP),
        "reading_data": Program(
            None, None, prints="'labels': [-100, -100, -100, -100, -100, 6, 0]", preamble=CHATS
        ),
        "variables_of_one_process": Program(None, None, preamble="import elastic\n"),
        "inspect_and_convert": Program(None, None, prints="torch.Size([256, 16])"),
    },
    "guides": {
        "accelerate_change_the_script": Program(writes="out/model.safetensors"),
        "own_loop_change_the_script": Program(writes="model.pt"),
        "own_loop_run_your_own_code_between_steps": Program(
            f"{RUN} --training.steps=500", 500, writes="step-500.pt", preamble=SUMS
        ),
        "trainer_change_the_script": Program(RUN, 40, writes="out/adapter_model.safetensors"),
        "torchrun_make_the_script_resume": Program(
            "torchrun --standalone train.py", None, prints="saved step 600", preamble=NO_SLEEP
        ),
        "torchrun_tensor_parallel": Program(
            "torchrun --standalone --nproc-per-node=2 train.py two-heads --steps=2 --save-every=2",
            None,
            writes="out/model.safetensors",
            prints="saved step 2 on 1 nodes",
        ),
        "merging_with_peft": Program(None, None, "merged/model.safetensors", preamble=ADAPTED),
        # A random model may earn no reward, and then has a loss of zero.
        "grpo": Program(
            RUN, None, writes="outputs/grpo/adapter_model.safetensors", prints="mean rewards: 0."
        ),
    },
    "compile": {"compiled": Program()},
    "diffusers": {"flux": Program()},
    "lightning": {"lightning_module": Program(writes="autoencoder.pt")},
    "torchtitan": {"torchtitan_llama": Program(f"{SHORT} {SMALL}")},
}


def check(elastic: Elastic, groups: list[str]) -> None:
    stored = {file.stem for file in PROGRAMS.iterdir()}
    if odd := stored ^ {name for group in GROUPS.values() for name in group}:
        sys.exit(f"these programs are not both stored and listed in GROUPS: {sorted(odd)}")
    inputs = elastic.within("inputs")
    inputs.python(str(HERE / "program_inputs.py"))
    for group in groups or GROUPS:
        if group in FROM_PYPI:
            pip = f"-m pip install --quiet --no-deps --no-compile --target={SITE}"
            elastic.python(*pip.split(), *FROM_PYPI[group].split())
        for name, program in GROUPS[group].items():
            print(name, file=sys.stderr)
            own = elastic.within(f"programs/{name}")
            for given in inputs.folder.iterdir():
                (own.folder / given.name).symlink_to(given)
            run(own, program, (PROGRAMS / f"{name}.txt").read_text())


def record(source: Path) -> None:
    """Stores the programs of a checkout. One from the documentation is named by its heading."""
    files = [*source.glob("examples/python/*.py"), *source.glob("elastic/src/command/init/*.py")]
    found = [(file.stem, file.read_text()) for file in files if not file.stem.endswith("_plain")]
    starter = source / "elastic/python/package/_elastic/scripts/finetune.py"
    found.append(("hf_starter", starter.read_text()))
    for page in (*source.glob("*.md"), *source.glob("docs/**/*.md")):
        # That page has signatures and fragments.
        if page.name != "python-api.md":
            found += programs_in(page)
    assert len(dict(found)) == len(found), "two programs have the same name"
    for name, code in found:
        (PROGRAMS / f"{name}.txt").write_text(code)


def programs_in(page: Path) -> list[tuple[str, str]]:
    """A guide shows a stock script, and then its changes as a diff. The guides share headings."""
    prefix = f"{page.stem} " if page.parent.name == "guides" else ""
    found: list[tuple[str, str]] = []
    name, parts = page.stem, r"^#+ ([^\n]*)|^```(\w*)\n(.*?)^```"
    for heading, language, code in re.findall(parts, page.read_text(), re.M | re.S):
        name = re.sub(r"\W+", "_", prefix + heading.lower()) if heading else name
        # Some only load an export with another library, or leave out whole lines.
        is_partial = "from transformers import pipeline" in code or "\n...\n" in code
        if language == "python" and not is_partial:
            found.append((name, code))
        elif language == "diff" and prefix and found:
            found.append((name, patched(found.pop()[1], code)))
    return found


def patched(script: str, diff: str) -> str:
    for hunk in diff.split("@@\n"):
        lines = hunk.splitlines(keepends=True)
        old = "".join(line[1:] for line in lines if line[0] != "+")
        new = "".join(line[1:] for line in lines if line[0] != "-")
        assert script.count(old) == 1, f"the script must have this exactly once:\n{old}"
        script = script.replace(old, new)
    return script


def run(elastic: Elastic, program: Program, code: str) -> None:
    script = program.preamble + code.replace("fit(...", f"fit({ELIDED}")
    (elastic.folder / "train.py").write_text(script)
    if program.command:
        output = elastic(*program.command.split())
    else:
        elastic(*elastic.new_job(1), "--training.steps=4", "--dump-folder=outputs/tiny")
        output = elastic.python("train.py")
    assert program.prints in output, f"it did not print {program.prints!r}:\n{output}"
    assert (elastic.folder / program.writes).exists(), f"it did not write {program.writes}"
    if program.final_step:
        summary = elastic.read("summary.json")
        assert summary["final_step"] == program.final_step and summary["final_loss"] > 0, summary
