"""Serves the dashboard at ``/kevlar/``, which shows the worker groups live. Its files lie beside this module.

The dashboard polls /kevlar/status and /kevlar/history. The files themselves are served without a key, because a browser
cannot send one when it opens a page, and they contain nothing secret. If the server wants a key, the dashboard asks the
user for it, and sends it as a header.
"""

from __future__ import annotations

import hashlib
from importlib import resources
from typing import Any

from fastapi import FastAPI
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

PATH = "/kevlar/"
FILES = {
    "index.html": "text/html; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "page.css": "text/css; charset=utf-8",
    "page.js": "text/javascript; charset=utf-8",
    "server.js": "text/javascript; charset=utf-8",
    "tables.js": "text/javascript; charset=utf-8",
    "timeline.js": "text/javascript; charset=utf-8",
    "charts.js": "text/javascript; charset=utf-8",
    "dom.js": "text/javascript; charset=utf-8",
}
#: With these headers, a browser lets the page load files from and send requests to this server only, and lets no other
#: page show it in a frame.
HEADERS = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    # The browser asks each time whether a file has changed. So after an upgrade, no page has old and new files mixed.
    "cache-control": "no-cache",
}


class PageFiles:
    """ASGI middleware that serves GET and HEAD requests for the dashboard's files, and passes all others on."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._files: dict[str, tuple[bytes, dict[str, str]]] = {}
        for name, kind in FILES.items():
            content = resources.files(__name__).joinpath(name).read_bytes()
            etag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
            path = PATH if name == "index.html" else PATH + name
            self._files[path] = (content, {**HEADERS, "content-type": kind, "etag": etag})

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = self._response(scope) if scope["type"] == "http" and scope["method"] in ("GET", "HEAD") else None
        await (self._app if response is None else response)(scope, receive, send)

    def _response(self, scope: Scope) -> Response | None:
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        if path == PATH.rstrip("/"):
            # The address is relative, so that it is also right behind a proxy that uses another path.
            return Response(status_code=307, headers={"location": PATH.strip("/") + "/"})
        if path not in self._files:
            return None
        content, headers = self._files[path]
        if headers["etag"].encode() in dict(scope["headers"]).get(b"if-none-match", b""):
            return Response(status_code=304, headers=headers)
        return Response(content, headers=headers)


def install(app: FastAPI) -> None:
    """Add the dashboard to the app, before the app serves.

    It wraps the whole middleware stack, whose outermost layer is SGLang's key check.
    """
    if app.middleware_stack is not None:
        raise RuntimeError("the HTTP app serves already: the page cannot be added")
    build: Any = app.build_middleware_stack
    app.build_middleware_stack = lambda: PageFiles(build())  # type: ignore[method-assign]
