"""Checks fine-tuning against transformers and peft, in the current folder.

finetune.py model [MODEL_TYPE]          writes a tiny chat model into `model`
finetune.py job ELASTIC MODEL DUMP      checks a LoRA job that has trained on alpaca.json
finetune.py templates ELASTIC           checks the tokens and masks of several templates
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy
import peft
import tokenizers
import torch
import transformers

# Token ids, and 1 for those that count in the loss.
Example = tuple[list[int], list[int]]
Record = dict[str, Any]

CHATML = (
    "{% for m in messages %}{{ '<s>' + m.role + '\n' + m.content + '</s>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<s>assistant\n' }}{% endif %}"
)
WITH_BLOCKS = """{{- bos_token }}
{% set state = namespace(turns=0) %}
{% if tools is not none %}
    {% for tool in tools %}{{ tool | tojson(indent=2) }}{% endfor %}
{% endif %}
{% for m in messages %}
    {% if m['role'].startswith('sys') %}{{ m.content | trim }}{% continue %}{% endif %}
    {% set state.turns = state.turns + 1 %}
[{{ m.role.upper() }} {{ state.turns }}]
    {% if m.role == 'assistant' %}
        {%- generation -%}
            {{ m.tool_calls[0] | tojson if 'tool_calls' in m else m.content.strip() }}
            {{- eos_token }}
        {%- endgeneration %}
    {% else %}
{{ m.get('content').split('|')[::-1] | join(' ') }}
    {% endif %}
{% endfor %}
"""
# Like Qwen3's, it drops the reasoning of earlier turns.
REWRITING = CHATML.replace("m.content", "(m.content if loop.last else m.content.split('|')[-1])")
LAST_QUESTION = CHATML.replace("m.c", "('Now: ' if loop.last and m.role == 'user' else '') + m.c")


def chat(*texts: str) -> list[Record]:
    return [{"role": ["user", "assistant"][n % 2], "content": t} for n, t in enumerate(texts)]


def write_model(kind: str = "llama") -> None:
    bpe = tokenizers.ByteLevelBPETokenizer()
    text = "user assistant Add the numbers. The sum is"
    bpe.train_from_iterator([text] * 2, 300, special_tokens=["<s>", "</s>"], show_progress=False)
    transformers.PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=tokenizers.Tokenizer.from_str(bpe.to_str()),
        bos_token="<s>",
        eos_token="</s>",
        chat_template=CHATML,
    ).save_pretrained("model")
    config = transformers.AutoConfig.for_model(
        kind,
        vocab_size=320,
        head_dim=8,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        initializer_range=0.2,
        tie_word_embeddings=True,
    )
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).bfloat16().save_pretrained("model")  # type: ignore[no-untyped-call]


def stored(split: str) -> list[Example]:
    """The examples of the one dataset in the cache, without the padding."""
    (path,) = Path("cache").glob(f"**/{split}.tok")
    words = numpy.fromfile(path, "<u4")
    seq_len, words = words[3], words[16:]
    starts = words >> 30 & 1
    assert starts[::seq_len].all(), "an example spans two sequences"
    parts = numpy.split(words, starts.nonzero()[0][1:])
    examples = [((part % 2**30).tolist(), (1 - (part >> 31)).tolist()) for part in parts]
    return [example for example in examples if any(example[1])]


def encode(tokenizer: Any, messages: list[Record], prompt: bool = False) -> list[int]:
    return list(tokenizer.apply_chat_template(messages, add_generation_prompt=prompt)["input_ids"])


def completions(tokenizer: Any, messages: list[Record], turns: list[int]) -> Example:
    """The mask has the tokens that each of these turns adds to its prompt."""
    ids = encode(tokenizer, messages)
    mask = numpy.zeros(len(ids), int)
    for turn in turns:
        start = len(encode(tokenizer, messages[:turn], prompt=True))
        mask[start : len(encode(tokenizer, messages[: turn + 1]))] = 1
    return ids, mask.tolist()


def load(name: str) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def check_job(elastic: str, name: str, dump: str) -> None:
    # AutoTokenizer would drop the pre-tokenizer for digits that SmolLM2's tokenizer.json has.
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(name)
    expected = []
    for record in json.loads(Path("alpaca.json").read_text()):
        question = f"{record['instruction']}\n\n{record['input']}".strip()
        expected.append(completions(tokenizer, chat(question, record["output"]), [1]))
    assert sorted(stored("train") + stored("validation")) == sorted(expected)

    (adapter,) = Path(dump, "checkpoint").glob("adapter-*")
    step = adapter.with_name(adapter.name.replace("adapter", "step"))
    generate = ["generate", "--prompt=Add 2 and 3.", "--tokens=0", "--logits=logits"]
    subprocess.run([elastic, *generate, "--ckpt", step], check=True)
    subprocess.run([elastic, "ckpt", "to-hf", step, "merged"], check=True)
    prompt = torch.tensor([encode(tokenizer, chat("Add 2 and 3."), prompt=True)])
    ours = torch.from_numpy(numpy.fromfile("logits", "<f4"))

    def distance(model: Any) -> float:
        return float((model(prompt).logits.flatten() - ours).abs().max() / ours.abs().max())

    base = load(name)
    untrained = distance(base)
    tuned = peft.PeftModel.from_pretrained(base, adapter)
    trained = [distance(tuned), distance(load("merged"))]
    print(f"logits differ by {trained} of the largest, and by {untrained} without the adapter")
    assert max(trained) < 1e-4 and untrained > 1e-2

    # One example at a time, so the loss differs if packed examples see each other.
    losses = []
    for tokens, mask in stored("validation"):
        ids = torch.tensor(tokens)
        logits = tuned(ids[None]).logits[0, :-1]
        each = torch.nn.functional.cross_entropy(logits, ids[1:], reduction="none")
        losses.append(each[torch.tensor(mask[1:]) == 1])
    loss = json.loads(Path("summary.json").read_text())["val_loss"]
    assert abs(torch.cat(losses).mean() - loss) < 1e-4, (torch.cat(losses).mean(), loss)


def check_templates(elastic: str) -> None:
    write_model()
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained("model")

    def prepared(template: str, record: Record, flags: str = "") -> list[Example]:
        tokenizer.chat_template = template
        tokenizer.save_pretrained("model")
        shutil.rmtree("cache", ignore_errors=True)
        Path("data.jsonl").write_text(json.dumps(record))
        line = (
            "finetune model --data data.jsonl --data.val_split_fraction 0 "
            f"--training.dataset_cache_folder cache --print-examples 1 {flags}"
        )
        subprocess.run([elastic, *line.split()], check=True)
        return sorted(stored("train"))

    turns = chat("Add the numbers 語", "hm|The sum  is é ", "And?", "so|No more.", "Bye")
    names = {"user": "human", "assistant": "gpt"}
    shared = {"conversations": [{"from": names[t["role"]], "value": t["content"]} for t in turns]}
    assert prepared(CHATML, shared) == [completions(tokenizer, turns, [1, 3])]
    expected = [completions(tokenizer, turns[:4], [1, 3])]
    assert (
        prepared(LAST_QUESTION, {"messages": turns[:4]}, "--training.dataset_reader 6") == expected
    )
    # A server marks each question in turn as the last one.
    found, expected = prepared(LAST_QUESTION, {"messages": turns[:4]}), []
    for turn in (1, 3):
        prompt = tokenizer.apply_chat_template(turns[:turn], add_generation_prompt=True)[
            "input_ids"
        ]
        answer = tokenizer.encode(turns[turn]["content"] + "</s>\n", add_special_tokens=False)
        expected.append((prompt + answer, [0] * len(prompt) + [1] * len(answer)))
    assert found == sorted(expected), (found, expected)
    assert prepared(REWRITING, {"messages": turns}) == sorted(
        completions(tokenizer, turns[: turn + 1], [turn]) for turn in [1, 3]
    )

    tools = [{"name": "a<b's é", "arguments": {"z": [1, 2.5, None, True], "empty": []}}]
    call: Record = {"role": "assistant", "content": None, "tool_calls": tools}
    messages = [{"role": "system", "content": " Be brief. "}, *turns, call]
    found = prepared(WITH_BLOCKS, {"messages": messages, "tools": tools})
    theirs = tokenizer.apply_chat_template(messages, tools, return_assistant_tokens_mask=True)
    assert found == [(theirs["input_ids"], theirs["assistant_masks"])], (found, theirs)

    flags = "--data.prompt_style alpaca --data.mask_prompt false"
    ids = tokenizer.encode(
        "<s>Below is an instruction that describes a task, paired with an input that provides "
        "further context. Write a response that appropriately completes the request.\n\n"
        "### Instruction:\nAdd\n\n### Input:\n1 1\n\n### Response:\n2</s>"
    )
    found = prepared(CHATML, {"instruction": "Add", "input": "1 1", "output": 2}, flags)
    assert found == [(ids, [0] + [1] * (len(ids) - 1))]


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    commands: Record = {"model": write_model, "job": check_job, "templates": check_templates}
    commands[sys.argv[1]](*sys.argv[2:])
