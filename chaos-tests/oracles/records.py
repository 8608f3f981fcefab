"""Compares the examples of random records with transformers', in the current folder.

records.py ELASTIC FIRST_SEED SEEDS [TEMPLATE.jinja ...]

A seed picks a record form, a container, a chat template and a sequence length. Each record is drawn
as the arguments of `apply_chat_template`, and then written in that form.
"""

import copy
import csv
import itertools
import json
import random
import shutil
import struct
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow
import pyarrow.ipc
import pyarrow.parquet
import tokenizers
import transformers

Record = dict[str, Any]
# Token ids, and 1 for those in the loss.
Example = tuple[tuple[int, ...], tuple[int, ...]]

RECORDS = 8
AS_IS: Record = {"ensure_ascii": False}
FORMS = ["messages", "openai", "functions", "completion", "sharegpt", "alpaca", "plain"]
CONTAINERS = ["jsonl", "json", "csv", "parquet", "json.parquet", "arrow", "json.arrow"]
WORDS = ["Add", "the", "numbers", "sum", "語", "é", "12", '"a"', "b\\c", "\n", "x,y", "😀", "<b>"]
PARAMETERS: dict[str, Record] = {
    "search": {"query": "café", "limit": 3},
    "tune": {"rate": 1e-05, "exact": True, "axes": ["z", "a"]},
}

TOOLS = "{% if tools %}<s>tools{% for t in tools %} {{ t | tojson }}{% endfor %}</s>{% endif %}"
CALLS = (
    "{% if 'tool_calls' in m %}{% for c in m.tool_calls %}"
    "[{{ c.function.name }} {{ c.function.arguments | tojson }}]{% endfor %}{% endif %}"
)
BODY = "{{ m.reasoning_content }}{{ m.content }}" + CALLS + "</s>"


def template(body: str, start: str = "") -> str:
    turns = "{% for m in messages %}<s>{{ m.role }}\n" + body + "{% endfor %}"
    return start + TOOLS + turns + "{% if add_generation_prompt %}<s>assistant\n{% endif %}"


TEMPLATES = [
    template(BODY, "{{ 'Be brief.' if brief }}"),
    template(
        "{% if m.role == 'assistant' %}{% generation %}" + BODY + "{% endgeneration %}"
        "{% else %}{{ m.content | trim }}</s>{% endif %}"
    ),
    # Like Qwen3's, it keeps only the last reasoning.
    template(BODY.replace("m.reasoning_content", "m.thinking if loop.last")),
    # Like DeepSeek V3's, it needs arguments in a string.
    template(BODY.replace("c.function.arguments | tojson", "'`' + c.function.arguments")),
    # Like Gemma 3's, it reads parts and refuses tools.
    template(
        "{{ raise_exception('no tools') if m.role == 'tool' }}{% if m.content is string %}"
        "{{ m.content }}{% else %}{% for p in m.content %}{{ p.text }};{% endfor %}{% endif %}</s>"
    ),
    # Numbered turns depend on all that came before.
    template("{{ loop.index }}. " + BODY),
]


@dataclass
class Chat:
    """The arguments of `apply_chat_template`, and the indexes of the responses to train on."""

    messages: list[Record]
    trained: list[int]
    tools: list[Record] | None = None
    variables: Record = field(default_factory=dict)


def text(draw: random.Random) -> str:
    count = 2000 if draw.random() < 0.01 else draw.randint(1, 6)
    return " ".join(["So", *draw.choices(WORDS, k=count)])


def wrapped(function: Record) -> Record:
    return {"type": "function", "function": function}


def draw_chat(draw: random.Random, form: str) -> Chat:
    messages: list[Record] = []
    has_tools = form != "alpaca" and draw.random() < 0.4
    if draw.random() < 0.3:
        messages.append({"role": "system", "content": text(draw)})
    for _ in range(draw.choice([1, 1, 2, 3, 7])):
        messages.append({"role": "user", "content": text(draw)})
        if has_tools and draw.random() < 0.5:
            names = draw.sample(list(PARAMETERS), 1 if form == "functions" else draw.randint(1, 2))
            calls = [wrapped({"name": name, "arguments": PARAMETERS[name]}) for name in names]
            messages.append({"role": "assistant", "content": "", "tool_calls": calls})
            messages.append({"role": "tool", "content": text(draw)})
        messages.append({"role": "assistant", "content": text(draw)})
        if form in ("messages", "completion", "sharegpt") and draw.random() < 0.3:
            messages[-1][draw.choice(["reasoning_content", "thinking", "reasoning"])] = text(draw)
    schema = {"type": "object", "properties": {"query": {"type": "string", "description": "It"}}}
    tools = [wrapped({"name": n, "description": "Do", "parameters": schema}) for n in PARAMETERS]
    trained = [n for n, message in enumerate(messages) if message["role"] == "assistant"]
    return Chat(messages, trained, tools if has_tools else None)


def spell(draw: random.Random, form: str, chat: Chat, has_parts: bool) -> Record:
    """The record for `chat`, which it may change."""
    bare = chat.tools and [tool["function"] for tool in chat.tools]
    if form == "alpaca":
        texts = [message["content"] for message in chat.messages]
        system = texts.pop(0) if chat.messages[0]["role"] == "system" else ""
        extra = draw.choice(["", text(draw)])
        chat.messages[-2]["content"] += extra and f"\n\n{extra}"
        history = [texts[n : n + 2] for n in range(0, len(texts) - 2, 2)]
        record = {"instruction": texts[-2], "input": extra, "output": texts[-1]}
        return {**record, "system": system, "history": history}
    if form == "sharegpt":
        names = {"user": "human", "assistant": "gpt", "tool": "observation", "system": "system"}
        turns = copy.deepcopy(chat.messages)
        for turn in turns:
            turn["from"], turn["value"] = names[turn.pop("role")], turn.pop("content")
            if functions := [call["function"] for call in turn.pop("tool_calls", [])]:
                calls = json.dumps(functions[0] if len(functions) == 1 else functions)
                turn["from"], turn["value"] = "function_call", calls
        return {"conversations": turns, "tools": json.dumps(bare) if bare else ""}

    for message in chat.messages:
        if "tool_calls" in message and form != "messages":
            message["content"] = None
        elif has_parts:
            texts = [message["content"], text(draw)][: draw.randint(1, 2)]
            message["content"] = [{"type": "text", "text": part} for part in texts]
    turns = copy.deepcopy(chat.messages)
    if form == "completion":
        start = draw.choice(chat.trained)
        chat.trained = [n for n in chat.trained if n >= start]
        return {"prompt": turns[:start], "completion": turns[start:], "tools": chat.tools}
    if form == "messages":
        chat.variables = {"brief": True} if draw.random() < 0.3 else {}
        turns = [{"tool_calls": None, "name": None, **turn} for turn in turns]
        kwargs = chat.variables or None
        return {"messages": turns, "tools": chat.tools, "chat_template_kwargs": kwargs}
    chat.trained = [n for n in chat.trained if n == chat.trained[-1] or draw.random() < 0.7]
    for n, turn in enumerate(turns):
        if turn["role"] == "assistant":
            turn["weight"] = int(n in chat.trained)
        for call in turn.get("tool_calls", []):
            call["function"]["arguments"] = json.dumps(call["function"]["arguments"], **AS_IS)
        if form == "functions" and "tool_calls" in turn:
            turn["function_call"] = turn.pop("tool_calls")[0]["function"]
        if form == "functions" and turn["role"] == "tool":
            turn["role"] = "function"
    tools = {"functions": bare} if form == "functions" else {"tools": chat.tools}
    return {"messages": turns, **tools}


def write(records: list[Record], container: str) -> str:
    path = Path(f"data.{container}")
    if container == "jsonl":
        path.write_text("".join(json.dumps(record) + "\n" for record in records))
    elif container == "json":
        path.write_text(json.dumps(records, indent=2, **AS_IS))
    elif container == "csv":
        with path.open("w", newline="") as file:
            rows = csv.writer(file)
            rows.writerow(records[0])
            for record in records:
                cells = record.values()
                rows.writerow(json.dumps(c) if isinstance(c, list | dict) else c for c in cells)
    else:
        has_json = container.startswith("json.")
        table = pyarrow.table({k: column([r[k] for r in records], has_json) for k in records[0]})
        if container.endswith("parquet"):
            pyarrow.parquet.write_table(table, path)
        else:
            new = pyarrow.ipc.new_stream if has_json else pyarrow.ipc.new_file
            with new(path, table.schema) as writer:
                writer.write_table(table)
    return path.name


