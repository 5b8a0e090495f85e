"""A server reads the session headers of coding agents, if its policy follows routing keys."""

from __future__ import annotations

import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from kevlar_testing.fakes.asgi_exchange import Exchange
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.http_common import routing_hints


@pytest.mark.parametrize(
    ("policy", "headers", "key"),
    [
        ("session_aware", {"session-id": "a"}, "a"),
        ("manual", {"x-claude-code-session-id": "b"}, "b"),
        ("manual", {"session-id": "a", "x-smg-routing-key": "c"}, "c"),
        ("manual", {}, None),
        ("cache_aware", {"session-id": "a"}, None),
    ],
)
async def test_the_endpoint_sees_the_routing_key(policy, headers, key):
    async def endpoint(_):
        return JSONResponse([routing_hints.routing_key.get()])

    app = Starlette(routes=[Route("/", endpoint)])
    routing_hints.install(app, KevlarArgs(policy=policy))
    assert (await Exchange(app, "GET", "/", b"", headers).end()).json() == [key]
