"""The middleware that passes on what another frontend has to answer.

The kernel gives a connection to any frontend. Most requests are answered where they come. What changes or describes the
worker groups is answered by the first frontend, and so are requests of sessions and stored responses, which live there.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Literal, TypeAlias

from sglang.srt.utils.auth import AuthLevel
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core.failure import Failure, RefusedError
from sglang_kevlar.server.body_limit import BodyBudget, again, pieces
from sglang_kevlar.server.endpoints import HEALTH_ROUTES
from sglang_kevlar.server.error_formats import own_refusal
from sglang_kevlar.server.probe_paths import FRONTEND_READY
from sglang_kevlar.streams.peers.forward import UnreachableError, relay
from sglang_kevlar.streams.shared_port.ports import PASSED_ON, address_of
from sglang_kevlar.streams.shared_port.siblings import SiblingFrontends
from sglang_kevlar.upstream.adapter import http_api

#: "here": whoever gets it. "first": the first frontend. "all": every one. "any": another one if this one cannot. The
#: others are of all, put together.
Way: TypeAlias = Literal["here", "first", "all", "any", "status", "history"]

#: These concern requests, logs and memory of each frontend.
_ALL = ("/abort_request", "/configure_logging", "/set_trace_level", "/freeze_gc")
#: These need an answer of the groups, or state that only one frontend has, and any client may ask for them.
_FIRST = ("/get_server_info", "/server_info", "/open_session", "/close_session", "/get_hicache_l3_cache_layout")
#: These say whether the server serves. A frontend that starts again says no, while others serve at the same port.
_ANY = (*HEALTH_ROUTES, FRONTEND_READY)
_RESPONSES = "/v1/responses"
#: what a request of a session has in its body
_OF_SESSION = b'"session_params"'
RETRY_AFTER = 5


Json: TypeAlias = dict[str, Any]

#: The first of these states in which any frontend sees a group is that of the group.
_STATES = ("down", "starting", "draining", "suspect", "ready")
#: what is added up in the record of a failover
_COUNTS = ("redirected", "recomputed_tokens", "restored_tokens", "held", "refused", "pending")


def status_of_all(own: Json, others: Iterable[Json]) -> Json:
    """/kevlar/status of all frontends of a launch. ``own`` has what is the same for all, and is changed."""
    all_of_them = [own, *others]
    for position, group in enumerate(own["groups"]):
        seen = [each["groups"][position] for each in all_of_them]
        group["running"] = sum(one["running"] for one in seen)
        group["state"] = min((one["state"] for one in seen), key=_STATES.index)
    own["held"] = sum(each["held"] for each in all_of_them)
    own["kept"] = {name: sum(each["kept"][name] for each in all_of_them) for name in own["kept"]}
    if own["unprotected"] is not None:
        own["unprotected"]["requests"] = sum(each["unprotected"]["requests"] for each in all_of_them)
    # So whoever watches the server notices a frontend that started again.
    own["uptime_s"] = min(each["uptime_s"] for each in all_of_them)
    own["failovers"] = _failovers([each["failovers"] for each in all_of_them])
    return own


def _failovers(histories: Sequence[list[Json]]) -> list[Json]:
    merged: dict[tuple[object, ...], Json] = {}
    for history_of_all in histories:
        seen: dict[tuple[object, ...], int] = {}
        for record in history_of_all:
            # An epoch is lost once, and may be drained several times before. Frontends may name a loss differently.
            drained = record["cause"] if record["kind"] == "operator" else None
            what = (record["group"], record["epoch"], drained)
            seen[what] = seen.get(what, 0) + 1
            one = merged.setdefault((*what, seen[what]), record)
            if one is not record:
                merged[(*what, seen[what])] = _together(one, record)
    return sorted(merged.values(), key=lambda record: str(record["at"]))


def _together(one: Json, other: Json) -> Json:
    first = min(one, other, key=lambda record: str(record["at"]))
    stalls = [record["stall_ms"] for record in (one, other) if record["stall_ms"] is not None]
    longest = {name: max(stall[name] for stall in stalls) for name in ("p50", "max")} if stalls else None
    return {**first, **{name: one[name] + other[name] for name in _COUNTS}, "stall_ms": longest}


def history_of_all(own: Json, others: Iterable[Json]) -> Json:
    """The same for /kevlar/history. Tokens are added up. Of quantiles, which cannot be, the longest is shown."""
    seconds: dict[int, list[Any]] = {row[0]: row for row in own["seconds"]}
    for other in others:
        for row in other["seconds"]:
            here = seconds.get(row[0])
            seconds[row[0]] = row if here is None else [row[0], here[1] + row[1], *map(_longest, here[2:], row[2:])]
        mine, theirs = own["rolling"], other["rolling"]
        mine["tokens_per_s"] = round(mine["tokens_per_s"] + theirs["tokens_per_s"], 1)
        for name in ("first_token_ms", "inter_token_ms"):
            mine[name] = {quantile: _longest(mine[name][quantile], theirs[name][quantile]) for quantile in mine[name]}
    own["seconds"] = [row for _, row in sorted(seconds.items())]
    return own


def _longest(one: float | None, other: float | None) -> float | None:
    return max((each for each in (one, other) if each is not None), default=None)


class RouteTable:
    """Knows who answers which path."""

    def __init__(self, routes: Iterable[Any], stores_responses: bool) -> None:
        """``routes``: of upstream's application, with ours. The first frontend answers those that are the operators'.

        ``stores_responses``: whether later requests may name an earlier response (``--enable-response-store``).
        """
        self._stores_responses = stores_responses
        self._ways: dict[str, Way] = {}
        self._patterns: list[re.Pattern[str]] = []
        for route in routes:
            level = http_api.auth_level(route)
            if level == AuthLevel.NORMAL:
                continue
            if "{" in route.path:
                self._patterns.append(route.path_regex)
            else:
                self._ways[route.path] = "first"
        self._ways.update({path: "first" for path in _FIRST})
        self._ways.update({path: "all" for path in _ALL})
        self._ways.update({path: "any" for path in _ANY})
        self._ways.update({"/kevlar/status": "status", "/kevlar/history": "history"})

    def of(self, path: str) -> Way:
        if (way := self._ways.get(path)) is not None:
            return way
        if self._stores_responses and path.startswith(_RESPONSES):
            return "first"
        return "first" if any(pattern.match(path) for pattern in self._patterns) else "here"


class Forwarding:
    def __init__(
        self, app: ASGIApp, others: SiblingFrontends, ways: RouteTable, sessions: str, bodies: BodyBudget
    ) -> None:
        """``sessions``: a file that exists once a client has opened a session."""
        self._app = app
        self._others = others
        self._ways = ways
        self._sessions = sessions
        self._bodies = bodies

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        way = self._ways.of(scope["path"].removeprefix(scope.get("root_path", "")))
        first, passed_on = self._others.is_first, PASSED_ON in scope
        if way == "here":
            if not first and not passed_on and scope["method"] == "POST" and os.path.exists(self._sessions):
                await self._maybe_of_session(scope, receive, send)
            else:
                await self._app(scope, receive, send)
        elif way == "any" and not passed_on:
            await self._at_any(scope, receive, send)
        elif way == "any":
            await self._app(scope, receive, send)
        elif way == "all":
            await self._at_all(scope, receive, send, passed_on)
        elif way == "status":
            await self._together(scope, receive, send, passed_on)
        elif not first:
            await self._at_first(scope, pieces(receive), receive, send)
        elif way == "history":
            await self._together(scope, receive, send, passed_on=False)
        else:
            await self._app(scope, receive, self._when_all_know(send))

    def _when_all_know(self, send: Send) -> Send:
        """Answer only when the other frontends have taken over what the request changed."""

        async def later(message: Message) -> None:
            if message["type"] == "http.response.start":
                await self._others.have_all_catch_up()
            await send(message)

        return later

    async def _maybe_of_session(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            async with self._bodies.read(receive) as body:
                if _OF_SESSION in body:
                    await self._at_first(scope, body, receive, send)
                else:
                    await self._app(scope, again(body, receive), send)
        except RefusedError as refused:
            await own_refusal(refused.failure)(scope, receive, send)

    async def _at_first(self, scope: Scope, body: bytes | AsyncIterator[bytes], receive: Receive, send: Send) -> None:
        try:
            response = await self._others.forwarder.ask(address_of(self._others.first.passed_on), scope, body)
        except UnreachableError as problem:
            said = f"the frontend that answers this is not there, and starts again: try again ({problem})"
            failure = Failure(503, said, "no_group", RETRY_AFTER)
            await own_refusal(failure)(scope, receive, send)
            return
        await relay(response, receive, send)

    async def _at_any(self, scope: Scope, receive: Receive, send: Send) -> None:
        messages = await self._answer(scope, receive)
        if (
            messages
            and messages[0].get("status") == HTTPStatus.SERVICE_UNAVAILABLE
            and await self._others.any_can(scope)
        ):
            messages = [{"type": "http.response.start", "status": 200}, {"type": "http.response.body"}]
        for message in messages:
            await send(message)

    async def _answer(self, scope: Scope, receive: Receive) -> list[Message]:
        """What the application answers here."""
        messages: list[Message] = []

        async def keep(message: Message) -> None:
            messages.append(message)

        await self._app(scope, receive, keep)
        return messages

    async def _at_all(self, scope: Scope, receive: Receive, send: Send, passed_on: bool) -> None:
        if passed_on:
            await self._app(scope, receive, send)
            return
        body = bytearray()

        async def read() -> Message:
            message = await receive()
            body.extend(message.get("body", b""))
            return message

        # The application reads the body, because it asks for the client's key first.
        messages = await self._answer(scope, read)
        await self._others.repeat(scope, bytes(body))
        for message in messages:
            await send(message)

    async def _together(self, scope: Scope, receive: Receive, send: Send, passed_on: bool) -> None:
        """Answer with what all frontends say. The application checks the client's key, and answers for this one."""
        messages = await self._answer(scope, receive)
        if passed_on or not messages or messages[0].get("status") != 200:
            for message in messages:
                await send(message)
            return
        own = json.loads(b"".join(message.get("body", b"") for message in messages[1:]))
        if "groups" in own and "failovers" in own:
            seen = await self._others.tell("kevlar_status")
            answer = status_of_all(own, seen.values())
            answer["frontends"] = self._others.described(seen)
            answer["weights"] = seen.get(0, own)["weights"]  # the first frontend changes them
        else:
            seen = await self._others.tell("kevlar_history", None, _after(scope, own))
            answer = history_of_all(own, seen.values())
        await JSONResponse(answer)(scope, receive, send)


def _after(scope: Scope, answer: Mapping[str, Any]) -> int:
    """The last second that the page has. It counts only if the page has it from this process."""
    query = dict(piece.partition("=")[::2] for piece in scope["query_string"].decode("latin-1").split("&"))
    after = query.get("after", "")
    if query.get("instance") != answer["instance"] or not after.isdigit():
        return -1
    return min(int(after), sys.maxsize)  # msgpack's integers have 64 bits


def install(app: Any, others: SiblingFrontends, sessions: str, stores_responses: bool, most: int) -> None:
    """Put the middleware around all others. To be called when the application has all its routes.

    ``most``: bytes of one request.
    """
    build = app.build_middleware_stack
    ways = RouteTable(app.router.routes, stores_responses)
    app.build_middleware_stack = lambda: Forwarding(build(), others, ways, sessions, BodyBudget(most))
