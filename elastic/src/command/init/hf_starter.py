"""Trains a causal language model with transformers' Trainer, through node failures.

    elastic run --standalone 1 train.py [-- --epochs 1 --lora_r 0]

It needs transformers, accelerate and datasets, and peft for LoRA. A record has `messages`,
`instruction` and `output`, `input_ids` and `labels`, or `text`.
A text file is cut into sequences.
"""

import argparse
from pathlib import Path
from typing import Any

import datasets
import transformers

import elastic

MODEL = "distilbert/distilgpt2"
DATA = "data.jsonl"
FROM_SCRATCH = False

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default=MODEL, help="a hub name or a folder")
parser.add_argument("--data", default=DATA, help="a file, a folder, or a dataset on the hub")
parser.add_argument("--out_dir", default="out/trainer", help="a folder that all nodes share")
parser.add_argument("--devices", type=int, default=1, help="the most GPUs that will train")
parser.add_argument("--batch_size", type=int, default=16, help="examples per update")
parser.add_argument("--micro_batch_size", type=int, default=1)
parser.add_argument("--max_seq_length", type=int, default=1024)
parser.add_argument("--epochs", type=float, default=3)
parser.add_argument("--max_steps", type=int, default=-1)
parser.add_argument("--lora_r", type=int, default=0, help="0 trains all weights")
parser.add_argument("--learning_rate", type=float)
args = parser.parse_args()
if args.batch_size % (args.micro_batch_size * args.devices):
    parser.error("--batch_size must be a multiple of --micro_batch_size times --devices")

tokenizer: Any = transformers.AutoTokenizer.from_pretrained(args.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token


def load(name: str) -> Any:
    path = Path(name)
    if name.startswith("hf://datasets/"):
        address, _, part = name.removeprefix("hf://datasets/").partition("#")
        owner, repository, *files = address.split("/", 2)
        repository, _, revision = repository.partition("@")
        config, _, split = part.partition("/")
        choice = {
            "revision": revision or None,
            "data_files": files or None,
            "split": split or "train",
        }
        return datasets.load_dataset(f"{owner}/{repository}", config or None, **choice)
    if not path.is_file():
        return datasets.load_dataset(name, split="train")
    kinds = {".json": "json", ".jsonl": "json", ".csv": "csv", ".parquet": "parquet"}
    if kind := next((kinds[suffix] for suffix in path.suffixes if suffix in kinds), None):
        return datasets.load_dataset(kind, data_files=name, split="train")
    return datasets.Dataset.from_dict({"text": [path.read_text()]})


def render(messages: list[dict[str, str]], is_prompt: bool) -> list[int]:
    if tokenizer.chat_template:
        text = tokenizer.apply_chat_template(
            messages, tokenize=False, add_generation_prompt=is_prompt
        )
        return list(tokenizer(text, add_special_tokens=False).input_ids)
    text = "\n".join(f"{message['role']}: {message['content']}" for message in messages)
    end = "\nassistant:" if is_prompt else tokenizer.eos_token
    return list(tokenizer(text + end).input_ids)


def is_trained(message: dict[str, Any]) -> bool:
    """Whether this is an answer that the record does not keep out of the loss."""
    marks = ["weight", "train", "training", "trainable", "loss", "loss_mask"]
    is_marked = message.get("masked") or any(message.get(mark) == 0 for mark in marks)
    if message["role"] not in ("system", "developer", "user", "assistant", "tool", "ipython"):
        raise SystemExit(f"a message has the role {message['role']!r}: adapt examples()")
    return message["role"] == "assistant" and not is_marked


def examples(record: dict[str, Any]) -> list[tuple[list[int], list[int]]]:
    """The tokens of each example, and their labels."""
    messages, length = record.get("messages"), args.max_seq_length
    if ids := record.get("input_ids"):
        ones = [1] * len(ids)
        masks = ["attention_mask", "completion_mask", "assistant_masks", "loss_mask"]
        columns = [record.get("labels") or ids, *(record.get(mask) or ones for mask in masks)]
        rows = zip(ids, *columns, strict=True)
        kept = [(id, label if all(on) else -100) for id, label, seen, *on in rows if seen][:length]
        return [([id for id, _ in kept], [label for _, label in kept])]
    if not messages and record.get("output"):
        question = "\n\n".join(filter(None, [record.get("instruction"), record.get("input")]))
        turns = {"user": question, "assistant": record["output"]}
        messages = [{"role": role, "content": text} for role, text in turns.items()]
    if messages:
        # Only the last trained answer is in the loss.
        while messages and not is_trained(messages[-1]):
            messages = messages[:-1]
        if not messages:
            return []
        ids, prompt = render(messages, False), len(render(messages[:-1], True))
        return [(ids[:length], ([-100] * prompt + ids[prompt:])[: len(ids[:length])])]
    if "text" not in record:
        raise SystemExit(f"a record has only the fields {list(record)}: adapt examples()")
    ids = tokenizer((record["text"] or "") + tokenizer.eos_token).input_ids
    return [(ids[start : start + length],) * 2 for start in range(0, len(ids), length)]


def encode(batch: dict[str, list[Any]]) -> dict[str, list[list[int]]]:
    records = [dict(zip(batch, row, strict=True)) for row in zip(*batch.values(), strict=True)]
    found = [it for record in records for it in examples(record) if set(it[1][1:]) - {-100}]
    return {"input_ids": [ids for ids, _ in found], "labels": [labels for _, labels in found]}


data = load(args.data)
data = data.map(encode, batched=True, remove_columns=data.column_names)
transformers.set_seed(42)
auto: Any = transformers.AutoModelForCausalLM
if FROM_SCRATCH:
    model = auto.from_config(transformers.AutoConfig.from_pretrained(args.model), dtype="float32")
else:
    model = auto.from_pretrained(args.model, dtype="float32")
if args.lora_r:
    import peft

    lora = peft.LoraConfig(r=args.lora_r, target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(model, lora)

has_gpu = elastic.device().type == "cuda"
settings = transformers.TrainingArguments(
    output_dir=args.out_dir,
    per_device_train_batch_size=args.micro_batch_size,
    gradient_accumulation_steps=args.batch_size // (args.micro_batch_size * args.devices),
    num_train_epochs=args.epochs,
    max_steps=args.max_steps,
    learning_rate=args.learning_rate or (2e-4 if args.lora_r or FROM_SCRATCH else 2e-5),
    lr_scheduler_type="cosine",
    save_strategy="no",
    use_cpu=not has_gpu,
    bf16=has_gpu,
)
trainer = elastic.hf(transformers.Trainer, devices=args.devices)(
    model=model,
    args=settings,
    train_dataset=data,
    processing_class=tokenizer,
    data_collator=transformers.DataCollatorForSeq2Seq(tokenizer),
)
trainer.train()
trainer.save_model()
