"""Compares the examples of random chats with `apply_chat_template`, under published templates.

chats.py ELASTIC FIRST..END [MODEL ...]

The templates are those of the installed TRL, or of the named models on the hub. The seeds take them
in turn. A chat must be one example with transformers' tokens. Only if the template rewrites earlier
turns may it be several, and then a note must say so. Each answer must end with a stop token in the
loss. It works in the current folder.

These are the rules of reader 6. prompts.py checks where reader 7 departs from them.
"""

import json
import os
import random
import re
import sys
from collections import Counter
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import tokenizers
import transformers
from records import PARAMETERS, WORDS, Chat, Oracle, Record, prepare, text, wrapped, write

CHATS = 6
SEQ_LEN = 32768
# The first seeds have one template of each kind.
FIRST = [
    "phi3",
    "phi4_mini",
    "olmo3_instruct",
    "glm5",
    "llama3_1_v2",
    "gptoss",
    "qwen3",
    "gemma4_v6",
    "olmo3_think",
    "gemma3",
    "llama3_1",
    "deepseekv3",
    "phi3_training",
]
EOS = "<|endoftext|>"
# How these templates end an answer if it is the last message, and if it is not.
ENDINGS = {
    "phi3": (EOS, ""),
    "phi4_mini": (EOS, ""),
    "olmo3": (EOS, "<|im_end|>\n"),
    "llama3_1_v2": ("<|start_header_id|>assistant<|end_header_id|>\n\n", ""),
}
SPECIAL = re.compile(r"<[|｜][^<>\s'\"]+>|<[a-z_]+\|>|<(?:start|end)_of_turn>|\[/?[A-Z_]+\]")
STOP = re.compile(rf"({SPECIAL.pattern}|</assistant>|<end_of_utterance>)\s*$")
OTHER_ROLES = ["developer", "environment", "ipython", "latest_reminder"]
SPLIT_NOTE = re.compile(r"the chat template rewrites earlier turns in (\d+) record")

# A text, and the ranges of its responses. A range starts at `None` if no prompt precedes it.
Text = tuple[str, list[tuple[int | None, int]]]


def draw_chat(draw: random.Random, source: str) -> Chat:
    """Each message begins with a word of its own, such as `ASSISTANT3X`."""
    messages: list[Record] = []

    def add(role: str, **fields: Any) -> None:
        word = f"{role.upper()}{len(messages)}X"
        messages.append({"role": role, "content": f"{word} {text(draw)[:200]}", **fields})

    roles = [role for role in OTHER_ROLES if re.search(f"['\"]{role}['\"]", source)]
    has_tools = "tool" in source and draw.random() < 0.4
    has_reasoning = draw.random() < 0.3
    if draw.random() < 0.4:
        add("developer" if "developer" in roles and draw.random() < 0.5 else "system")
    for _ in range(draw.choice([1, 2, 3, 6, 10])):
        add("user")
        while has_tools and draw.random() < 0.4:
            names = draw.sample(list(PARAMETERS), draw.choice([1, 1, 2]))
            calls = [wrapped({"name": name, "arguments": PARAMETERS[name]}) for name in names]
            if "'function_calls'" in source and draw.random() < 0.5:
                add("assistant", content=None, function_calls="search(query='tea')")
            else:
                calls = [call | {"id": f"call0000{n}"} for n, call in enumerate(calls)]
                add("assistant", content="", tool_calls=calls)
            for n, name in enumerate(names):
                results = [role for role in roles if role in ("environment", "ipython")]
                add(draw.choice(["tool", *results]), name=name, tool_call_id=f"call0000{n}")
        if "latest_reminder" in roles and draw.random() < 0.3:
            add("latest_reminder")
        add("assistant")
        if has_reasoning and draw.random() < 0.5:
            messages[-1]["reasoning_content"] = text(draw)[:200]
        elif has_reasoning:
            messages[-1]["content"] = f"<think>\nHm\n</think>\n\n{messages[-1]['content']}"
    if draw.random() < 0.15:
        add("user")
    schema = {"type": "object", "properties": {"query": {"type": "string", "description": "It"}}}
    tools = [wrapped({"name": n, "description": "Do", "parameters": schema}) for n in PARAMETERS]
    responses = [n for n, message in enumerate(messages) if message["role"] == "assistant"]
    variables = {}
    if "enable_thinking" in source and draw.random() < 0.4:
        variables["enable_thinking"] = draw.random() < 0.5
    return Chat(messages, responses, tools if has_tools else None, variables)


