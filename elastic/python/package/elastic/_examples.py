"""The built-in engine's reader of training data, for scripts."""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from _elastic import launch, native

from ._process import warn

# The readers of raw files are in the `elastic` binary, and not in the extension module.
PROGRAM = Path(native.__file__).with_name("bin") / "elastic"
NEWEST_READER = 8
# The first reader that keeps examples whole and minds untrained tokens, and
# the length of sequences otherwise.
WHOLE_READER, USUAL_LENGTH = 8, 2048
# A tokenizer without a limit has a `model_max_length` of 1e30.
LONGEST_CONTEXT = 1 << 24
# Files of a prepared dataset: the notes on its records, and the record of each training example.
NOTES_FILE, RECORDS_FILE, PLAIN_FILE = "records.txt", "records.u32", "plain"
# The argument to show for each engine key in the binary's messages. A script cannot set keys.
ARGUMENTS = {
    "--text-key or training.dataset_text_key": "columns",
    "sft.chat_template": "tokenizer.chat_template",
    "sft.columns": "columns",
    "training.dataset_cache_folder": "cache_folder",
    "training.dataset_reader": "reader",
    "training.seq_len": "max_length",
}

# Tokenizers differ in how they treat whitespace, digits, case and Unicode forms.
PROBE = "Do:\n\n1. It's  HE'LL\r\n    3 is 1200345.\t(x)/y!\n aB e\u0301 \ufb01 \u4e2d\u6587 "


class Examples(torch.utils.data.Dataset[dict[str, list[int]]]):
    """The `input_ids` and `labels` of each example, read from the cache on demand."""

    # The examples whose lengths `elastic plan` reads.
    _sample = 1024

    def __init__(
        self,
        folder: str,
        max_length: int,
        chat_template: str | None,
        reader: int,
        held_out: bool = False,
        indices: Sequence[int] | None = None,
    ) -> None:
        self.chat_template = chat_template
        self._folder = folder
        self._arguments = (folder, max_length, chat_template, reader)
        self._reader = reader
        self._held_out = held_out
        self._file = native.Examples(folder, max_length, held_out)
        self._indices = range(len(self._file)) if indices is None else indices

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: int) -> dict[str, list[int]]:
        ids, labels = self._file.read(self._indices[index])
        return {"input_ids": ids, "labels": labels}

    def __reduce__(self) -> tuple[Any, ...]:
        return Examples, (*self._arguments, self._held_out, self._indices)

    def split(self, fraction: float, limit: int = -1) -> tuple["Examples", "Examples"]:
        if not 0 <= fraction < 1:
            raise ValueError(f"the held-out fraction must be from 0 to below 1, not {fraction!r}")
        training = self
        held_out = Examples(*self._arguments, held_out=True)
        if fraction and not held_out:
            chosen = self._choose(fraction)
            held_out = Examples(*self._arguments, indices=chosen)
            training = Examples(*self._arguments, indices=sorted({*self._indices} - {*chosen}))
        if 0 <= limit < len(held_out):
            held_out._indices = evenly_spaced(held_out._indices, limit)
        return training, held_out

    def _choose(self, fraction: float) -> list[int]:
        """The examples to hold out. From reader 6 on, those of the same records as the engine."""
        file = Path(self._folder, RECORDS_FILE)
        if self._held_out or not file.exists():
            count = min(max(1, round(fraction * len(self))), len(self) - 1)
            return evenly_spaced(self._indices, count)
        indices = np.asarray(self._indices, dtype=np.int64)
        # The records are numbered anew, since these examples may be a part of the dataset.
        _, records = np.unique(np.fromfile(file, "<u4")[indices], return_inverse=True)
        is_held_out = np.ceil(records * fraction) < np.ceil((records + 1) * fraction)
        if is_held_out.all():
            is_held_out = records != records.max(initial=0)
        chosen: list[int] = indices[is_held_out].tolist()
        return chosen

    def untrained_tokens(self, model: Any) -> str:
        """The tokens in the loss whose output rows are untrained, for `Pretrained.lora_tokens`."""
        run = launch.current
        if run and run.stored and run.stored.has_trained:
            # The job's checkpoints have the rows that it began with, whatever its data is now.
            indices = run.stored.facts.get("token_rows", "")
        elif self._reader < WHOLE_READER:
            # So does a rollback of an older job.
            indices = ""
        else:
            head = None if run and not run.has_weights else model.get_output_embeddings()
            found = self._find_untrained(head, [])
            indices = found[1] if found else ""
        if run:
            run.token_rows = indices
        return indices

    def _find_untrained(self, head: Any, trained: list[int]) -> tuple[str, str] | None:
        if type(head) is not torch.nn.Linear or head.weight.is_meta:
            return None
        rows = head.weight
        return native.untrained_tokens(
            self._folder, len(rows), trained, lambda ids: rows[ids].float().tolist()
        )

    def _check_tokens(self, model: Any) -> None:
        """Refuses a frozen head that cannot learn a token, unless the script trains other rows."""
        head = getattr(model, "get_output_embeddings", lambda: None)()
        # PEFT's layer for `trainable_token_indices` wraps the head.
        adapter = getattr(head, "token_adapter", None)
        trained = [n for ids in adapter.token_indices.values() for n in ids] if adapter else []
        head = adapter.base_layer if adapter else head
        if head is None or any(weight.requires_grad for weight in head.parameters()):
            return
        if not (found := self._find_untrained(head, trained)):
            return
        message, indices = found
        if not (launch.current and launch.current.is_finetune):
            # A script cannot set keys.
            # With a plain list, PEFT would train only the embedding's rows, and not the head's.
            message = (
                f"{message.partition('--lora.trainable_token_indices')[0]}and the starter's "
                f"--lora_trainable_token_indices {indices}, or with "
                f'LoraConfig(trainable_token_indices=source.lora_tokens("{indices}"))'
            )
        if not trained and self._reader >= WHOLE_READER:
            raise ValueError(message)
        warn(message)

    def _fingerprint(self) -> str:
        return f"tokens {self._file.fingerprint():x}"

    def _longest(self) -> int:
        return self._file.longest()

    def _shown(self) -> str:
        """The folder for `--print-examples`."""
        return self._folder

    def _description(self) -> dict[str, object]:
        """What a model's description says about its data. See `description.py`."""
        template = self.chat_template if isinstance(self.chat_template, str) else None
        is_plain = Path(self._folder, PLAIN_FILE).exists()
        has_answers = Path(self._folder, NOTES_FILE).exists() and not is_plain
        return {"has_answers": has_answers, "chat_template": template}


