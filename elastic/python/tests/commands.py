"""Tiny models, records, and a test double of the hub, for tests of whole command lines."""

import hashlib
import json
import re
import shlex
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import tokenizers
import torch
import transformers
from harness import ELASTIC, Process

AUTO: Any = transformers.AutoModelForCausalLM
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:{{ m.content }}</s>{% endfor %}"
    "{{ 'assistant:' if add_generation_prompt }}"
)
TINY: dict[str, Any] = {
    "vocab_size": 264,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "initializer_range": 0.2,
    "pad_token_id": None,
    "bos_token_id": 256,
    "eos_token_id": 257,
}
COMMIT = "c" * 40


def elastic(line: str, code: int | None = 0) -> str:
    """What a command prints. With `code` None, it may fail with a message."""
    process = Process(ELASTIC, *shlex.split(line), XDG_CACHE_HOME=str(Path("cache").absolute()))
    if code is not None:
        return process.finish(code)
    process.until(lambda: process.child.poll() is not None, 0.02)
    assert process.child.returncode in (0, 1, 2) and "internal error" not in process.output()
    return process.output() + ("\nrefused" if process.child.returncode else "")


def printed(line: str) -> str:
    """The configuration that a command prints."""
    said = elastic(f"{line} --print-config")
    return said[said.index("# The configuration of this run") :]


def result(said: str) -> tuple[int, str]:
    """The last step of a job, and the digest of its weights."""
    found = re.search(r"finished: step (\d+).*\nweights sha256 (\w+)", said)
    assert found, said
    return int(found[1]), found[2]


def write_tokenizer(folder: str) -> None:
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    made = tokenizers.Tokenizer(tokenizers.models.BPE({c: n for n, c in enumerate(alphabet)}, []))
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = tokenizers.decoders.ByteLevel()
    made.add_special_tokens(["<s>", "</s>"])
    kind: Any = transformers.PreTrainedTokenizerFast
    settings = {"bos_token": "<s>", "eos_token": "</s>", "chat_template": TEMPLATE}
    kind(tokenizer_object=made, **settings).save_pretrained(folder)


def write_model(folder: str = "model", kind: str = "llama", **config: Any) -> Any:
    torch.manual_seed(0)
    model = AUTO.from_config(transformers.AutoConfig.for_model(kind, **TINY | config))
    model.save_pretrained(folder)
    write_tokenizer(folder)
    return model.eval()


def write_records(name: str = "data.jsonl", count: int = 40) -> None:
    records = [{"instruction": "q" * (n % 7) + str(n), "output": "yes"} for n in range(count)]
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text("".join(json.dumps(it | {"text": str(it)}) + "\n" for it in records))


@contextmanager
def slow_steps(growth: float = 1.1) -> Iterator[None]:
    """Makes each step slower than the last, so that a short job outlasts a restart under load."""
    # A worker appends to this file before it computes, and waits until it is empty again.
    gate = Path("computing")
    gate.touch()
    has_ended = threading.Event()

    def release_steps() -> None:
        delay = 0.05
        while not has_ended.wait(delay):
            if gate.read_bytes():
                gate.write_bytes(b"")
                delay = min(delay * growth, 3)

    thread = threading.Thread(target=release_steps)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        gate.unlink()


@contextmanager
def hub_double(root: Path, failing: str | None = None) -> Iterator[str]:
    """Serves `root`/models/OWNER/NAME and `root`/datasets/OWNER/NAME. Yields its address.

    It lists a NAME that starts with "gated" as gated, but serves its files to all.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path, body = unquote(self.path), None
            status = 401
            if found := re.fullmatch(r"/api/(\w+/[^/]+/[^/]+)/revision/\w+", path):
                folder = root / found[1]
                files = [it.relative_to(folder) for it in folder.rglob("*") if it.is_file()]
                listing = {"sha": COMMIT, "siblings": [{"rfilename": str(it)} for it in files]}
                listing["gated"] = "manual" if folder.name.startswith("gated") else False
                body = json.dumps(listing).encode() if files else None
            elif found := re.fullmatch(r"/(datasets/)?([^/]+/[^/]+)/resolve/\w+/(.+)", path):
                file = root / (found[1] or "models") / found[2] / found[3]
                body = file.read_bytes() if file.exists() and found[3] != failing else None
                status = 503 if found[3] == failing else 404
            elif "/tree/" in path:
                status = 404
            self.send_response(status if body is None else 200)
            self.send_header("x-repo-commit", COMMIT)
            if body is None and status == 404:
                self.send_header("x-error-code", "EntryNotFound")
            self.send_header("etag", hashlib.sha256(body or b"").hexdigest())
            self.send_header("content-length", str(len(body or b"")))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body or b"")

        do_HEAD = do_GET

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
