"""Checks that each trained answer follows the tokens that a server sends for it.

prompts.py ELASTIC [TEMPLATE ...]

A server sends `apply_chat_template(messages[:n], add_generation_prompt=True)`. The templates are
the named ones of the installed TRL, or all of them. It works in the current folder.

Unless a record sets `enable_thinking`, reasoning follows the prompt with thinking on, and a plain
answer may follow the one with thinking off. An answer may follow no prompt only if it would not
close the prompt's reasoning block, if it contradicts the record's `enable_thinking`, or in the
`IRREGULAR` templates. Then it keeps the tokens of reader 6. Each reader must warn of exactly the
records with such an answer.
"""

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import tokenizers
import transformers
from chats import EOS, SPECIAL, STOP, installed_templates, shown, spelled
from records import Chat, Example, Oracle, Record, prepare, wrapped, write

# Returns the examples that a reader makes of a file, and the notes.
Read = Callable[[str, int], tuple[Counter[Example], str]]

# S, U and T are messages of the system, the user and a tool. The answers are plain (a), have
# reasoning in a field (r) or in their text (i), close a block (e), or begin with a newline (n).
# c is a tool call, and k is one with reasoning. + and - set `enable_thinking`.
SHAPES = """
    Ua SUa UaUa SUaUaUaUaUaUa Un UnUa Ur Ui Ue UrUr UiUa UaUrUa UrUrUrUrUr UaUaUrUaUaU
    UcTa UkTr UkTa UkTkTrUa SUcTcTaUcTaUa +Ua +UrUr +UkTa -UaUa -Ur -UcTa
""".split()
# As in Llama 3's and Qwen's tokenizers.
WORDS = r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
BLOCKS = {"<think>": "</think>", "<|channel>thought": "<channel|>"}
# elastic's date is fixed.
CLOCK = SimpleNamespace(now=lambda: datetime(2024, 7, 26))
# After a tool's result, they write an answer that cannot continue their own prompt.
IRREGULAR = re.compile(r"(deepseekv3|diffusion_gemma)(_training)?")
WARNING = re.compile(r"warning: an answer follows other tokens .*? in (\d+) record")


def make_chat(number: int, shape: str) -> Chat:
    """The text or the argument of message 3 in chat 7 is `W7M3X`, and its reasoning `R7M3X`."""
    messages: list[Record] = []
    for kind in shape.lstrip("+-"):
        word, thought = (f"{letter}{number}M{len(messages)}X" for letter in "WR")
        role = {"S": "system", "U": "user", "T": "tool"}.get(kind, "assistant")
        before = {"i": f"<think>\n{thought}\n</think>\n\n", "e": f"{thought}</think>", "n": "\n"}
        message: Record = {"role": role, "content": before.get(kind, "") + word}
        if kind in "ck":
            call = wrapped({"name": "search", "arguments": {"query": word}}) | {"id": "call00000"}
            message |= {"content": "", "tool_calls": [call]}
        if kind in "rk":
            message["reasoning_content"] = thought
        if kind == "T":
            message |= {"name": "search", "tool_call_id": "call00000"}
        messages.append(message)
    schema = {"type": "object", "properties": {"query": {"type": "string", "description": "It"}}}
    tools = [wrapped({"name": "search", "description": "Do", "parameters": schema})]
    answers = [n for n, message in enumerate(messages) if message["role"] == "assistant"]
    variables = {"enable_thinking": shape[0] == "+"} if shape[0] in "+-" else {}
    return Chat(messages, answers, tools if "T" in shape else None, variables)


def tokenizer_for(source: str) -> Any:
    """It has a token for two newlines, so a prompt's last token can merge with the answer."""
    steps = tokenizers.pre_tokenizers
    vocabulary = [*sorted(steps.ByteLevel.alphabet()), "ĊĊ"]
    ids = {token: n for n, token in enumerate(vocabulary)}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(ids, [("Ċ", "Ċ")]))
    split = steps.Split(tokenizers.Regex(WORDS), "isolated")
    backend.pre_tokenizer = steps.Sequence([split, steps.ByteLevel(False, use_regex=False)])
    backend.decoder = tokenizers.decoders.ByteLevel()
    backend.add_special_tokens(sorted({"<s>", EOS, *SPECIAL.findall(source)}))
    kind: Any = transformers.PreTrainedTokenizerFast
    return kind(tokenizer_object=backend, bos_token="<s>", eos_token=EOS, chat_template=source)


@dataclass
class Trained:
    """A run of tokens in the loss."""

    example: Example
    start: int
    end: int
    text: str


def runs(tokenizer: Any, examples: Counter[Example]) -> list[Trained]:
    return [
        Trained((ids, mask), *run.span(), tokenizer.decode(ids[run.start() : run.end()]))
        for ids, mask in examples.elements()
        for run in re.finditer("1+", "".join(map(str, mask)))
    ]


