"""Decides who may call the admin routes: one rule for servers and routers, on every address.

SGLang's routes need what the installed SGLang asks for. Our routes that change state, or that show other clients'
requests, need an admin. No admin route serves a web page of another origin. Loopback proves nothing, because proxies,
sidecars and browsers connect from there.

An admin sends the admin key. Without such a key, an admin sends the launch's secret (`runtime.launch_secret`), or is
anybody with --admin-key-optional.

`AccessCheck` runs ahead of the check of --api-key, which is SGLang's own wherever SGLang's application serves.
"""

from __future__ import annotations

import hmac
import logging
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from http import HTTPStatus
from typing import Any, NamedTuple, Protocol

from starlette.responses import JSONResponse
from starlette.routing import compile_path
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.config.api_keys import KEY_ENVIRONMENTS
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.pod_protocol import handover
from sglang_kevlar.runtime import launch_secret

logger = logging.getLogger(__name__)


class Need(Enum):
    """What a route asks of its caller."""

    #: at most the API key
    CLIENT = auto()
    #: the admin key if there is one, and otherwise what a client needs; SGLang's ``ADMIN_OPTIONAL``
    ADMIN_KEY_IF_SET = auto()
    #: an admin; SGLang's ``ADMIN_FORCE``
    ADMIN = auto()


class Refusal(NamedTuple):
    status: HTTPStatus
    message: str


_REMEDY = (
    f"Start with --admin-api-key KEY or {KEY_ENVIRONMENTS['admin_api_key']}, and send that key. For callers that send "
    "none, such as RL frameworks, start with --admin-key-optional. On this host, `sglang-kevlar ctl` needs neither."
)
NO_ADMIN_KEY = Refusal(HTTPStatus.FORBIDDEN, f"This is an admin route, and no admin key is set. {_REMEDY}")
WRONG_ADMIN_KEY = Refusal(HTTPStatus.UNAUTHORIZED, "Unauthorized")
WEB_PAGE = Refusal(
    HTTPStatus.FORBIDDEN, "Admin routes refuse calls from a web page. Use `sglang-kevlar ctl`, curl or a script."
)
REBOUND_PAGE = Refusal(
    HTTPStatus.FORBIDDEN,
    "Admin routes refuse calls that may come from a web page. From a program, send a key, or leave out the header "
    "Accept-Language, or call the server by its IP address.",
)
#: Matches a ``Host`` that no DNS server resolves.
_ADDRESS = re.compile(rb"(localhost|[0-9.]+|\[[0-9a-f:.]+\])(:[0-9]+)?", re.IGNORECASE)

#: Below these paths, every method that may change state is an admin's. So a new route is closed from the start.
_OWN_PREFIXES = ("/kevlar/", "/workers")
#: What it takes to read our routes; by default, what a client has.
_TO_READ = {
    "/kevlar/audit": Need.ADMIN,  # its findings name others' requests
    "/workers": Need.ADMIN_KEY_IF_SET,
    handover.PATH: Need.CLIENT,  # a router may have no other key, and the call delays an exit as any request does
}
#: SGLang leaves these to clients unless it has an admin key. A router passes them on to all its workers.
_BROADCAST_PATHS = ("/flush_cache", "/abort_request", "/load_lora_adapter", "/unload_lora_adapter")


class AdminRoutes:
    """Finds what a request's route needs."""

    def __init__(self, declared: Mapping[str, Need]) -> None:
        """``declared``: the admin routes of SGLang's API, by their paths, which may have Starlette's parameters."""
        self._by_path = {path: need for path, need in declared.items() if "{" not in path}
        self._by_pattern = [(compile_path(path)[0], need) for path, need in declared.items() if "{" in path]

    def need_of(self, method: str, path: str) -> Need:
        if path.startswith(_OWN_PREFIXES):
            if method not in ("GET", "HEAD", "OPTIONS"):
                return Need.ADMIN
            return next((need for prefix, need in _TO_READ.items() if path.startswith(prefix)), Need.CLIENT)
        # Starlette also leads to a route from its path with a trailing slash or newline.
        path = path.rstrip("/\n")
        if (need := self._by_path.get(path)) is not None:
            return need
        for pattern, need in self._by_pattern:
            if pattern.match(path):
                return need
        return Need.CLIENT


class ServerKeys(Protocol):
    """SGLang's ``ServerArgs``, or what stands for them in a router without SGLang."""

    @property
    def api_key(self) -> str | None: ...

    @property
    def admin_api_key(self) -> str | None: ...


@dataclass(frozen=True)
class Keys:
    api_key: str | None = field(default=None, repr=False)
    admin_key: str | None = field(default=None, repr=False)
    #: None if there is an admin key
    secret: str | None = field(default=None, repr=False)
    #: --admin-key-optional
    is_admin_key_optional: bool = False
    #: whether external workers get their own admin key with `_BROADCAST_PATHS`
    lends_worker_admin_key: bool = False

    @classmethod
    def of_launch(cls, server: ServerKeys, args: KevlarArgs, secret_path: str | None) -> Keys:
        """``secret_path``: see `launch_secret.of_launch`."""
        admin_key = server.admin_api_key or None
        secret = launch_secret.of_launch(secret_path) if admin_key is None else None
        return cls(server.api_key or None, admin_key, secret, args.admin_key_optional, bool(args.worker_admin_api_key))

    def announce(self) -> None:
        if self.admin_key is None and not self.is_admin_key_optional:
            logger.info("No admin key is set, so drains, weight updates and other admin routes answer 403. %s", _REMEDY)


