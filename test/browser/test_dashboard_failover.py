"""What the dashboard shows when a rank of a real server is killed under load.

`KEVLAR_SCREENSHOT=docs/img/page-failover.png ./scripts/test test/browser/test_dashboard_failover.py` takes the
screenshot for the docs, after half a minute of load.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.browser import chromium
from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.closed_loop_clients import Repeated
from kevlar_testing.e2e.server import Server

pytestmark = pytest.mark.gate

STREAMS = 6
TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    if reason := chromium.why_not():
        pytest.skip(reason)
    server = Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", "--restart-backoff", "0.5")
    try:
        server.wait_ready()
        yield server
    finally:
        server.stop(signal.SIGKILL)


class Load(Repeated):
    """Keeps `STREAMS` streams running concurrently, each with its own prompt."""

    def __init__(self, server: Server) -> None:
        super().__init__(server.url, enumerate([None] * STREAMS))
        self.redirects = 0

    def ask(self, number: int, _: None) -> str | None:
        prompt = f"class Node{number}_{self.answers}:\n    def __init__(self):"
        answer = native("load", prompt=prompt, sampling={"max_new_tokens": 150}).run(self.url)
        self.redirects += answer.redirects
        return None if answer.status == 200 and answer.done and not answer.error else str(answer)


def state_of(group: int) -> str:
    return f"document.querySelector('#groups tbody tr[data-key=\"{group}\"] .pill').innerText"


@pytest.mark.timeout(300)
def test_the_dashboard_shows_a_killed_rank(server: Server, page: chromium.Page, tmp_path: Path) -> None:
    page.size(1200, 1260)
    page.go(f"{server.url}/kevlar/")
    page.wait("document.querySelector('#connection').innerText === 'live'")
    page.wait(f"{state_of(0)} === 'ready' && {state_of(1)} === 'ready'")
    page.js("document.querySelector('#span input[value=\"60\"]').click()")
    with Load(server) as load:
        # Wait until TTFT and ITL are plotted, and both groups have in-flight requests.
        page.wait("document.querySelectorAll('#first polyline.p50, #inter polyline.p50').length >= 2", TIMEOUT_S)
        time.sleep(25 if "KEVLAR_SCREENSHOT" in os.environ else 1)
        server.wait(lambda s: all(group["running"] >= 2 for group in s["groups"]), "requests on both groups", TIMEOUT_S)
        group = server.serving_group()
        epoch = server.group(group)["epoch"]
        server.kill(group)

        page.wait(f"['down', 'starting'].includes({state_of(group)})", TIMEOUT_S)
        page.wait("document.querySelector('#failovers tbody tr') !== null", TIMEOUT_S)
        page.wait("document.querySelector('#news').innerText !== ''", TIMEOUT_S)
        failover = server.wait(lambda s: not s["failovers"][0]["pending"], "end of the failover")["failovers"][0]
        assert failover["redirected"] > 0 and failover["stall_ms"]["max"] >= failover["stall_ms"]["p50"] > 0
        cells = page.js("[...document.querySelector('#failovers tbody tr').cells].map((cell) => cell.innerText)")
        assert cells[1:4] == [str(group), str(epoch), failover["cause"]]
        assert cells[5] == str(failover["redirected"]) and cells[6].endswith((" ms", " s"))
        assert f"{failover['redirected']} migrated, stalled for" in page.text("#news")

        page.js("document.querySelector('.mark').click()")
        assert f"requests migrated\n{failover['redirected']}" in page.text("#detail")
        picture = Path(os.environ.get("KEVLAR_SCREENSHOT", tmp_path / "page-failover.png"))
        page.screenshot(picture)
        assert picture.stat().st_size > 20_000

        page.wait(f"{state_of(group)} === 'ready'", TIMEOUT_S)
        shown = page.js(f"document.querySelector('#groups tbody tr[data-key=\"{group}\"]').cells[3].innerText")
        assert int(shown) == server.group(group)["epoch"] > epoch
        page.wait("/after [\\d.]+ s/.test(document.querySelector('#detail').innerText)")
        states = f"[...document.querySelectorAll('#timeline .row')[{group}].querySelectorAll('.span')]"
        shown_states = page.js(f"{states}.map((span) => span.className.split(' ')[1])")
        assert shown_states[-1] == "ready" and {"down", "starting"} & set(shown_states)
    assert load.redirects
