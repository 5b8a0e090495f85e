"""The rule for admin routes, at its edges. `e2e/test_admin_routes.py` walks the routes of real servers."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
from fastapi import FastAPI
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient

from kevlar_testing.fakes.asgi_exchange import Exchange
from sglang_kevlar.http_common.access import AccessCheck, AdminRoutes, Keys, Need, is_from_web_page
from sglang_kevlar.upstream.adapter import http_api

ROUTES = AdminRoutes({"/pause": Need.ADMIN, "/dumper/{method}": Need.ADMIN, "/flush": Need.ADMIN_KEY_IF_SET})
BROWSER = {"user-agent": "Mozilla/5.0 (X11; Linux x86_64) Chrome/150.0", "accept-language": "en"}


async def status_of(keys: Keys, path: str, method: str = "POST", root_path: str = "", **headers: str) -> int:
    check = AccessCheck(PlainTextResponse("passed"), ROUTES.need_of, keys)

    async def app(scope, receive, send) -> None:
        await check({**scope, "path": path, "root_path": root_path}, receive, send)

    return (await Exchange(app, method, "/", b"", headers).end()).status


@pytest.mark.parametrize(
    ("path", "root_path"),
    [
        ("/pause/", ""),
        ("/pause\n", ""),
        ("/dumper/reset", ""),
        ("/dumper/reset\n", ""),
        ("/api/pause", "/api"),
        ("/pause", "/p"),
        ("/kevlar/a-later-route", ""),
    ],
)
async def test_no_spelling_of_an_admin_route_lets_a_client_in(path, root_path):
    keys = Keys(secret="secret")
    assert await status_of(keys, path, root_path=root_path) == 403
    assert await status_of(keys, path, root_path=root_path, authorization="Bearer secret") == 200


async def test_a_request_with_the_secret_can_be_repeated_at_another_frontend():
    keys = Keys(api_key="client", secret="secret")
    first, other = (AccessCheck(PlainTextResponse("passed"), ROUTES.need_of, keys) for _ in range(2))

    async def at_both(scope, receive, send) -> None:
        await first(scope, receive, AsyncMock())
        await other(scope, receive, send)

    assert (await Exchange(at_both, "POST", "/pause", b"", {"authorization": "Bearer secret"}).end()).status == 200


async def test_the_optional_admin_key_is_still_required_once_it_is_set():
    assert await status_of(Keys(secret="secret", is_admin_key_optional=True), "/pause") == 200
    assert await status_of(Keys(admin_key="admin", is_admin_key_optional=True), "/pause") == 401


@pytest.mark.parametrize("method", ["POST", "GET", "OPTIONS"])
@pytest.mark.parametrize("keys", [Keys(secret="key", is_admin_key_optional=True), Keys(admin_key="key")])
async def test_no_flag_or_key_opens_an_admin_route_to_a_web_page(keys, method):
    headers = {"origin": "https://other.example", "authorization": "Bearer key"}
    assert [await status_of(keys, path, method, **headers) for path in ("/pause", "/flush", "/chat")] == [403, 403, 200]


@pytest.mark.parametrize(
    ("headers", "is_refused"),
    [
        pytest.param({"user-agent": "curl/8.5.0"}, False, id="curl"),
        pytest.param({"user-agent": "node", "accept-language": "*", "sec-fetch-mode": "cors"}, False, id="node"),
        pytest.param({"user-agent": "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4.1"}, False, id="PowerShell"),
        pytest.param(BROWSER | {"sec-fetch-site": "same-origin", "origin": "https://llm"}, False, id="own page"),
        pytest.param(BROWSER | {"sec-fetch-site": "none"}, False, id="address bar"),
        pytest.param(BROWSER | {"sec-fetch-site": "same-site"}, True, id="another port of localhost"),
        pytest.param(BROWSER | {"sec-fetch-site": "cross-site"}, True, id="image"),
        pytest.param(BROWSER, True, id="image over plain HTTP"),
        pytest.param({"origin": "http://other.example:30000", "host": "other.example:30000"}, True, id="DNS rebinding"),
        pytest.param({"origin": "null"}, True, id="sandboxed frame"),
    ],
)
def test_web_pages_are_told_from_programs(headers, is_refused):
    assert is_from_web_page({name.encode(): value.encode() for name, value in headers.items()}) is is_refused


@pytest.mark.parametrize("agent", ["curl/8.5.0", "node", ""])
@pytest.mark.parametrize("language", ["en", "*", ""])
@pytest.mark.parametrize("host", ["other.example:30000", "127.0.0.1.other.example", "localhost.other.example"])
async def test_a_rebound_page_is_refused_whatever_headers_it_sets(agent, language, host):
    headers = {"user-agent": agent, "accept-language": language, "host": host, "authorization": "Bearer guess"}
    keys = Keys(secret="secret", is_admin_key_optional=True)
    paths = ("/flush", "/pause", "/workers", "/chat")
    assert [await status_of(keys, path, "GET", **headers) for path in paths] == [403, 403, 403, 200]


@pytest.mark.parametrize(
    "headers",
    [
        pytest.param({"host": "router:30000"}, id="curl"),
        pytest.param({"host": "router:30000", "accept-language": "*", "sec-fetch-mode": "cors"}, id="node"),
        pytest.param({"host": "router:30000", "accept-language": "*", "authorization": "Bearer client"}, id="key"),
        pytest.param({"host": "llm.example", "sec-fetch-site": "same-origin"} | BROWSER, id="own page"),
        *({"host": host, "accept-language": "*"} for host in ("localhost:30000", "10.0.0.7", "[::1]:30000")),
    ],
)
async def test_a_program_is_not_taken_for_a_rebound_page(headers):
    assert await status_of(Keys(api_key="client", secret="secret"), "/flush", "GET", **headers) == 200


def test_middleware_that_responds_directly_runs_after_the_key_check():
    """The router's relay is such a middleware. SGLang adds its check before our middleware."""
    app = FastAPI()
    http_api.check_keys(app, "key", None)
    http_api.keep_key_check_outermost(app)
    app.user_middleware.insert(0, Middleware(lambda _: PlainTextResponse("passed through")))
    client = TestClient(app)
    assert client.get("/v1/models").status_code == 401
    assert client.get("/v1/models", headers={"Authorization": "Bearer key"}).text == "passed through"
