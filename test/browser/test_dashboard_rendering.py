"""The dashboard in a real browser, with mock worker groups."""

from __future__ import annotations

import httpx
import pytest

from kevlar_testing.browser.chromium import Page
from kevlar_testing.browser.fake_server import FakeGroups, FakeServer
from kevlar_testing.ports import free_port

pytestmark = pytest.mark.gate

LIVE = "document.querySelector('#connection').innerText === 'live'"
HOSTILE = "<img src=x onerror='window.taken=1'><script>window.taken=1</script>\"'&"


def show(page: Page, server: FakeServer) -> None:
    page.go(f"{server.url}/kevlar")
    page.wait(LIVE)


def test_a_failover_is_shown_from_crash_to_recovery(page: Page) -> None:
    groups = FakeGroups()
    with FakeServer(groups, free_port()) as server:
        show(page, server)
        assert page.text("#tiles").startswith("groups ready\n2 of 2")
        assert page.js("document.querySelector('#failovers').hidden") and "None since" in page.text("main")
        groups.lose()
        page.wait("document.querySelector('#groups tbody tr td').innerText === 'starting'")
        assert "1 of 2" in page.text("#tiles") and page.js("document.title").startswith("1 of 2 - ")
        row = page.text("#failovers tbody tr")
        assert "rank0 killed by SIGKILL" in row and "1,500" in row and row.endswith("not yet")
        assert "Group 0 failed over" in page.text("#news") and "3 migrated" in page.text("#news")
        page.js("document.querySelector('.mark').click()")
        assert "KV recomputed\n42 tokens" in page.text("#detail")
        assert "aborted by the client\n1" in page.text("#detail") and "1 aborted" in page.text("#news")
        groups.come_back()
        page.wait("document.querySelector('#groups tbody tr td').innerText === 'ready'")
        assert page.text("#failovers tbody tr").rstrip().endswith(" s")
        assert page.js(
            "[...document.querySelectorAll('.row:first-child .span')].map((e) => e.className.split(' ')[1])"
        ) == [
            "ready",
            "down",
            "starting",
            "ready",
        ]
        assert page.js("document.querySelectorAll('#first polyline, #inter polyline').length") >= 5


def test_untrusted_names_are_rendered_as_text(page: Page) -> None:
    groups = FakeGroups(cause=HOSTILE, name=HOSTILE)
    with FakeServer(groups, free_port()) as server:
        show(page, server)
        groups.lose()
        page.wait("document.querySelector('.mark') !== null")
        page.js("document.querySelector('.mark').click()")
        page.wait("!document.querySelector('#detail').hidden")
        assert page.text("#detail h3").endswith(HOSTILE)
        assert HOSTILE in page.text("#groups tbody th") and HOSTILE in page.text("#failovers")
        assert page.js("[window.taken ?? null, document.querySelectorAll('main img, main script').length]") == [None, 0]


def test_the_api_key_is_prompted_for_and_never_put_in_a_url_or_storage(page: Page) -> None:
    with FakeServer(FakeGroups(), free_port(), api_key="right one") as server:
        assert httpx.get(f"{server.url}/kevlar/status").status_code == 401
        assert httpx.get(f"{server.url}/kevlar/history").status_code == 401
        page.go(f"{server.url}/kevlar/")
        page.wait("!document.querySelector('#key').hidden")
        assert page.js("document.querySelectorAll('#groups tr').length") == 0
        assert "None since" not in page.text("main"), "nothing is known of failovers yet"
        for key in ("wrong", "right one"):
            page.js("document.querySelector('#key-input').value = arguments[0]", key)
            page.js("document.querySelector('#key button').click()")
            if key == "wrong":
                page.wait("document.querySelector('#key-problem').innerText.includes('rejected')")
        page.wait(LIVE)
        page.wait("document.querySelector('#key').hidden")
        asked = page.js("[location.href, ...performance.getEntriesByType('resource').map((one) => one.name)]")
        assert not any("right" in url for url in asked)
        stored = page.js("[localStorage.length, sessionStorage.length, document.cookie]")
        assert stored == [0, 0, ""]


def test_an_unreachable_server_is_reported_until_it_returns(page: Page) -> None:
    port = free_port()
    with FakeServer(FakeGroups(), port) as server:
        show(page, server)
    page.wait("document.querySelector('#connection').innerText.startsWith('server unreachable since ')")
    assert "2 of 2" in page.text("#tiles"), "what was known last is not shown any more"
    assert "unreachable" in page.js("document.title")
    again = FakeGroups()
    again.lose()
    with FakeServer(again, port):
        page.wait(LIVE)
        assert page.js("document.title").startswith("1 of 2")


@pytest.mark.parametrize("dark", [False, True])
def test_a_phone_screen_needs_no_horizontal_scrolling(page: Page, dark: bool) -> None:
    groups = FakeGroups(cause="x" * 300)
    groups.lose()
    with FakeServer(groups, free_port()) as server:
        page.size(400, 800)
        page.dark(dark)
        show(page, server)
        page.js("document.querySelector('.mark').click()")
        assert page.js("document.documentElement.scrollWidth <= document.documentElement.clientWidth")
        back = page.js("getComputedStyle(document.body).backgroundColor")
        assert (sum(map(int, back.removeprefix("rgb(").removesuffix(")").split(","))) < 150) == dark


def test_tables_and_controls_have_accessible_names(page: Page) -> None:
    groups = FakeGroups()
    groups.lose()
    with FakeServer(groups, free_port()) as server:
        show(page, server)
        nameless = page.js(
            "[...document.querySelectorAll('button, input, [role=img], [role=region], table')].filter((e) =>"
            " !(e.innerText || e.ariaLabel || e.getAttribute('aria-labelledby') || e.labels?.length || e.caption))"
            ".map((e) => e.outerHTML)"
        )
        assert nameless == []
        assert page.js("[...document.querySelectorAll('thead th')].every((e) => e.scope === 'col')")
        assert page.js("[...document.querySelectorAll('tbody tr')].every((e) => e.cells[0].scope === 'row')")


def test_the_dashboard_is_self_contained_and_only_its_assets_are_public() -> None:
    with FakeServer(FakeGroups(), free_port(), api_key="k") as server:
        answer = httpx.get(f"{server.url}/kevlar/")
        assert answer.status_code == 200 and "http" not in answer.text, "an address of another server"
        assert "default-src 'none'" in answer.headers["content-security-policy"]
        for name in ("page.js", "page.css", "icon.svg"):
            file = httpx.get(f"{server.url}/kevlar/{name}")
            assert file.status_code == 200
            unchanged = httpx.get(f"{server.url}/kevlar/{name}", headers={"if-none-match": file.headers["etag"]})
            assert unchanged.status_code == 304 and not unchanged.content
        # Only the listed assets are public. Every other path goes to the app, which requires the API key.
        for path in ("/kevlar/__init__.py", "/kevlar/../status", "/kevlar/%2e%2e/main.py", "/kevlar//page.js"):
            assert httpx.get(server.url + path).status_code in (401, 404), path
        assert httpx.post(f"{server.url}/kevlar/").status_code == 401


def test_audits_and_their_findings_are_shown(page: Page) -> None:
    with FakeServer(FakeGroups(), free_port()) as server:
        show(page, server)
        assert page.text("#audits").startswith("Audits: 41 healthy, 1 corrupt, 2 inconclusive.")
        row = page.text("#findings tbody tr")
        assert "corrupt KV cache" in row and "1.7 nats" in row and row.endswith("repaired")
