"""A mirror of the Hugging Face Hub that returns a bare 404."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import huggingface_hub
import pytest
from huggingface_hub.errors import HfHubHTTPError

from sglang_kevlar.upstream import missing_files


class Mirror(BaseHTTPRequestHandler):
    def do_HEAD(self) -> None:
        status = {"there": 200, "missing": 404, "forbidden": 403}[self.path.rpartition("/")[2]]
        self.send_response(status)
        self.send_header("ETag", "x")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def mirror(monkeypatch: pytest.MonkeyPatch) -> Iterator[huggingface_hub.HfApi]:
    monkeypatch.setattr(huggingface_hub.HfApi, "file_exists", huggingface_hub.HfApi.file_exists)
    server = HTTPServer(("127.0.0.1", 0), Mirror)
    threading.Thread(target=server.serve_forever).start()
    yield huggingface_hub.HfApi(f"http://127.0.0.1:{server.server_port}")
    server.shutdown()
    server.server_close()


def test_a_bare_404_from_a_mirror_means_the_file_is_missing(mirror: huggingface_hub.HfApi) -> None:
    with pytest.raises(HfHubHTTPError):
        mirror.file_exists("some/model", "missing")
    missing_files.accept_bare_404()
    assert mirror.file_exists("some/model", "there") and not mirror.file_exists("some/model", "missing")
    with pytest.raises(HfHubHTTPError):
        mirror.file_exists("some/model", "forbidden")
