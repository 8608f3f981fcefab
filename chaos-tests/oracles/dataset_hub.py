"""A test double of the Hugging Face hub's datasets, for elastic and for `load_dataset`."""

import hashlib
import json
import re
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

# The hub pages `tree` by this many entries, and may cut `siblings` short above it.
PAGE = 1000
REQUEST = re.compile(
    r"(?:/api)?/datasets/([^/]+/[^/]+)(?:/(revision|tree|resolve|paths-info)/([^/]+)/?(.*))?"
)

Files = dict[str, bytes]


@dataclass
class Repository:
    commits: dict[str, Files] = field(default_factory=dict)
    refs: dict[str, str] = field(default_factory=dict)

    def push(self, ref: str, files: Files) -> str:
        commit = hashlib.sha1(repr((ref, files)).encode()).hexdigest()
        self.commits[commit] = files
        self.refs[ref] = commit
        return commit


def entries(files: Files) -> dict[str, dict[str, Any]]:
    """The rows of `tree` for all files and folders, by their paths."""
    rows: dict[str, dict[str, Any]] = {}
    for path in sorted(files):
        for end in re.finditer("/", path):
            folder = path[: end.start()]
            rows[folder] = {"type": "directory", "path": folder, "size": 0, "oid": "0" * 40}
        rows[path] = {"type": "file", "path": path, "size": len(files[path]), "oid": "1" * 40}
    return rows


class Hub(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.repositories: dict[str, Repository] = {}
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        found = REQUEST.fullmatch(url.path)
        if not found or found[1] not in self.server.repositories:
            return self.refuse("RepoNotFound")
        repository = self.server.repositories[found[1]]
        revision = unquote(found[3] or "main")
        commit = repository.refs.get(revision, revision)
        if commit not in repository.commits:
            return self.refuse("RevisionNotFound")
        files = repository.commits[commit]
        path = unquote(found[4] or "")
        if found[2] == "tree":
            return self.tree(files, path, parse_qs(url.query))
        if found[2] == "paths-info":
            form = parse_qs(self.rfile.read(int(self.headers["content-length"])).decode())
            rows = [row for name, row in entries(files).items() if name in form["paths"]]
            return self.answer(200, json.dumps(rows).encode(), {})
        if found[2] != "resolve":
            siblings = [{"rfilename": name} for name in sorted(files)[: PAGE + 1]]
            info = {"id": found[1], "sha": commit, "siblings": siblings}
            return self.answer(200, json.dumps(info).encode(), {})
        if path not in files:
            return self.refuse("EntryNotFound")
        etag = hashlib.sha256(files[path]).hexdigest()
        return self.answer(200, files[path], {"etag": f'"{etag}"', "x-repo-commit": commit})

    do_HEAD = do_POST = do_GET

    def tree(self, files: Files, folder: str, query: dict[str, list[str]]) -> None:
        prefix = f"{folder}/" if folder else ""
        is_recursive = query.get("recursive", [""])[0].lower() == "true"
        rows = [
            row
            for path, row in entries(files).items()
            if path.startswith(prefix) and (is_recursive or "/" not in path[len(prefix) :])
        ]
        if not rows:
            return self.refuse("EntryNotFound")
        start = int(query.get("cursor", ["0"])[0])
        headers = {}
        if start + PAGE < len(rows):
            address = self.server.endpoint + urlsplit(self.path).path
            parameters = f"recursive={str(is_recursive).lower()}&cursor={start + PAGE}"
            headers["link"] = f'<{address}?{parameters}>; rel="next"'
        return self.answer(200, json.dumps(rows[start : start + PAGE]).encode(), headers)

    def refuse(self, code: str) -> None:
        self.answer(404, b"", {"x-error-code": code})

    def answer(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in (headers | {"content-length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass
