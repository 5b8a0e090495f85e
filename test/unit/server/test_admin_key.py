"""SGLang 1.0's rule for admin keys applies to a server that other hosts can reach."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
from fastapi import FastAPI
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient

from kevlar_testing.release_lines import IS_0_5
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.server import admin_key, admin_routes
from sglang_kevlar.upstream.adapter import http_api


@pytest.mark.parametrize(
    ("host", "flags", "required"),
    [
        ("127.0.0.1", {}, False),
        ("localhost", {}, False),
        ("::1", {}, False),
        ("[::1]", {}, False),
        ("0.0.0.0", {}, True),
        ("::", {}, True),
        ("", {}, True),
        ("serving.example", {}, True),
        ("0.0.0.0", {"admin_key_optional": True}, False),
        ("127.0.0.1", {"admin_port": 1, "admin_host": "0.0.0.0"}, True),
        ("127.0.0.1", {"admin_port": 1, "admin_host": "127.0.0.1"}, False),
    ],
)
def test_admin_key_is_required_by_default_on_non_loopback_hosts(host, flags, required):
    assert admin_key.is_required(host, KevlarArgs(**flags)) is required


def test_in_place_of_sglang_the_key_is_required_on_loopback_too():
    assert admin_key.is_required("127.0.0.1", KevlarArgs(), is_drop_in=True)
    assert not admin_key.is_required("127.0.0.1", KevlarArgs(admin_key_optional=True), is_drop_in=True)


def test_closing_our_routes_leaves_those_that_only_read():
    app, source = FastAPI(), AsyncMock(kevlar_status=dict)
    admin_routes.install(app, source, lambda: True, http_api.add_admin_route)

    admin_key.close_own_routes(app, "no key")

    client = TestClient(app)
    for action in ("drain", "undrain", "restart"):
        response = client.post(f"/kevlar/groups/0/{action}")
        assert (response.status_code, response.json()) == (403, {"error": "no key"})
    assert not source.method_calls
    assert client.get("/kevlar/status").status_code == 200


def test_middleware_that_responds_directly_runs_after_the_key_check():
    """The router's relay is such a middleware. SGLang 1.0 adds its check before our middleware, and 0.5 after it."""
    app = FastAPI()
    if not IS_0_5:
        http_api.check_keys(app, "key", None)
    http_api.keep_key_check_outermost(app)
    app.user_middleware.insert(0, Middleware(lambda _: PlainTextResponse("passed through")))
    if IS_0_5:
        http_api.check_keys(app, "key", None)
    client = TestClient(app)
    assert client.get("/v1/models").status_code == 401
    assert client.get("/v1/models", headers={"Authorization": "Bearer key"}).text == "passed through"
