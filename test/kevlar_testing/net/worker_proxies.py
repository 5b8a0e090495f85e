"""A proxy in front of one external worker, as an ingress or a sidecar is: a mock, nginx or HAProxy.

Each answers 503 while its worker is gone. It keeps its connections to the router whatever a test changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple
from urllib.parse import urlsplit

import aiohttp
from aiohttp import web

from kevlar_testing.net.balancer import Balancer


class Reply(NamedTuple):
    """What a proxy sends in its worker's place."""

    status: int
    body: str = ""
    content_type: str = "text/html"


NOT_FOUND = Reply(404, "<html><title>404 Not Found</title></html>")
UNAVAILABLE = Reply(503, "upstream connect error or disconnect/reset before headers", "text/plain")


class MockProxy:
    worker_type = ""

    def __init__(self, worker_url: str, idle_timeout_s: float | None) -> None:
        self.url = ""
        #: the URLs of the workers, which get requests in turn
        self.targets = [worker_url]
        #: if set, it answers the paths that ``is_intercepted`` selects
        self.reply: Reply | None = None
        self.is_intercepted: Callable[[str], bool] = lambda path: True
        #: the paths that `reply` has answered
        self.intercepted: list[str] = []
        #: whether it removes ``Content-Type``, and whether it sends a stream only when that is complete
        self.strips = self.buffers = False
        self._idle_timeout_s = idle_timeout_s
        self._forwarded = 0
        self.session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, force_close=True))

    def point_at(self, worker_url: str) -> None:
        self.targets = [worker_url]

    def set_route(self, exists: bool) -> None:
        self.reply = None if exists else NOT_FOUND

    async def handle(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        if self.reply is not None and self.is_intercepted(request.path):
            self.intercepted.append(request.path)
            return _response(self.reply)
        self._forwarded += 1
        url = self.targets[self._forwarded % len(self.targets)] + request.path_qs
        response = _UntypedResponse() if self.strips else web.StreamResponse()
        try:
            async with asyncio.timeout(self._idle_timeout_s):
                upstream = await self.session.request(request.method, url, data=body, headers=request.headers)
        except aiohttp.ClientError:
            return _response(UNAVAILABLE)
        except TimeoutError:
            _cut(request)
            return response
        try:
            if self.buffers:
                return web.Response(
                    status=upstream.status, body=await upstream.read(), content_type=upstream.content_type
                )
            response.set_status(upstream.status)
            response.content_type = upstream.content_type
            await response.prepare(request)
            async for chunk in upstream.content.iter_any():
                await response.write(chunk)
        except (aiohttp.ClientError, ConnectionError):
            _cut(request)
        finally:
            upstream.close()
        return response


class _UntypedResponse(web.StreamResponse):
    async def _write_headers(self) -> None:
        del self.headers["Content-Type"]  # aiohttp would add one that is missing any earlier
        await super()._write_headers()


def _response(reply: Reply) -> web.Response:
    headers = {"Location": "/login"} if 300 <= reply.status < 400 else None
    return web.Response(status=reply.status, text=reply.body, content_type=reply.content_type, headers=headers)


def _cut(request: web.Request) -> None:
    if request.transport is not None:
        request.transport.abort()


_NGINX = """
server {{
    listen {listen};
    proxy_http_version 1.1;
    proxy_buffering off;
    proxy_read_timeout {idle_timeout_ms}ms;
    error_page 502 =503 @unavailable;
    error_page 504 = @cut;
    location @unavailable {{ return 503; }}
    location @cut {{ return 444; }}
    location / {{
        if (-f {directory}/no-route) {{ return 404; }}
        if (-f {directory}/other) {{ proxy_pass {other_url}; }}
        proxy_pass {worker_url};
    }}
}}
"""

_HAPROXY = """
defaults
    mode {mode}
    timeout connect 1s
    timeout client {idle_timeout_ms}ms
    timeout server {idle_timeout_ms}ms
    retries 0
frontend public
    bind {listen}
    {http_rules}
    default_backend worker
backend worker
    server worker {worker}
backend other
    server other {other}
"""
_HAPROXY_HTTP_RULES = """
    option http-no-delay
    acl no-route dst_port -u 101 1
    acl other dst_port -u 102 1
    http-request return status 404 content-type text/html string "<html>404</html>" if no-route
    use_backend other if other
"""
#: A switch is on while its ACL has the proxy's port.
_ACL_IDS = {"no-route": 101, "other": 102}


class RealProxy(Balancer):
    """At its idle timeout it closes the connection without a response, as a load balancer of layer 4 does."""

    worker_type = ""

    def __init__(self, kind: str, worker_url: str, other_url: str | None, idle_timeout_s: float | None) -> None:
        super().__init__({}, kind=kind)
        self._worker_url = worker_url
        self._other_url = other_url or worker_url
        self._idle_timeout_s = idle_timeout_s

    def point_at(self, worker_url: str) -> None:
        assert worker_url in (self._worker_url, self._other_url)
        self._switch("other", worker_url != self._worker_url)

    def set_route(self, exists: bool) -> None:
        self._switch("no-route", not exists)

    def _switch(self, name: str, is_on: bool) -> None:
        if self._kind == "haproxy":
            error = self._ask(f"{'add' if is_on else 'del'} acl #{_ACL_IDS[name]} {self.port}").strip()
            assert not error, error
        elif is_on:
            (self._directory / name).touch()
        else:
            (self._directory / name).unlink(missing_ok=True)

    def _configuration(self) -> str:
        is_layer_4 = self._idle_timeout_s is not None
        return (_NGINX if self._kind == "nginx" else _HAPROXY).format(
            listen=f"{self._address}:{self.port}",
            directory=self._directory,
            idle_timeout_ms=round(1000 * (self._idle_timeout_s or 3600)),
            worker_url=self._worker_url,
            other_url=self._other_url,
            worker=urlsplit(self._worker_url).netloc,
            other=urlsplit(self._other_url).netloc,
            mode="tcp" if is_layer_4 else "http",
            http_rules="" if is_layer_4 else _HAPROXY_HTTP_RULES,
        )


@asynccontextmanager
async def worker_proxy(
    kind: str, worker_url: str, other_url: str | None = None, idle_timeout_s: float | None = None
) -> AsyncIterator[MockProxy | RealProxy]:
    """``kind``: "mock", "nginx" or "haproxy". ``other_url``: the server at which a real proxy can be pointed."""
    if kind != "mock":
        with RealProxy(kind, worker_url, other_url, idle_timeout_s) as real:
            yield real
        return
    proxy = MockProxy(worker_url, idle_timeout_s)
    runner = web.ServerRunner(
        web.Server(proxy.handle, handler_cancellation=True, access_log=None), shutdown_timeout=0.01
    )
    async with proxy.session:
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        proxy.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        try:
            yield proxy
        finally:
            await runner.cleanup()
