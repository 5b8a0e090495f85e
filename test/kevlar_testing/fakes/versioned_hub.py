"""A mock Hugging Face Hub on 127.0.0.1 whose repositories get new commits, with the Hub's hashes and error codes."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from huggingface_hub import snapshot_download

_ROUTE = re.compile(r"(?:/api/models)?/([^/]+/[^/]+)(?:/(resolve|revision|tree)/([^/]+)/?(.*))?")


class VersionedHub(ThreadingHTTPServer):
    def __init__(self, home: Path) -> None:
        """``home``: the folder for the clients' cache."""
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.env = {"HF_ENDPOINT": self.url, "HF_HOME": str(home), "HF_HUB_OFFLINE": "0"}
        self.cache = home / "hub"
        #: every request so far
        self.requests: list[str] = []
        #: if set, the status of every response
        self.failure: int | None = None
        self.main: dict[str, str] = {}
        #: the commit of each tag, whatever the repository
        self.tags: dict[str, str] = {}
        self.files: dict[str, dict[str, bytes]] = {}
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def push(self, name: str, folder: Path, more: dict[str, bytes] | None = None) -> str:
        commit = self.main[name] = hashlib.sha1(f"commit {len(self.files)}".encode()).hexdigest()
        self.files[commit] = {file.name: file.read_bytes() for file in folder.iterdir() if file.is_file()} | (
            more or {}
        )
        return commit

    def download(self, name: str, cache: str | Path | None = None, is_old_client: bool = False) -> str:
        """Fill a cache as another program would, and return the commit. Older clients saved no listing of its files."""
        snapshot = Path(snapshot_download(name, endpoint=self.url, cache_dir=cache or self.cache))
        if is_old_client:
            shutil.rmtree(snapshot.parents[1] / "trees")
        return snapshot.name


class _Handler(BaseHTTPRequestHandler):
    server: VersionedHub

    def do_GET(self) -> None:
        hub, route = self.server, _ROUTE.fullmatch(self.path.partition("?")[0])
        hub.requests.append(f"{self.command} {self.path}")
        if hub.failure:
            return self._send(hub.failure)
        if route is None or route[1] not in hub.main:
            return self._send(404, headers={"X-Error-Code": "RepoNotFound"})
        name, kind, revision, path = route.groups()
        commit = hub.main[name] if revision in (None, "main") else hub.tags.get(revision, revision)
        if commit not in hub.files:
            return self._send(404, headers={"X-Error-Code": "RevisionNotFound"})
        files = hub.files[commit]
        if path and path not in files:
            return self._send(404, headers={"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit})
        if kind == "resolve":
            return self._send(200, files[path], {"X-Repo-Commit": commit, "ETag": f'"{_hash(files[path])}"'})
        tree = [{"type": "file", "path": file, "size": len(data), "oid": _hash(data)} for file, data in files.items()]
        info = {"id": name, "sha": commit, "siblings": [{"rfilename": file} for file in files]}
        self._send(200, json.dumps(tree if kind == "tree" else info).encode())

    do_HEAD = do_GET

    def _send(self, status: int, content: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for header, value in {"Content-Length": str(len(content)), **(headers or {})}.items():
            self.send_header(header, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        pass


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