def column(cells: list[Any], has_json: bool) -> Any:
    """With `has_json`, lists are stored as `datasets` stores `List(Json())`."""
    if not has_json or not any(isinstance(cell, list) for cell in cells):
        return pyarrow.array(cells)
    texts = [cell and [json.dumps(item) for item in cell] for cell in cells]
    return pyarrow.array(texts, pyarrow.list_(pyarrow.string())).cast(
        pyarrow.list_(pyarrow.json_())
    )


class Oracle:
    """What transformers makes of a conversation."""

    def __init__(self, tokenizer: Any, chat: Chat) -> None:
        self.tokenizer, self.chat = tokenizer, chat

    def render(self, messages: list[Record], **options: Any) -> Any:
        options = {"tokenize": False, **self.chat.variables, **options}
        return self.tokenizer.apply_chat_template(messages, self.chat.tools, **options)

    def spelled(self, joined: bool, quoted: bool, empty: bool) -> list[Record]:
        messages = copy.deepcopy(self.chat.messages)
        for message in messages:
            if joined and isinstance(message["content"], list):
                message["content"] = "".join(part["text"] for part in message["content"])
            if empty and message["content"] is None:
                message["content"] = ""
            for call in message.get("tool_calls", []) if quoted else []:
                call["function"]["arguments"] = json.dumps(call["function"]["arguments"], **AS_IS)
        return messages

    def messages(self) -> list[Record]:
        """The first spelling that the template renders in full, without printing Python objects."""
        error: Exception = ValueError()
        letters = [0, 0]
        found: list[list[Record]] = []
        for joined in (True, False):
            for quoted, empty in itertools.product((False, True), repeat=2):
                messages = self.spelled(joined, quoted, empty)
                try:
                    whole = self.render(messages)
                except Exception as raised:
                    error = raised
                    continue
                if joined or not ("'text'" in whole or '"text"' in whole):
                    letters[joined] = len("".join(whole.split()))
                    found += [messages] * (letters[joined] >= letters[True])
                break
        if not found:
            raise error
        return found[-1]

    def examples(self) -> list[tuple[list[int], list[int] | None]]:
        """The mask is `None` where neither transformers nor TRL defines one."""
        messages, trained = self.messages(), self.chat.trained
        if "endgeneration" in self.tokenizer.chat_template:
            options = {"tokenize": True, "return_assistant_tokens_mask": True}
            whole = self.render(messages, **options)
            mask = whole["assistant_masks"]
            blocks = [n for n, bit in enumerate(mask) if bit and not (n and mask[n - 1])]
            responses = [n for n, message in enumerate(messages) if message["role"] == "assistant"]
            if len(blocks) != len(responses) and trained != responses:
                return [(whole["input_ids"], None)]
            for n, start in zip(responses, blocks, strict=False):
                while n not in trained and start < len(mask) and mask[start]:
                    mask[start], start = 0, start + 1
            return [(whole["input_ids"], mask)]
        texts: list[tuple[str, list[tuple[int, int] | None]]] = []
        for n in trained:
            prompt = self.render(messages[:n], add_generation_prompt=True)
            full = self.render(messages[: n + 1])
            spans = texts.pop()[1] if texts and full.startswith(texts[-1][0]) else []
            span = (len(prompt), len(full)) if full.startswith(prompt) else None
            texts.append((full, [*spans, span]))
        return [self.masked(*pair) for pair in texts]

    def masked(
        self, full: str, spans: list[tuple[int, int] | None]
    ) -> tuple[list[int], list[int] | None]:
        tokens = self.tokenizer(full, add_special_tokens=False, return_offsets_mapping=True)
        known = [span for span in spans if span]
        mask = [
            int(any(end > first and start < last for first, last in known))
            for start, end in tokens["offset_mapping"]
        ]
        return tokens["input_ids"], mask if known == spans else None


def plain(tokenizer: Any, record: Record) -> tuple[list[int], list[int] | None]:
    """TRL's standard prompt and completion."""
    prompt = tokenizer(record["prompt"])["input_ids"]
    ids = tokenizer(record["prompt"] + record["completion"] + tokenizer.eos_token)["input_ids"]
    start = next(n for n, token in enumerate(ids) if prompt[n : n + 1] != [token])
    return ids, [int(n >= start) for n in range(len(ids))]