def follows_a_prompt(
    oracle: Oracle, before: list[Record], answer: Trained, thought: str, is_irregular: bool
) -> tuple[bool, bool]:
    """Whether the answer follows a server's prompt, and whether it may do otherwise."""
    tokenizer, chosen = oracle.tokenizer, oracle.chat.variables.get("enable_thinking")
    ids = answer.example[0]
    reasons = thought in tokenizer.decode(ids[: answer.end])
    modes = [{"enable_thinking": True}] if reasons else [{}, {"enable_thinking": False}]
    modes += [{}] if is_irregular else []
    follows, is_excused = False, True
    for mode in modes if chosen is None else [{}]:
        prompt = oracle.render(before, add_generation_prompt=True, **mode)
        served = tuple(tokenizer.encode(prompt, add_special_tokens=False))
        # A `generation` block may begin within the prompt, or after it.
        is_prefix = ids[: len(served)] == served and len(served) < answer.end
        rest = tokenizer.decode(ids[len(served) if is_prefix else answer.start : answer.end])
        is_open = any(
            prompt.rstrip().endswith(start) and not re.search(re.escape(end), rest.split(start)[0])
            for start, end in BLOCKS.items()
        )
        follows |= is_prefix
        assert not (is_prefix and is_open), "the answer is inside the reasoning block"
        is_excused &= is_open or is_irregular or chosen == (not reasons)
    return follows, is_excused


def check_mask(oracle: Oracle, before: list[Record], answer: Trained) -> None:
    """Without `generation` blocks, the loss begins exactly where a prompt ends."""
    tokenizer = oracle.tokenizer
    if "endgeneration" not in tokenizer.chat_template:
        modes = [{}, {"enable_thinking": False}, {"enable_thinking": True}]
        prompts = (oracle.render(before, add_generation_prompt=True, **mode) for mode in modes)
        masked = tokenizer.decode(answer.example[0][: answer.start])
        assert masked in prompts, "the loss begins elsewhere"


def check(name: str, source: str, read: Read) -> Counter[str]:
    tokenizer = tokenizer_for(source)
    tokenizer.save_pretrained("model")
    chats = {}
    for number, shape in enumerate(SHAPES):
        oracle = Oracle(tokenizer, make_chat(number, shape))
        try:
            messages = spelled(oracle)
            # Some templates expect parts, and print nothing of a string.
            if f"W{number}M{len(messages) - 1}X" in oracle.render(messages):
                chats[number] = oracle, messages
        except Exception:
            continue
    counts = Counter(refused=len(SHAPES) - len(chats))
    if not chats:
        return counts
    records = [
        {"messages": it.chat.messages, "tools": it.chat.tools}
        | {"chat_template_kwargs": it.chat.variables}
        for it, _ in chats.values()
    ]
    data = write(records, "jsonl")
    (old_examples, old_notes), (new_examples, new_notes) = read(data, 6), read(data, 7)
    old_runs, new_runs = runs(tokenizer, old_examples), runs(tokenizer, new_examples)
    old_warned, new_warned, unknown = set(), set(), set()
    for number, (oracle, messages) in chats.items():
        for n in oracle.chat.trained:
            word, thought = (f"{letter}{number}M{n}X" for letter in "WR")
            olds, news = ([run for run in it if word in run.text] for it in (old_runs, new_runs))
            assert len(olds) == len(news) <= 1, f"{word} is trained {len(news)} times"
            # The template may drop an answer, and then nothing shows its prompt.
            unknown |= set() if news else {number}
            is_irregular = bool(IRREGULAR.fullmatch(name)) and messages[n - 1]["role"] == "tool"
            for old, new in zip(olds, news, strict=True):
                try:
                    did_follow, _ = follows_a_prompt(
                        oracle, messages[:n], old, thought, is_irregular
                    )
                    follows, is_excused = follows_a_prompt(
                        oracle, messages[:n], new, thought, is_irregular
                    )
                    if follows:
                        check_mask(oracle, messages[:n], new)
                    else:
                        assert is_excused, "no server sends this prompt"
                        assert new.example[0][: new.end] == old.example[0][: old.end], "it changed"
                    assert thought in new.text or thought not in old.text, "the reasoning is lost"
                    assert STOP.search(new.text) or not STOP.search(old.text), "no stop token"
                except AssertionError as error:
                    example = shown(tokenizer, *new.example)[-700:]
                    raise AssertionError(
                        f"{SHAPES[number]}, {word}: {error}: {example!r}"
                    ) from None
                is_changed = new.example[0][: new.start] != old.example[0][: new.start]
                old_warned |= {number} if not did_follow or is_changed else set()
                new_warned |= set() if follows else {number}
                counts["warned" if not follows else "changed" if is_changed else "kept"] += 1
    for notes, warned in [(old_notes, old_warned), (new_notes, new_warned)]:
        shapes = [SHAPES[number] for number in sorted(warned)]
        noted = sum(map(int, WARNING.findall(notes)))
        assert len(warned) <= noted <= len(warned | unknown), f"{shapes}, but {notes}"
    return counts


def main(elastic: str, *names: str) -> None:
    os.environ["RAYON_NUM_THREADS"] = "1"
    vars(transformers.utils.chat_template_utils)["datetime"] = CLOCK

    def read(data: str, reader: int) -> tuple[Counter[Example], str]:
        examples, error = prepare(elastic, data, 8192, reader)
        assert not error, error
        return examples, next(Path("cache").glob("**/records.txt")).read_text()

    templates = installed_templates()
    counts: Counter[str] = Counter()
    for name in names or templates:
        try:
            counts += check(name, templates[name], read)
        except AssertionError as error:
            print(f"template {name}: {error}")
            counts["failed templates"] += 1
    print(json.dumps(counts))
    assert not counts["failed templates"] and counts["kept"] + counts["changed"]


if __name__ == "__main__":
    main(*sys.argv[1:])