def examples_of(trainer: Any) -> Any:
    """A trainer's training set, or the `Chats` that it is made of."""
    return getattr(trainer, "_examples", trainer.train_dataset)


def evenly_spaced(items: Sequence[int], count: int) -> list[int]:
    return [items[(2 * index + 1) * len(items) // (2 * count)] for index in range(count)]


def read_examples(
    data: str | os.PathLike[str],
    tokenizer: Any,
    *,
    max_length: int | None = None,
    context_length: int | None = None,
    columns: str = "",
    pretraining: bool = False,
    reader: int | None = None,
    cache_folder: str | os.PathLike[str] | None = None,
) -> Examples:
    """Reads data into the tokens and labels that `elastic finetune` would train on.

    The examples are not in the order of the files, and held-out files are left out.

    Args:
        data: A file, a folder, a bucket URL or a dataset on the Hugging Face hub. Text files are
            cut into sequences, as for `elastic pretrain`.
        tokenizer: A fast tokenizer of transformers. Its chat template formats the examples. If it
            has none, they get Alpaca's prompt.
        max_length: The number of tokens at which an example is truncated. By default, examples stay
            whole, and text is cut into sequences of 2048 tokens.
        context_length: The most tokens that the model takes. Without `max_length`, a longer example
            is an error. The default is the tokenizer's `model_max_length`.
        columns: Other names for the records' fields, such as `"instruction=question,output=reply"`.
        pretraining: Whether to join the `text` of all records and cut it into sequences, instead
            of making one example of each record.
        reader: The version of the rules for reading data. The default is the newest one when the
            job was created.
        cache_folder: Where the prepared examples are kept. The default is `elastic/datasets` under
            `XDG_CACHE_HOME` or `~/.cache`.

    Returns:
        A PyTorch dataset of dicts with `input_ids` and `labels`. Its attribute `chat_template` is
        the template that formatted them. Its method `split(fraction, limit=-1)` returns a training
        set, and a validation set of at most `limit` examples. Those come from the held-out files,
        or else from that fraction of the records. `untrained_tokens(model)` gives the indices for
        `Pretrained.lora_tokens` without which LoRA could not learn all tokens in the loss.

    Example:
        ```python
        examples = elastic.read_examples("chats.jsonl", tokenizer, max_length=1024, reader=8)
        collator = transformers.DataCollatorForSeq2Seq(tokenizer)
        batch = collator([examples[0], examples[1]])
        ```
    """
    options: dict[str, Any] = {"columns": columns, "reader": reader, "cache_folder": cache_folder}
    flags = ["--pretraining"] if pretraining else []
    return prepare_examples(data, tokenizer, flags, max_length, context_length, **options)


def prepare_examples(
    data: str | os.PathLike[str],
    tokenizer: Any,
    flags: list[str],
    max_length: int | None = None,
    context_length: int | None = None,
    columns: str = "",
    reader: int | None = None,
    cache_folder: str | os.PathLike[str] | None = None,
) -> Examples:
    if max_length is not None and (not isinstance(max_length, int) or max_length < 2):
        raise ValueError(f"max_length must be an integer of at least 2, not {max_length!r}")
    if not getattr(tokenizer, "is_fast", False):
        raise TypeError(
            f"tokenizer is a {type(tokenizer).__name__}, but read_examples needs one that has a "
            "tokenizer.json, such as a PreTrainedTokenizerFast"
        )
    if not (launch.current and launch.current.is_finetune):
        note_other_tokens(tokenizer)
    if reader is None and (run := launch.current):
        run.reader = NEWEST_READER
        if run.stored and run.stored.has_trained:
            # 0.3.0 did not record the reader's version.
            run.reader = int(run.stored.facts.get("reader", 4))
        reader = run.reader
    flags = [*flags, f"--data={os.fspath(data)}"]
    if max_length is None and (reader or NEWEST_READER) >= WHOLE_READER:
        context = int(min(context_length or tokenizer.model_max_length, LONGEST_CONTEXT))
        flags += [f"--whole-up-to={context}"]
        max_length = min(USUAL_LENGTH, context)
    max_length = max_length or USUAL_LENGTH
    flags += [f"--max-length={max_length}"]
    flags += [f"--columns={columns}"] if columns else []
    flags += [] if reader is None else [f"--reader={reader}"]
    flags += [] if cache_folder is None else [f"--cache-folder={os.fspath(cache_folder)}"]
    with tempfile.TemporaryDirectory() as folder:
        tokenizer.save_pretrained(folder)
        command = [str(PROGRAM), "data", "examples", f"--tokenizer={folder}", *flags]
        answer = prepare(command)
    template = answer["chat_template"] or tokenizer.chat_template
    return Examples(answer["folder"], answer["max_length"], template, reader or NEWEST_READER)


def note_other_tokens(tokenizer: Any) -> None:
    """Prints a note if the tokenizer differs from its tokenizer.json, as in transformers 5."""
    import tokenizers
    from transformers.utils.hub import cached_file

    try:
        file = cached_file(tokenizer.name_or_path, "tokenizer.json", local_files_only=True)
        stored = tokenizers.Tokenizer.from_file(str(file))
        stored.no_padding()
        stored.no_truncation()
        engine = stored.encode(PROBE, add_special_tokens=False).ids
    except Exception:  # There may be no such file, and tokenizers raises no narrower type.
        return
    if engine != tokenizer.encode(PROBE, add_special_tokens=False):
        print(
            f"elastic: note: this {type(tokenizer).__name__} splits some texts otherwise than "
            f"{tokenizer.name_or_path}/tokenizer.json, which the engine follows: for those "
            "tokens, load it with PreTrainedTokenizerFast.from_pretrained",
            file=sys.stderr,
        )


def prepare(command: list[str]) -> dict[str, Any]:
    """Runs the program, prints its notes as they come, and returns its answer."""
    with tempfile.TemporaryFile() as output:
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.PIPE
        ) as program:
            for line in program.stderr or ():
                print(translated(line.decode(errors="replace")), end="", file=sys.stderr)
        output.seek(0)
        printed = output.read()
    if not printed:
        raise RuntimeError(f"the preparation of the data ended with status {program.returncode}")
    answer: dict[str, Any] = json.loads(printed)
    if "error" in answer:
        kind = {2: ValueError, os.EX_TEMPFAIL: ConnectionError}.get(program.returncode, OSError)
        raise kind(translated(answer["error"]))
    return answer


def translated(message: str) -> str:
    if launch.current and launch.current.is_finetune:
        # `elastic finetune` has the engine's keys. But it unpacks and splits the examples later.
        return re.sub(r" in \S+ sequences? of .* held out", "", message)
    for key, argument in ARGUMENTS.items():
        message = message.replace(key, argument)
    return message
