"""Checks that each text of a record reaches the prompt or the answer, or that a refusal names it.

columns.py ELASTIC FIRST..END

The seeds take the forms in turn, and draw a container, further columns and the texts. Each mapping
that elastic advises is tried, and must have the effect that it promises.
"""

import contextlib
import json
import random
import re
import subprocess
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from records import CONTAINERS, Record, write

# A column is `name:shape`, and plain text without a shape. Those after `>` are answers, and those
# after `!` are rejected answers.
FORMS = [
    # LLaMA-Factory 0.9: data/parser.py, data/converter.py and dataset_info.json.
    "conversations:asking > chosen:message ! rejected:message",
    "messages:chat images:media",
    "system_prompt question > response",
    "system history:pairs instruction input > output",
    "system conversations:chat",
    "conversation:chat",
    "messages:chat videos:media audios:media",
    "conversations:asking images:media > chosen:message ! rejected:message",
    "instruction input > chosen ! rejected",
    "question image:media > chosen ! rejected",
    "> chosen_messages:chat ! rejected_messages:chat",
    "messages:chat label:flag",
    "instruction kto_tag:flag > output",
    "input > target",
    "content > summary",
    "prompt > text",
    # Axolotl 0.21: prompt_tokenizers.py and prompt_strategies.
    "instruction input > output reflection corrected",
    "instruction input > response",
    "INSTRUCTION > RESPONSE",
    "question choices:list > solution explanation",
    "context question > answer",
    "article question > answer",
    "article > summary",
    "message_1 > message_2",
    "prompt > generation",
    "instruction > answer critiques revision",
    "system question > chosen ! rejected",
    "system input > chosen ! rejected",
    "system instruction > chosen_response ! rejected_response",
    "messages:asking > chosen:message ! rejected:message",
    "messages:asking > chosen:reply ! rejected:reply",
    "messages:asking > chosen ! rejected",
    "system question label:flag > completion",
    # TRL 1.21: data_utils.py and sft_trainer.py.
    "> text",
    "prompt > completion",
    "prompt:asking > completion:reply",
    "prompt:asking image:media > completion:reply",
    "prompt label:flag > completion",
    "prompt > chosen ! rejected",
    "prompt:asking > chosen:reply ! rejected:reply",
    "> chosen ! rejected",
    "> chosen:chat ! rejected:chat",
    "prompt > completions:list",
    # LitGPT 0.5: the modules of litgpt.data.
    "instruction context > response",
    "inputs > targets",
    "input > output",
    # Mixtures of these.
    "context question > response",
    "messages:asking > response",
    "messages:chat > chosen:chat ! rejected:chat",
    "messages:chat ! rejected_response",
    "instruction > output chosen ! rejected",
    "prompt:asking > completion",
    "text > summary",
]
FURTHER = ["system_prompt", "context", "choices:list", "passage:long", "cot:long", "scan:media"]
METADATA: Record = {
    "id": "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
    "source": "https://example.org/a/long/path/to/the/page?with=a&long=query",
    "category": "creative writing",
    "meta": {"created": "Mon Jul 1 10:00:00 2024", "tags": list("abcdefghij")},
    "score_chosen": 8.5,
}
TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}<end>{% endfor %}"
    "{{ '<assistant>' if add_generation_prompt }}"
)
ADVICE = re.compile(r'set sft.columns to "([^"]*)"')


@dataclass
class Text:
    """A text, by the word that only it has. Its `place` is prompt, answer, earlier or rejected."""

    word: str
    column: str
    place: str


