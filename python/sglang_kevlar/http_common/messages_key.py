"""Accepts --api-key as ``x-api-key`` on the Messages API, where Anthropic's clients send it."""

from __future__ import annotations

import hmac

from starlette.types import ASGIApp, Receive, Scope, Send

_PATHS = ("/v1/messages", "/v1/messages/count_tokens")


class MessagesKey:
    """Turns the right key into a bearer token, which the key check, resumable streams and the router all read."""

    def __init__(self, app: ASGIApp, api_key: str | None) -> None:
        self._app = app
        self._key = (api_key or "").encode()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_messages = scope["type"] == "http" and scope["path"].removeprefix(scope.get("root_path", "")) in _PATHS
        if is_messages and self._key and hmac.compare_digest(dict(scope["headers"]).get(b"x-api-key", b""), self._key):
            others = [(name, value) for name, value in scope["headers"] if name not in (b"x-api-key", b"authorization")]
            scope = {**scope, "headers": [*others, (b"authorization", b"Bearer " + self._key)]}
        await self._app(scope, receive, send)
