"""Tokenizes JSON Lines with encode_batch, and prints the seconds and the tokens' SHA-256."""

import hashlib
import itertools
import json
import sys
import time
from array import array
from pathlib import Path

from tokenizers import Tokenizer

corpus, folder = map(Path, sys.argv[1:])
dataset = json.loads((folder / "dataset.json").read_text())
special, vocab_size = dataset["tokenizer"]["file"], dataset["vocab_size"]
bos, eos = ([] if special[key] is None else [special[key]] for key in ("bos", "eos"))
code = "B" if vocab_size <= 1 << 8 else "H" if vocab_size <= 1 << 16 else "I"

started = time.perf_counter()
tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
tokenizer.no_truncation()
tokenizer.no_padding()
digest = hashlib.sha256()
with corpus.open("rb") as lines:
    while texts := [json.loads(line)["text"] for line in itertools.islice(lines, 1000)]:
        for encoding in tokenizer.encode_batch(texts, add_special_tokens=False):
            digest.update(array(code, bos + encoding.ids + eos))
print(time.perf_counter() - started, digest.hexdigest())