class Dataset:
    def __init__(self, seed: int) -> None:
        self.draw = draw = random.Random(seed)
        self.form = FORMS[seed % len(FORMS)]
        self.container = draw.choice(CONTAINERS)
        self.is_sharegpt = draw.random() < 0.5
        self.flag = draw.choice([bool, int])
        self.texts: list[Text] = []
        self.media: set[str] = set()
        self.harmless = draw.sample(list(METADATA), draw.randint(0, 3))
        further = [it for it in draw.sample(FURTHER, draw.randint(0, 2)) if it not in self.form]
        self.records = [self.record(n, [*further, *self.form.split()]) for n in range(4)]

    def record(self, number: int, columns: list[str]) -> Record:
        record = {name: METADATA[name] for name in self.harmless}
        first = len(self.texts)
        place = "prompt"
        for column in columns:
            name, _, shape = column.partition(":")
            if column in (">", "!"):
                place = "answer" if column == ">" else "rejected"
            else:
                record[name] = self.value(name, shape, place, number)
        if ":flag" in self.form and number % 2:
            for text in self.texts[first:]:
                text.place = "rejected"
        return record

    def value(self, name: str, shape: str, place: str, number: int) -> Any:
        def text(own_place: str = place) -> str:
            word = f"W{len(self.texts)}X"
            self.texts.append(Text(word, name, place if place == "rejected" else own_place))
            is_long = shape == "long" or name == "critiques" or self.draw.random() < 0.5
            return word + self.draw.choice([" and so on", "就是这样的"]) * 4 * is_long

        def message(own_place: str) -> Record:
            is_user = own_place == "prompt"
            if self.is_sharegpt:
                return {"from": "human" if is_user else "gpt", "value": text(own_place)}
            return {"role": "user" if is_user else "assistant", "content": text(own_place)}

        asking = ["prompt", "earlier"] * (number // 2) + ["prompt"]
        chats = {"asking": asking, "chat": [*asking, "answer"], "reply": ["answer"]}
        if shape in chats:
            return [message(it) for it in chats[shape]]
        if shape == "media":
            self.media.add(name)
            is_binary = self.container in ("parquet", "arrow")
            return [{"bytes": b"\x89PNG\xff", "path": None} if is_binary else "files/1.jpg"]
        others: dict[str, Any] = {
            "message": lambda: message("answer"),
            "pairs": lambda: [[text(), text("earlier")]],
            "list": lambda: [text(), text()],
            "flag": lambda: self.flag(1 - number % 2),
        }
        return others.get(shape, text)()


class Outcome:
    """What elastic prints for a file. If it doubts some columns, its advice leaves them out."""

    def __init__(self, elastic: str, file: str, columns: str) -> None:
        done = self.run(elastic, file, columns)
        self.doubts = []
        if "may not be read as you mean it" in done.stderr:
            self.doubts = re.findall("^  (.*)", done.stderr, re.M)
            assert done.returncode == 2 and self.doubts, done.stderr
            done = self.run(elastic, file, ADVICE.findall(done.stderr)[-1])
            assert done.returncode == 0 or "no example to train on" in done.stderr, done.stderr
        assert "elastic: warning" not in done.stderr, done.stderr
        self.error = done.stderr if done.returncode and not self.doubts else ""
        self.notes = "\n".join(re.findall("^elastic: note: (.*)", done.stderr, re.M))
        self.loss = "".join(re.findall(r"^loss \| (.*)", done.stdout, re.M))
        self.whole = "".join(re.findall(r"^.... \| (.*)", done.stdout, re.M))

    @staticmethod
    def run(elastic: str, file: str, columns: str) -> subprocess.CompletedProcess[str]:
        line = (
            f"run --sft.enable --sft.chat_template template --training.dataset_path {file} "
            "--training.dataset_cache_folder cache --training.seq_len 4096 --print-examples 99"
        )
        command = [elastic, *line.split(), *[f"--sft.columns={columns}"] * bool(columns)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode in (0, 2), done.stderr
        return done

    def doubt(self, word: str) -> str:
        return next((line for line in self.doubts if word in line), "")


def check(elastic: str, data: Dataset) -> str:
    Path("template").write_text(TEMPLATE)
    file = write(data.records, data.container)
    found = Outcome(elastic, file, "")
    result = "read"
    if "!" in data.form:
        said = found.error or found.doubt("preference") or found.notes
        assert "preference" in said, f"it is not taken for preference data: {said}"
        if advice := ADVICE.search(said):
            found = Outcome(elastic, file, advice[1])
        assert not found.error, (said, found.error)
        for text in data.texts:
            if "chosen" in text.column and text.place == "answer":
                assert text.word in found.whole, (text, said)
        result = "preference"
    elif found.error:
        # Do as a user would: name the last prompt and the first answer.
        assert "sft.columns" in found.error, found.error
        prompts, answers = (re.findall(r"(?<!\S)\w+(?!\S)", it) for it in data.form.split(">"))
        if not answers:
            return "refused"
        mapping = f"instruction={prompts[-1]},output={answers[0]}" if prompts else "text=text"
        found = Outcome(elastic, file, mapping)
        assert not found.error, found.error
        result = "mapped"
    elif data.form == "messages:asking > response":
        advice = ADVICE.search(found.doubt('"response"'))
        assert advice, "no refusal says how to read the last answer"
        found = Outcome(elastic, file, advice[1])
        result = "mapped"
    check_texts(data, found)
    for doubt in found.doubts:
        if advice := ADVICE.search(doubt):
            advised = Outcome(elastic, file, advice[1])
            for text in data.texts:
                if f'"{text.column}" is' in doubt and text.place != "rejected":
                    assert text.word in advised.whole, (doubt, advised.error)
                    assert (text.word in advised.loss) == ("it the answer" in doubt), doubt
    return result


def check_texts(data: Dataset, found: Outcome) -> None:
    assert "{" not in found.whole, f"messages are read as text: {found.whole}"
    for text in data.texts:
        if text.place == "rejected":
            assert text.word not in found.whole or found.doubt("if this is preference"), text
        elif text.word not in found.whole:
            assert found.doubt(f'"{text.column}"'), f"no refusal names {text}"
        elif text.place != "earlier" and "<user>" in found.whole:
            assert (text.word in found.loss) == (text.place == "answer"), text
    for name in data.media:
        assert "images" in found.doubt(f'"{name}"'), f"no refusal names the media in {name}"
    for name in data.harmless:
        assert not found.doubt(f'"{name}"'), found.doubts


def main(elastic: str, seeds: str) -> None:
    counts: Counter[str] = Counter()
    for seed in range(*map(int, seeds.split(".."))):
        data = Dataset(seed)
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            try:
                counts[check(elastic, data)] += 1
            except AssertionError as error:
                print(f"seed={seed}, {data.form!r} in {data.container}: {error}")
                counts["failed"] += 1
    print(json.dumps(counts))
    assert not counts["failed"] and counts["read"] > counts["refused"]


if __name__ == "__main__":
    main(*sys.argv[1:])