def spelled(oracle: Oracle) -> list[Record]:
    """The messages, with arguments in a string if the template would print a Python dict."""
    messages = oracle.spelled(True, False, False)
    quoted = oracle.spelled(True, True, False)
    printed = re.compile(r"\{'(query|rate)': ")
    try:
        whole = oracle.render(messages)
    except Exception:
        oracle.render(quoted)
        return quoted
    try:
        is_better = printed.search(whole) and not printed.search(oracle.render(quoted))
    except Exception:
        return messages
    return quoted if is_better else messages


def texts(oracle: Oracle, messages: list[Record], name: str) -> list[Text]:
    """The whole chat, and before it each part that the template rewrites later."""
    last, inner = next((pair for key, pair in ENDINGS.items() if name.startswith(key)), ("", ""))
    found: list[Text] = []

    def extend(longer: str) -> bool:
        """Replaces the latest text with one that continues it."""
        if not found:
            return False
        shorter, spans = found[-1]
        shorter = shorter.removesuffix(last) + inner if shorter.endswith(last) else shorter
        if longer != found[-1][0] and longer.startswith(shorter):
            found[-1] = (longer, [*spans[:-1], (spans[-1][0], len(shorter))])
        return longer == found[-1][0]

    for n in oracle.chat.trained:
        prompt = oracle.render(messages[:n], add_generation_prompt=True)
        full = oracle.render(messages[: n + 1])
        if not extend(full):
            found.append((full, []))
        found[-1][1].append((len(prompt) if full.startswith(prompt) else None, len(full)))
    extend(oracle.render(messages))
    return found


def with_next_markers(full: str, spans: list[tuple[int | None, int]]) -> Text:
    """GLM stops at the next role's marker, which TRL's training templates add to each answer."""
    if spans[-1][1] == len(full):
        full += "<|observation|>" if full.rstrip().endswith("</tool_call>") else "<|user|>"
    return full, [(start, full.index("|>", end) + 2) for start, end in spans]


def expected_examples(
    oracle: Oracle, messages: list[Record], name: str
) -> list[tuple[list[int], list[int | None]]]:
    """Token ids, and a mask that has `None` where transformers does not define it."""
    if "endgeneration" in oracle.tokenizer.chat_template:
        whole = oracle.render(messages, tokenize=True, return_assistant_tokens_mask=True)
        return [(whole["input_ids"], whole["assistant_masks"])]
    examples = []
    for full, spans in texts(oracle, messages, name):
        if name.startswith("glm"):
            full, spans = with_next_markers(full, spans)
        bits: list[int | None] = [0] * len(full)
        for start, end in spans:
            if start is None:
                # The last prompt is masked, and the answer is trained from its first word on.
                words = list(re.finditer(r"([A-Z_]+)\d+X", full[:end]))
                question = [word for word in words if word[1] != "ASSISTANT"][-1]
                start = words[-1].start() if words[-1][1] == "ASSISTANT" else end
                for at in range(question.end(), start):
                    bits[at] = bits[at] or None
            bits[start:end] = [1] * (end - start)
        tokens = oracle.tokenizer(full, add_special_tokens=False, return_offsets_mapping=True)
        parts = [bits[start:end] for start, end in tokens["offset_mapping"]]
        mask = [1 if 1 in part else None if None in part else 0 for part in parts]
        examples.append((tokens["input_ids"], mask))
    return examples


def tokenizer_for(source: str) -> Any:
    """A small tokenizer, in which the template's markers are special tokens."""
    bpe = tokenizers.ByteLevelBPETokenizer()
    special = sorted({"<s>", EOS, *SPECIAL.findall(source)})
    corpus = [" ".join(["So user assistant\n\n", *WORDS])] * 2
    bpe.train_from_iterator(corpus, 330 + len(special), special_tokens=special, show_progress=False)
    backend = tokenizers.Tokenizer.from_str(bpe.to_str())
    kind: Any = transformers.PreTrainedTokenizerFast
    return kind(tokenizer_object=backend, bos_token="<s>", eos_token=EOS, chat_template=source)


