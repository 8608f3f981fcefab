"""The built-in engine's reader of training data, for scripts."""

import json
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import torch

from _elastic import native

# The readers of raw files are in the program, and not in the extension module.
PROGRAM = Path(native.__file__).with_name("bin") / "elastic"


class Examples(torch.utils.data.Dataset[dict[str, list[int]]]):
    """The `input_ids` and `labels` of each example, read from the cache on demand."""

    def __init__(self, folder: str, max_length: int, chat_template: str | None) -> None:
        self.chat_template = chat_template
        self._arguments = (folder, max_length, chat_template)
        self._file = native.Examples(folder, max_length)

    def __len__(self) -> int:
        return len(self._file)

    def __getitem__(self, index: int) -> dict[str, list[int]]:
        ids, labels = self._file.read(range(len(self))[index])
        return {"input_ids": ids, "labels": labels}

    def __reduce__(self) -> tuple[Any, ...]:
        return Examples, self._arguments


def read_examples(
    data: str | os.PathLike[str],
    tokenizer: Any,
    *,
    max_length: int = 2048,
    columns: str = "",
    pretraining: bool = False,
    reader: int | None = None,
) -> Examples:
    """The tokens and labels that `elastic finetune` would train on, as a PyTorch dataset.

        data = elastic.read_examples("chats.jsonl", tokenizer, max_length=1024)

    The examples are not in the order of the files, and held-out files are left out. Without a chat
    template they get Alpaca's prompt. The result's `chat_template` is the template of their format.

    Args:
        data: A file, a folder, a bucket URL or a dataset on the hub. Text files are cut into
            sequences, as for `elastic pretrain`.
        tokenizer: A fast tokenizer of transformers.
        max_length: Longer examples are truncated. Messages call it `training.seq_len`.
        columns: Other names of the records' fields, as in `sft.columns`.
        pretraining: Read the `text` of records like text files, and not as one example each.
        reader: As `training.dataset_reader`. Set it, so that an upgrade keeps a job's tokens.
    """
    if not isinstance(max_length, int) or max_length < 2:
        raise ValueError(f"max_length must be an integer of at least 2, not {max_length!r}")
    if not getattr(tokenizer, "is_fast", False):
        raise TypeError(
            f"tokenizer is a {type(tokenizer).__name__}, but read_examples needs one that has a "
            "tokenizer.json, such as a PreTrainedTokenizerFast"
        )
    flags = [f"--data={os.fspath(data)}", f"--max-length={max_length}"]
    flags += [f"--columns={columns}"] if columns else []
    flags += ["--pretraining"] if pretraining else []
    flags += [] if reader is None else [f"--reader={reader}"]
    with tempfile.TemporaryDirectory() as folder:
        tokenizer.save_pretrained(folder)
        command = [str(PROGRAM), "data", "examples", f"--tokenizer={folder}", *flags]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    if not done.stdout:
        raise RuntimeError(f"the preparation of {data} ended with status {done.returncode}")
    answer = json.loads(done.stdout)
    if "error" in answer:
        raise (ValueError if done.returncode == 2 else OSError)(answer["error"])
    template = answer["chat_template"] or tokenizer.chat_template
    return Examples(answer["folder"], max_length, template)