def refusal_of(need: Need, path: str, keys: Keys, headers: Mapping[bytes, bytes]) -> Refusal | None:
    """Why a call of an admin route is refused; None if the check of the API key is all that remains."""
    if is_from_web_page(headers):
        return WEB_PAGE
    knows_key = any(sends(headers, key) for key in (keys.api_key, keys.admin_key, keys.secret))
    if may_be_rebound_page(headers) and not knows_key:
        return REBOUND_PAGE
    if keys.admin_key is not None:
        return None if sends(headers, keys.admin_key) else WRONG_ADMIN_KEY
    is_admin = keys.is_admin_key_optional or sends(headers, keys.secret)
    would_lend_key = keys.lends_worker_admin_key and path.startswith(_BROADCAST_PATHS)
    needs_admin = need is Need.ADMIN or would_lend_key
    return NO_ADMIN_KEY if needs_admin and not is_admin else None


def is_from_web_page(headers: Mapping[bytes, bytes]) -> bool:
    """Whether a browser has sent the request, and does not vouch that this server's own page or the user asked for it.

    Browsers vouch only over HTTPS and on localhost. Elsewhere an image's GET has no ``Origin``, and a page whose DNS
    name has been pointed at this server has an ``Origin`` that equals ``Host``. So every browser is refused there.
    """
    if (site := headers.get(b"sec-fetch-site")) is not None:
        return site not in (b"same-origin", b"none")
    # PowerShell also calls itself Mozilla, but names no language.
    is_browser = headers.get(b"user-agent", b"").startswith(b"Mozilla/") and b"accept-language" in headers
    return is_browser or b"origin" in headers


def may_be_rebound_page(headers: Mapping[bytes, bytes]) -> bool:
    """Whether the request may be the GET of a page whose DNS name has been pointed at this server.

    Such a page can pose as any program by its ``User-Agent``. But it cannot remove ``Accept-Language``, add a ``Sec-``
    header as Node.js does, or hide its name in ``Host``.
    """
    may_be_browser = b"accept-language" in headers and b"sec-fetch-mode" not in headers
    is_vouched_for = b"sec-fetch-site" in headers
    return may_be_browser and not is_vouched_for and not _ADDRESS.fullmatch(headers.get(b"host", b""))


def sends(headers: Mapping[bytes, bytes], key: str | None) -> bool:
    """Whether the request's bearer token is ``key``."""
    scheme, _, token = headers.get(b"authorization", b"").partition(b" ")
    return key is not None and scheme.lower() == b"bearer" and hmac.compare_digest(token, key.encode())


class AccessCheck:
    """An ASGI middleware. It replaces the launch's secret by the API key, so that the secret travels no further."""

    def __init__(self, app: ASGIApp, need_of: Callable[[str, str], Need], keys: Keys) -> None:
        """``need_of``: takes a method, and a path without --fastapi-root-path."""
        self._app = app
        self._need_of = need_of
        self._keys = keys

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            keys, headers = self._keys, dict(scope["headers"])
            if (refusal := self._refusal(scope, headers)) is not None:
                await JSONResponse({"error": refusal.message}, refusal.status)(scope, receive, send)
                return
            if sends(headers, keys.secret):
                # A copy, because an outer layer may repeat the request at the launch's other frontends.
                scope = {**scope, "headers": _with_bearer_token(scope, keys.api_key)}
        await self._app(scope, receive, send)

    def _refusal(self, scope: Scope, headers: Mapping[bytes, bytes]) -> Refusal | None:
        # Starlette removes --fastapi-root-path only from some paths that begin with it, so both readings count.
        for path in {scope["path"], scope["path"].removeprefix(scope.get("root_path", ""))}:
            need = self._need_of(scope["method"], path)
            if need is not Need.CLIENT and (refusal := refusal_of(need, path, self._keys, headers)) is not None:
                return refusal
        return None


def _with_bearer_token(scope: Scope, key: str | None) -> list[tuple[bytes, bytes]]:
    others = [(name, value) for name, value in scope["headers"] if name != b"authorization"]
    return others if key is None else [*others, (b"authorization", f"Bearer {key}".encode())]


def install(app: Any, keys: Keys) -> None:
    """Put the check around an application with SGLang's key check. Call once it has all its routes."""
    from sglang_kevlar.upstream.adapter import http_api

    forced, optional = http_api.take_over_admin_rule(app)
    routes = AdminRoutes(dict.fromkeys(optional, Need.ADMIN_KEY_IF_SET) | dict.fromkeys(forced, Need.ADMIN))
    build = app.build_middleware_stack
    app.build_middleware_stack = lambda: AccessCheck(build(), routes.need_of, keys)
