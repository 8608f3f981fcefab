"""A test double of the Hugging Face hub, with one dataset that has several commits."""

import contextlib
import hashlib
import json
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from driver import Elastic

DATASET = "datasets/owner/sums"
FILE = "train.jsonl"
FIRST_COMMIT = "1" * 40
LATER_COMMIT = "2" * 40


def records(commit: str) -> bytes:
    """Examples of different lengths. The later commit has more of them."""
    count = 60 if commit == FIRST_COMMIT else 70
    sums = [{"instruction": f"{n}+{n**3}", "output": f"={n + n**3}"} for n in range(count)]
    return "".join(json.dumps(record) + "\n" for record in sums).encode()


@contextlib.contextmanager
def serving_hub(elastic: Elastic, main: str) -> Iterator[None]:
    """Points the programs to a hub on loopback, whose branch `main` is at that commit."""

    def answer(path: str) -> bytes | None:
        path = path.replace("/main", f"/{main}")
        if found := re.fullmatch(rf"/api/{DATASET}/revision/(\d+)", path):
            return json.dumps({"sha": found[1], "siblings": [{"rfilename": FILE}]}).encode()
        if found := re.fullmatch(rf"/{DATASET}/resolve/(\d+)/{FILE}", path):
            return records(found[1])
        return None

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            body = answer(self.path)
            self.send_response(404 if body is None else 200)
            self.send_header("etag", hashlib.sha256(body or b"").hexdigest())
            self.send_header("content-length", str(len(body or b"")))
            self.end_headers()

        def do_GET(self) -> None:
            self.do_HEAD()
            self.wfile.write(answer(self.path) or b"")

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        before = elastic.environment
        elastic.environment = before | {
            "HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}",
            "HF_HOME": str(elastic.folder / "cache/huggingface"),
            "HF_HUB_OFFLINE": "0",
            "NO_PROXY": "127.0.0.1",
        }
        try:
            yield
        finally:
            elastic.environment = before
            server.shutdown()
