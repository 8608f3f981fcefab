"""Preference pairs and chats with images, as the datasets that TRL tokenizes and collates.

The binary checks and splits the records, and writes them beside their tokens: see `chats.rs` in the
crate `prepare`. Each line has a record, the files of its images, and its place in the user's data.
"""

import hashlib
import importlib
import json
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from ._examples import Examples, evenly_spaced, prepare_examples
from ._hf.tiled_loss import NO_LABEL

FILES = ("train.jsonl", "validation.jsonl")
# The digest of the images, with the sizes and times of the files that gave it.
CHECKED_FILE = "checked.json"
# Some examples for `--print-examples`.
COLLATED_FILE = "collated.json"
# The examples that a dry run collates. Each may take a processor a tenth of a second.
SAMPLE = 64


class Chats(Examples):
    """`dataset` is for the trainer. An item has the `input_ids` and `labels` that it gets."""

    _sample = SAMPLE

    def __init__(self, tokens: Examples, dataset: Any, processor: Any, has_pairs: bool) -> None:
        super().__init__(*tokens._arguments)
        self.dataset, self.has_pairs = dataset, has_pairs
        self._processor, self._images, self._trainer = processor, "", None

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> dict[str, list[int]]:
        rows = self._rows(index)
        return {name: [it for row in rows for it in row[name]] for name in ("input_ids", "labels")}

    def classes(self) -> tuple[Any, Any]:
        """The trainer that takes this data, and the class of its arguments."""
        library = needed("trl" if self.has_pairs else "transformers")
        if self.has_pairs:
            return library.DPOTrainer, library.DPOConfig
        return library.Trainer, library.TrainingArguments

    def loss_types(self, names: str) -> list[str]:
        """Splits `names` at commas, and checks them, which TRL does only in its first step."""
        described = self.classes()[1].__dataclass_fields__["loss_type"].metadata["help"]
        known = dict.fromkeys(re.findall(r"'(\w+)'", described))
        if unknown := [name for name in names.split(",") if name not in known]:
            raise ValueError(f"TRL has no loss type {unknown[0]!r}, but {', '.join(known)}")
        return names.split(",")

    def collator(self) -> Any:
        """TRL's collator for chats with images. `DPOTrainer` makes its own."""
        kind = needed("trl.trainer.sft_trainer").DataCollatorForVisionLanguageModeling
        return kind(self._processor, completion_only_loss=True)

    def attach(self, trainer: Any) -> None:
        """Lets the job identify its data, and `elastic plan` measure it."""
        self._trainer, trainer._examples = trainer, self

    def _rows(self, index: int) -> list[dict[str, list[int]]]:
        trainer: Any = self._trainer
        batch = collated(trainer, trainer.train_dataset[index])
        rows = zip(batch["input_ids"], batch["labels"], batch["attention_mask"].bool(), strict=True)
        return [{"input_ids": a[kept].tolist(), "labels": b[kept].tolist()} for a, b, kept in rows]

    def _fingerprint(self) -> str:
        return super()._fingerprint() + self._images

    def _longest(self) -> int:
        """Of a sample if there are images, whose tokens only the processor knows."""
        sample = evenly_spaced(range(len(self)), min(len(self), SAMPLE))
        sampled = max(len(self[index]["input_ids"]) for index in sample)
        return max(sampled, super()._longest() * (1 + self.has_pairs))

    def _shown(self) -> str:
        count, shown = len(self._trainer.train_dataset), []  # type: ignore[attr-defined]
        for index in evenly_spaced(range(count), min(count, SAMPLE)):
            sides = (", chosen", ", rejected") if self.has_pairs else ("",)
            rows = zip(sides, self._rows(index), strict=True)
            shown.append([row | {"title": f"example {index + 1} of {count}{s}"} for s, row in rows])
        replace(Path(self._folder, COLLATED_FILE), json.dumps(shown))
        return self._folder

    def untrained_tokens(self, model: Any) -> str:
        # TRL reads the head's weight, and would ignore rows that are trained beside it.
        return "" if self.has_pairs else super().untrained_tokens(model)

    def _check_tokens(self, model: Any) -> None:
        if not self.has_pairs:
            super()._check_tokens(model)


def read_chats(
    data: str | os.PathLike[str],
    processor: Any,
    *,
    pairs: bool = False,
    val_split_fraction: float = 0.0,
    val_limit: int = -1,
    **reading: Any,
) -> tuple[Chats, Chats]:
    """Reads preference pairs or chats with images, for TRL to tokenize.

    It takes the forms of TRL, Axolotl, LLaMA-Factory, LLaVA and OpenAI, and decodes each image once
    to check it.

    Args:
        data: A file, a folder, a bucket URL or a dataset on the Hugging Face hub.
        processor: The model's processor, to read images too, or else its tokenizer.
        pairs: Whether each record has a chosen and a rejected answer.
        val_split_fraction: The share of the records to hold out, unless files are held out.
        val_limit: The most held-out examples.
        **reading: Further arguments of `read_examples`.

    Returns:
        The training set and the validation set. The attribute `dataset` of each is for the trainer
        that `classes()` returns with the class of its arguments. Without pairs, that needs
        `collator()`. Pass the trainer to the training set's `attach` before `train()`.

    Example:
        ```python
        pairs, held_out = elastic.read_chats("pairs.jsonl", tokenizer, pairs=True)
        ```
    """
    tokenizer = getattr(processor, "tokenizer", processor)
    has_images = tokenizer is not processor
    if has_images and reading.get("max_length"):
        raise ValueError("truncation would cut images: leave max_length (training.seq_len) unset")
    if not (pairs or has_images):
        raise ValueError("chats without pairs or a processor are for read_examples")
    datasets = needed("datasets")
    # Before the data is prepared, which may take long.
    needed("trl")
    datasets.disable_progress_bars()
    flags = [f"--val-split-fraction={val_split_fraction}"]
    flags += ["--pairs"] * pairs + ["--images"] * has_images
    tokens = prepare_examples(data, tokenizer, flags, **reading)
    folder = Path(tokens._folder)
    parts: list[Chats] = []
    for file in map(folder.joinpath, FILES):
        lines = datasets.Dataset.from_dict({"text": []})
        if file.stat().st_size:
            lines = datasets.Dataset.from_text(str(file), cache_dir=str(folder / "arrow"))
        if parts and 0 <= val_limit < len(lines):
            lines = lines.select(evenly_spaced(range(len(lines)), val_limit))
        lines.set_transform(partial(decode, has_images=has_images))
        parts.append(Chats(tokens, lines, processor, pairs))
    parts[0]._images = check_records(folder)
    processor.chat_template = tokens.chat_template
    return parts[0], parts[1]


def needed(module: str) -> Any:
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise ValueError(f"DPO and images need TRL ({error}): pip install trl") from None


def decode(batch: dict[str, list[Any]], has_images: bool) -> dict[str, list[Any]]:
    """Turns lines into TRL's columns. Arrow would give all messages and tools the same keys."""
    records = []
    for record, images, _ in map(json.loads, batch.get("text", ())):
        record |= {} if "prompt" in record else needed("trl").extract_prompt(record)
        record |= {"images": [*map(open_image, images)]} if has_images else {}
        records.append({"tools": None, "chat_template_kwargs": {}} | record)
    columns = {name: [one[name] for one in records] for name in (records[0] if records else ())}
    # TRL has made the other columns.
    return columns | {name: values for name, values in batch.items() if name != "text"}


def open_image(file: str) -> Any:
    from PIL import Image, ImageOps

    with Image.open(file) as image:
        return ImageOps.exif_transpose(image).convert("RGB")


def lines_of(folder: Path) -> Iterator[Any]:
    for name in FILES:
        with open(folder / name, "rb") as file:
            yield from map(json.loads, file)


def check_records(folder: Path) -> str:
    """Refuses what TRL would fail on during training. Returns the digest of the images."""
    places, kinds, order = dict[str, str](), dict[bool, str](), []
    for record, images, place in lines_of(folder):
        kinds.setdefault(isinstance(record.get("prompt"), list), place)
        places |= {file: place for file in images if file not in places}
        order.append(images)
    if len(kinds) > 1:
        raise ValueError(f"{kinds[True]} is a chat, but {kinds[False]} is plain text: use one form")
    if not places:
        return ""
    stamp = hashlib.sha256(repr([*map(stamp_of, places.items())]).encode()).hexdigest()
    checked = folder / CHECKED_FILE
    if checked.exists() and (known := json.loads(checked.read_bytes()).get(stamp)):
        return str(known)
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        digests = dict(zip(places, pool.map(digest_of, places.items()), strict=True))
    everything = repr([[digests[file] for file in images] for images in order])
    digest = f", images {hashlib.sha256(everything.encode()).hexdigest()[:16]}"
    replace(checked, json.dumps({stamp: digest}))
    return digest


def stamp_of(image: tuple[str, str]) -> tuple[int, int]:
    try:
        status = os.stat(image[0])
    except OSError as error:
        raise ValueError(f"{image[1]} has an image that cannot be read: {error}") from None
    return status.st_size, status.st_ctime_ns


def digest_of(image: tuple[str, str]) -> str:
    file, place = image
    try:
        open_image(file)
    except Exception as error:  # Pillow's decoders raise many types.
        raise ValueError(f"{place} has an image that cannot be decoded: {error}") from None
    return hashlib.sha256(Path(file).read_bytes()).hexdigest()


def replace(file: Path, text: str) -> None:
    """Other processes may read the file meanwhile."""
    partial_file = file.with_name(f".{file.name}.{os.getpid()}")
    partial_file.write_text(text)
    partial_file.replace(file)


def collated(trainer: Any, example: Any) -> dict[str, Any]:
    """The model's inputs for one example, with labels. A pair has two rows."""
    batch = dict(trainer.data_collator([example]))
    if (is_answer := batch.pop("completion_mask", None)) is not None:
        batch["labels"] = batch["input_ids"].masked_fill(is_answer == 0, NO_LABEL)
    return batch