def prepare(
    elastic: str, data: str, seq_len: int, reader: int | None = None
) -> tuple[Counter[Example], str]:
    """The examples in the token file, and the error."""
    shutil.rmtree("cache", ignore_errors=True)
    line = (
        f"run --sft.enable --model.hf_assets_path model --training.dataset_path {data} "
        f"--training.dataset_cache_folder cache --training.seq_len {seq_len} --print-examples 1"
    )
    # The oracles judge the tokens themselves, also where a template does not suit the records.
    line += f" --training.dataset_reader {reader}" if reader else " --sft.columns template_check="
    done = subprocess.run([elastic, *line.split()], capture_output=True, text=True, check=False)
    assert done.returncode in (0, 2), done.stderr
    examples: list[list[int]] = []
    for path in Path("cache").glob("**/train.tok"):
        for (word,) in struct.iter_unpack("<I", path.read_bytes()[64:]):
            examples += [[]] * (word >> 30 & 1)
            examples[-1].append(word)
    pairs = [(tuple(w % 2**30 for w in it), tuple(1 - (w >> 31) for w in it)) for it in examples]
    return Counter(pair for pair in pairs if any(pair[1])), done.stderr if done.returncode else ""


def check(elastic: str, tokenizer: Any, seed: int, templates: dict[str, str]) -> Counter[str]:
    draw = random.Random(seed)
    # Each 49 seeds in a row have every form in every container.
    form, container = FORMS[seed % 7], CONTAINERS[seed // 7 % 7]
    name = draw.choice(list(templates))
    has_parts, seq_len = draw.random() < 0.3, draw.choice([200, 8192, 8192])
    case = f"seed={seed}: {form} in {container} with template {name}"
    tokenizer.chat_template = templates[name]
    Path("model/chat_template.jinja").write_text(templates[name])
    records, refused, expected = [], [], []
    for _ in range(RECORDS):
        if form == "plain":
            records.append(
                {"prompt": text(draw) + draw.choice(["", " "]), "completion": text(draw)}
            )
            expected.append(plain(tokenizer, records[-1]))
            continue
        chat = draw_chat(draw, form)
        record = spell(draw, form, chat, has_parts)
        try:
            expected += Oracle(tokenizer, chat).examples()
            records.append(record)
        except Exception:
            refused.append(record)
    if refused:
        error = prepare(elastic, write(refused[:1], container), 10**5)[1]
        assert "cannot be used: the chat template fails" in error, (case, refused[0], error)
    if not records:
        return Counter(refused=1)
    found, error = prepare(elastic, write(records, container), seq_len)
    assert not error or "raise training.seq_len" in error, (case, error)
    for ids, mask in sorted(expected, key=lambda example: example[1] is None):
        head = tuple(ids[:seq_len])
        if mask is None:
            example = next((it for it in +found if it[0] == head), None)
            if example is None and len(ids) > seq_len:
                continue
        elif any(mask[1:seq_len]):
            example = (head, (0, *mask[1:seq_len]))
        else:
            continue
        assert example and found[example] > 0, (case, "lacks", tokenizer.decode(head), mask)
        found[example] -= 1
    assert not +found, (case, "also has", [tokenizer.decode(ids) for ids, _ in +found])
    return Counter(equal=len(records), refused=len(refused[:1]))


def main(elastic: str, first: str, seeds: str, *files: str) -> None:
    bpe = tokenizers.ByteLevelBPETokenizer()
    corpus = [" ".join(["So user assistant", *WORDS])] * 2
    bpe.train_from_iterator(corpus, 330, special_tokens=["<s>", "</s>"], show_progress=False)
    backend = tokenizers.Tokenizer.from_str(bpe.to_str())
    backend.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", 0)]
    )
    tokenizer = transformers.PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=backend, bos_token="<s>", eos_token="</s>"
    )
    tokenizer.save_pretrained("model")
    # elastic's date is fixed.
    clock = SimpleNamespace(now=lambda: datetime(2024, 7, 26))
    vars(transformers.utils.chat_template_utils)["datetime"] = clock
    templates = {file: Path(file).read_text() for file in files}
    templates = templates or {str(n): source for n, source in enumerate(TEMPLATES)}
    counts: Counter[str] = Counter()
    for seed in range(int(first), int(first) + int(seeds)):
        counts += check(elastic, tokenizer, seed, templates)
    print(f"{counts['equal']} records are equal, {counts['refused']} are refused by both")
    assert counts["equal"] > RECORDS * int(seeds) / 2


if __name__ == "__main__":
    main(*sys.argv[1:])
