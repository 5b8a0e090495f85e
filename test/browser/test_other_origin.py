"""A web page of another origin changes nothing on a server with default flags, whose dashboard still works."""

from __future__ import annotations

import functools
import http.server
import json
import re
import threading
from pathlib import Path

import httpx
import pytest

from kevlar_testing.browser import chromium
from kevlar_testing.e2e.server import Server
from kevlar_testing.waiting import eventually

pytestmark = pytest.mark.slow

DRAIN = "/kevlar/groups/0/drain"
#: Each call in every way in which a page can send it: with a preflight, without one, and as an image.
ATTEMPTS = """
window.ended = false;
const [url, calls] = [%s, %s];
const attempts = Object.entries(calls).flatMap(([path, body]) => [
    fetch(url + path, {method: 'POST', headers: {'Content-Type': 'application/json'}, body: JSON.stringify(body)}),
    fetch(url + path, {method: 'POST', mode: 'no-cors', body: new Blob([JSON.stringify(body)])}),
    new Promise((end) => Object.assign(new Image(), {onerror: end, referrerPolicy: 'no-referrer', src: url + path})),
]);
Promise.allSettled(attempts).then(() => { window.ended = true; });
"""


@pytest.mark.parametrize("admin_key_optional", [False, True], ids=["default", "admin key optional"])
def test_a_page_of_another_origin_changes_nothing(
    models: Path, other_weights: Path, window: chromium.Page, tmp_path: Path, admin_key_optional: bool
) -> None:
    calls = {
        "/update_weights_from_disk": {"model_path": str(other_weights), "weight_version": "theirs"},
        "/pause_generation": {},
        DRAIN: {},
        "/configure_logging": {"dump_requests_folder": str(tmp_path / "dumps"), "dump_requests_threshold": 1},
        "/flush_cache": {},
    }
    site = http.server.ThreadingHTTPServer(
        ("127.0.0.1", 0), functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    )
    with site, Server(models / "llama-f32", tmp_path / "log", admin_key_optional=admin_key_optional) as server:
        script = ATTEMPTS % (json.dumps(server.url), json.dumps(calls))
        (tmp_path / "index.html").write_text(f"<script>{script}</script>")
        threading.Thread(target=site.serve_forever, daemon=True).start()
        try:
            window.go(f"http://127.0.0.1:{site.server_port}/")
            window.wait("window.ended")
        finally:
            site.shutdown()

        def logged_calls() -> list[tuple[str, ...]]:
            logged = re.findall(r'"(GET|POST) (\S+) HTTP/1.1" (\d+)', server.log.read_text())
            return [(method, path, status) for method, path, status in logged if path in calls]

        expected = {(method, path, "403") for method in ("GET", "POST") for path in calls}
        expected = expected - {("GET", DRAIN, "403")} | {("GET", DRAIN, "405")}
        eventually(lambda: len(set(logged_calls())) >= len(expected))
        assert set(logged_calls()) == expected
        assert [group["state"] for group in server.status()["groups"]] == ["ready", "ready"]
        body = {"text": "Hello", "sampling_params": {"max_new_tokens": 2}}
        response = httpx.post(f"{server.url}/generate", json=body, timeout=60).json()
        assert response["meta_info"]["weight_version"] == "default"
        assert not (tmp_path / "dumps").exists()

        window.problems()  # those of the refused calls
        window.go(f"{server.url}/kevlar/")
        window.wait("document.querySelector('#connection').innerText === 'live'")
        window.wait("[...document.querySelectorAll('#groups .pill')].map((p) => p.innerText).join() === 'ready,ready'")
        assert window.problems() == []
        window.go("about:blank")