def shown(tokenizer: Any, ids: Any, mask: Any) -> str:
    """The text, with what is in the loss between «»."""
    edges = [n for n in range(1, len(ids)) if bool(mask[n]) != bool(mask[n - 1])]
    runs = zip([0, *edges], [*edges, len(ids)], strict=True)
    return "".join(
        ("«{}»" if mask[start] else "{}").format(tokenizer.decode(ids[start:end]))
        for start, end in runs
    )


def check(elastic: str, seed: int, name: str, source: str) -> Counter[str]:
    draw = random.Random(seed)
    tokenizer = tokenizer_for(source)
    tokenizer.save_pretrained("model")
    records = []
    expected = []
    counts: Counter[str] = Counter()
    for _ in range(CHATS):
        chat = draw_chat(draw, source)
        oracle = Oracle(tokenizer, chat)
        try:
            messages = spelled(oracle)
        except Exception:
            counts["refused"] += 1
            continue
        examples = expected_examples(oracle, messages, name)
        record = {"messages": chat.messages, "tools": chat.tools}
        records.append(record | {"chat_template_kwargs": chat.variables})
        expected += examples
        counts["whole" if len(examples) == 1 else "split"] += 1
    if not records:
        print(f"seed={seed}: the template {name} refuses all chats")
        return counts
    data = write(records, "jsonl")
    newest, _ = prepare(elastic, data, SEQ_LEN)
    found, error = prepare(elastic, data, SEQ_LEN, reader=6)
    assert not error, error
    notes = next(Path("cache").glob("**/records.txt")).read_text()
    is_same = Counter(ids for ids, _ in newest.elements()) == Counter(
        ids for ids, _ in found.elements()
    )
    assert is_same or "a server's prompt" in notes, "reader 7 has other tokens, without a warning"
    assert found.total() == len(expected), f"{found.total()} examples, not {len(expected)}"
    for ids, mask in expected:
        same = [example for example in +found if example[0] == tuple(ids)]
        wanted = shown(tokenizer, ids, mask)
        assert same, f"no example has the tokens of {wanted!r}"
        found[same[0]] -= 1
        bits = zip(mask[1:], same[0][1][1:], strict=True)
        is_right = all(bit in (None, own) for bit, own in bits)
        trained = re.findall("«(.*?)»", shown(tokenizer, *same[0]), re.S)
        assert all(STOP.search(answer) for answer in trained), f"no stop token ends {trained}"
        assert is_right, f"\n  found  {shown(tokenizer, *same[0])!r}\n  wanted {wanted!r}"
    assert "stop token" not in notes, notes
    noted = sum(map(int, SPLIT_NOTE.findall(notes)))
    assert noted == counts["split"], f"{counts['split']} chats are split, but the notes are {notes}"
    return counts


def installed_templates() -> dict[str, str]:
    trl = find_spec("trl")
    assert trl and trl.origin
    files = sorted(Path(trl.origin).with_name("chat_templates").glob("*.jinja"))
    sources = {file.stem: file.read_text() for file in files}
    # The variants for training come last, because their masks need no search.
    names = [*FIRST, *sorted(sources, key=lambda name: name.endswith("_training"))]
    return {name: sources[name] for name in names}


def hub_template(model: str) -> str:
    auto: Any = transformers.AutoTokenizer
    return str(auto.from_pretrained(model).chat_template)


def main(elastic: str, seeds: str, *models: str) -> None:
    os.environ["RAYON_NUM_THREADS"] = "1"
    # elastic's date is fixed.
    clock = SimpleNamespace(now=lambda: datetime(2024, 7, 26))
    vars(transformers.utils.chat_template_utils)["datetime"] = clock
    templates = [(model, hub_template(model)) for model in models]
    templates = templates or list(installed_templates().items())
    counts: Counter[str] = Counter()
    for seed in range(*map(int, seeds.split(".."))):
        name, source = templates[seed % len(templates)]
        try:
            counts += check(elastic, seed, name, source)
        except AssertionError as error:
            print(f"seed={seed}, template {name}: {error}")
            counts["failed"] += 1
    print(json.dumps(counts))
    assert not counts["failed"] and counts["whole"] + counts["split"] > counts["refused"]


if __name__ == "__main__":
    main(*sys.argv[1:])
