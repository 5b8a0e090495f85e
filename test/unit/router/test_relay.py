"""Requests that the frontend cannot parse are relayed to an external worker, and its response comes back unchanged."""

from __future__ import annotations

import asyncio
import copy
import json
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from types import SimpleNamespace
from typing import Any

import pytest
from plain_http import CHUNKED, Asked, Write, chunk, dead_url, head, plain_http
from upstream_app import MESSAGES, REQUESTS, StubManager, serving

# SGLang itself must not be imported before the line above.
from sglang.srt.entrypoints.openai.serving_tokenize import OpenAIServingTokenize  # isort: skip

from asgi_exchange import Exchange
from sglang_kevlar.config.plan import KevlarArgs, Unparsed
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.router.external.server_info import fields_of
from sglang_kevlar.router.external.table import ExternalWorkerTable, WorkerAddress, addresses_from_flags
from sglang_kevlar.router.relay import middleware, route_table, tokenizer_probe
from sglang_kevlar.router.relay.compatibility import WorkerCompatibility
from sglang_kevlar.server.endpoints import FRONTEND_READY
from sglang_kevlar.streams.resumable.registry import ResumableStreams

#: no frontend of ours would write them like this
EVENTS = [b'data: {"new":   "shape"}\n\n', b"data: \xc3", b"\xa9\n\n", b"data: [DONE]\n\n"]
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {}}}]
HEADER = "x-kevlar-unprotected"
ALL = Unparsed(all="no files")


async def answer_json(asked: Asked, write: Write) -> None:
    body = b'{"odd":   "spaces"}'
    await write(head(len(body)) + body)


async def stream(asked: Asked, write: Write) -> None:
    await write(CHUNKED)
    for event in EVENTS:
        await write(chunk(event))
        await asyncio.sleep(0.01)
    await write(b"0\r\n\r\n")


async def die(asked: Asked, write: Write) -> None:
    raise ConnectionResetError


class Frontend:
    def __init__(self, app: Any, side: WorkerCompatibility) -> None:
        self.app = app
        self.relay = side.relay
        self.side = side

    def begin(self, path: str, body: Any = None, method: str = "POST", **headers: str) -> Exchange:
        data = b"" if body is None else json.dumps(body).encode()
        return Exchange(self.app, method, path, data, headers)

    async def ask(self, path: str, body: Any = None, method: str = "POST", **headers: str) -> Exchange:
        return await self.begin(path, body, method, **headers).end()


@asynccontextmanager
async def frontend(
    *urls: str,
    unread: Unparsed = ALL,
    key: str | None = None,
    choose: Any = lambda _: None,
    manager: Any = None,
    has_own_limits: bool = False,
    **flags: Any,
) -> AsyncIterator[Frontend]:
    kevlar = KevlarArgs(worker_groups=0, worker_urls=urls, **{"hold_timeout": 0.0, **flags})
    plan: Any = SimpleNamespace(
        kevlar=kevlar,
        unread=unread,
        worker_settings={"chat_template": None, "context_length": None},
        has_own_limits=has_own_limits,
    )
    table = ExternalWorkerTable(kevlar, 0)
    for named in addresses_from_flags(kevlar, key):
        table.answers(table.add(named), 1000, 0.0)
    with serving(manager or StubManager(), ResumableStreams(1, 1 << 20)) as app:
        side = middleware.install(app, plan, NoMetrics(), table.groups, lambda _: 0, choose)
        yield Frontend(app, side)
        await side.close()


def test_response_is_relayed_byte_for_byte():
    async def main() -> None:
        async with plain_http(answer_json) as server, plain_http(stream) as streams:
            async with frontend(server.url) as ours:
                answer = await ours.ask("/v1/chat/completions?a=%2F", {"model": "m", "messages": MESSAGES}, accept="x")
                assert answer.body == b'{"odd":   "spaces"}' and answer.headers["x-own"] == "1"
                assert "access-control-allow-origin" not in answer.headers, "our own middleware says that"
                assert answer.headers[HEADER] == "files" and answer.headers["content-length"] == str(len(answer.body))
                asked = server.asked[0]
                assert asked.path == "/v1/chat/completions?a=%2F" and json.loads(asked.body)["messages"] == MESSAGES
                assert asked.headers["accept"] == "x" and "user-agent" not in asked.headers
            async with frontend(streams.url) as ours:
                answer = await ours.ask("/generate", {"text": "a", "stream": True})
                assert answer.body == b"".join(EVENTS) and answer.headers["content-type"].startswith("text/event")
                assert len(answer.sent) > 3, "the events came in one piece"
                assert ours.relay.relayed == {"files": 2 - 1}

    asyncio.run(main())


def test_health_probes_are_served_by_the_router():
    """Also where it can read no requests."""
    for path in (FRONTEND_READY, "/ready"):
        assert route_table.RouteTable([], ALL, only_routes=True).of(None, path).handling is route_table.Handling.HERE


def test_only_unparsable_requests_are_relayed():
    """Text completions are protected beside a chat template that the frontend lacks."""

    async def main() -> None:
        async with plain_http(answer_json) as server:
            async with frontend(server.url, unread=Unparsed(chat="no template")) as ours:
                for path, body in REQUESTS.items():
                    answer = await ours.ask(path, body)
                    chat = path not in ("/generate", "/v1/completions", "/api/generate")
                    assert answer.headers.get(HEADER) == ("chat" if chat else None), path
                    assert (b"odd" in answer.body) is chat
            async with frontend(server.url, unread=Unparsed(tools="no parser")) as ours:
                chat = {"model": "m", "messages": MESSAGES}
                assert HEADER not in (await ours.ask("/v1/chat/completions", chat)).headers
                assert HEADER not in (await ours.ask("/v1/chat/completions", {**chat, "tools": []})).headers
                assert (await ours.ask("/v1/chat/completions", {**chat, "tools": TOOLS})).headers[HEADER] == "tools"
                assert HEADER not in (await ours.ask("/v1/completions", REQUESTS["/v1/completions"])).headers

    asyncio.run(main())


def test_unknown_routes_are_relayed():
    async def main() -> None:
        async with plain_http(answer_json) as server:
            async with frontend(server.url, unread=Unparsed()) as ours:
                assert (await ours.ask("/v2/thoughts", {"a": 1})).headers[HEADER] == "route"
                assert (await ours.ask("/generate", method="DELETE")).headers[HEADER] == "route"
                assert HEADER not in (await ours.ask("/server_info", method="GET")).headers
                assert [asked.method for asked in server.asked] == ["POST", "DELETE", "GET"]

    asyncio.run(main())


def test_crash_before_the_first_byte_is_retried_on_another_worker():
    async def main() -> None:
        async def die_behind_headers(asked: Asked, write: Write) -> None:
            await write(CHUNKED)
            raise ConnectionResetError

        for death in (die, die_behind_headers):
            async with plain_http(death) as bad, plain_http(answer_json) as good:
                async with frontend(dead_url(), bad.url, good.url) as ours:
                    answers = [await ours.ask("/generate", {"text": "a"}) for _ in range(4)]
                    assert [answer.status for answer in answers] == [200] * 4

    asyncio.run(main())


def test_poison_request_does_not_crash_every_worker():
    async def main() -> None:
        async with plain_http(die) as a, plain_http(die) as b, plain_http(die) as c:
            async with frontend(a.url, b.url, c.url, poison_deaths=2) as ours:
                answer = await ours.ask("/generate", {"text": "a"})
                assert answer.status == 502 and "2 worker(s)" in answer.message
                assert len(a.asked) + len(b.asked) + len(c.asked) == 2
                answer = await ours.ask("/v2/orders", {"text": "a"})
                assert answer.status == 502 and len(a.asked) + len(b.asked) + len(c.asked) == 3
            async with frontend(a.url, b.url, max_redirects=0) as ours:  # nothing is to be sent twice
                answer = await ours.ask("/generate", {"text": "a"})
                assert answer.status == 502 and len(a.asked) + len(b.asked) + len(c.asked) == 4

    asyncio.run(main())


def test_truncated_response_does_not_look_complete():
    async def main() -> None:
        async def cut(asked: Asked, write: Write) -> None:
            if b'"stream": true' not in asked.body:
                await write(head(1000) + b'{"text": "a')
            else:
                await write(CHUNKED + chunk(b'data: {"a": 1}\n\n') + chunk(b'data: {"b"'))
            await asyncio.sleep(0.05)
            raise ConnectionResetError

        async with plain_http(cut) as server:
            async with frontend(server.url) as ours:
                answer = await ours.ask("/generate", {"text": "a", "stream": True})
                assert answer.body.startswith(b'data: {"a": 1}\n\ndata: {"b"\n\ndata: {"error"')
                error = json.loads(answer.body.split(b"data: ")[-1])["error"]
                assert "without failover" in error["message"] and error["retryable"] and answer.complete
                answer = await ours.ask("/generate", {"text": "a"})
                assert answer.body == b'{"text": "a' and not answer.complete

    asyncio.run(main())


def test_client_disconnect_reaches_the_worker():
    async def main() -> None:
        async def endless(asked: Asked, write: Write) -> None:
            await write(CHUNKED)
            while True:
                await write(chunk(b"data: 1\n\n"))
                await asyncio.sleep(0.01)

        async with plain_http(endless) as server:
            async with frontend(server.url) as ours:
                exchange = ours.begin("/generate", {"text": "a", "stream": True})
                await exchange.until(lambda answer: len(answer.events) > 2)
                await exchange.leave()
                await asyncio.wait_for(server.left.wait(), 20)
                assert ours.relay.servers.all[0].running == 0

    asyncio.run(main())


def test_requests_wait_while_no_worker_is_reachable():
    async def main() -> None:
        async with frontend(dead_url(), hold_timeout=0.0) as ours:
            answer = await ours.ask("/generate", {"text": "a"})
            assert answer.status == 503 and "retry-after" in answer.headers
        async with plain_http(answer_json) as server:
            async with frontend(dead_url(), hold_timeout=60.0) as ours:
                exchange = ours.begin("/generate", {"text": "a"})
                await asyncio.sleep(0.1)
                ours.relay.servers.all[0].url = server.url
                assert (await exchange.end()).status == 200
                ours.relay.servers.all[0].url = dead_url()
                assert (await ours.ask("/server_info", method="GET")).status == 503  # at once

    asyncio.run(main())


def test_waiting_requests_do_not_connect_until_the_worker_serves():
    async def main() -> None:
        async with plain_http(answer_json) as server, frontend(server.url, hold_timeout=60.0) as ours:
            (target,) = ours.relay.servers.all
            known, serves = target.server, target.server.lifecycle
            lost = copy.copy(serves)
            lost.end("it hangs")
            for away_since, lifecycle in ((1.0, serves), (None, lost)):
                known.unreachable_since, known.lifecycle = away_since, lifecycle
                exchange, before = ours.begin("/generate", {"text": "a"}), len(server.asked)
                await asyncio.sleep(0.1)
                assert len(server.asked) == before
                known.unreachable_since, known.lifecycle = None, serves
                assert (await exchange.end()).status == 200

    asyncio.run(main())


def test_request_on_a_hung_worker_ends_once_the_worker_is_declared_lost():
    async def main() -> None:
        async def hang(asked: Asked, write: Write) -> None:
            if b"stream" in asked.body:
                await write(CHUNKED + chunk(b"data: 1\n\n"))
            await asyncio.sleep(1000)

        async with plain_http(hang) as bad, plain_http(answer_json) as good:
            async with frontend(bad.url, good.url) as ours:
                first, second = (target.server for target in ours.relay.servers.all)
                second.moves_at = math.inf  # so the first one is asked
                stream, other = ours.begin("/generate", {"stream": True}), ours.begin("/generate", {})
                await stream.until(lambda answer: answer.events)
                while len(bad.asked) < 2:
                    await asyncio.sleep(0.01)
                first.lifecycle.end("hangs")
                assert (await other.end()).body == b'{"odd":   "spaces"}'
                assert b'"error"' in (await stream.end()).body

    asyncio.run(main())


def test_workers_get_their_own_key_and_clients_cannot_choose_the_host():
    async def main() -> None:
        async with plain_http(answer_json) as server:
            async with frontend(server.url) as ours:
                await ours.ask("/generate", {}, authorization="Bearer mine")
            async with frontend(server.url, key="shared") as ours:
                await ours.ask("/generate", {}, authorization="Bearer mine")
            async with frontend(server.url, key="shared", worker_api_key="theirs") as ours:
                await ours.ask("/generate", {})
                for path in ("@127.0.0.1:9/x", "//127.0.0.1:9/x", "/\\127.0.0.1:9"):
                    assert (await ours.ask(path, {}, host="127.0.0.1:9")).status == 200
            assert [asked.headers["authorization"] for asked in server.asked[:3]] == [
                "Bearer mine",
                "Bearer shared",
                "Bearer theirs",
            ]
            assert {asked.headers["host"] for asked in server.asked} == {server.url.removeprefix("http://")}

    asyncio.run(main())


def test_single_worker_update_is_refused_and_flush_is_broadcast():
    async def main() -> None:
        async with plain_http(answer_json) as one, plain_http(answer_json) as other:
            async with frontend(one.url, other.url, unread=Unparsed()) as ours:
                answer = await ours.ask("/update_weights_from_disk", {"model_path": "m"})
                assert answer.status == 400 and one.url in answer.message and other.url in answer.message
                assert (await ours.ask("/load_lora_adapter", {})).status == 400 and not one.asked
                assert (await ours.ask("/flush_cache")).status == 200
                assert [asked.path for asked in one.asked + other.asked] == ["/flush_cache"] * 2
                loads = (await ours.ask("/get_loads", method="GET")).json()
                assert loads == {"workers": [{"worker": one.url, "load": 0}, {"worker": other.url, "load": 0}]}
            async with frontend(one.url, dead := dead_url()) as ours:
                answer = await ours.ask("/flush_cache")
                assert answer.status == 500 and dead in answer.body.decode()

    asyncio.run(main())


def test_abort_spares_requests_of_other_routers():
    async def main() -> None:
        async def hang(asked: Asked, write: Write) -> None:
            if asked.path == "/generate":
                await asyncio.sleep(1000)
            await write(head(0))

        async with plain_http(hang) as server:
            async with frontend(server.url, unread=Unparsed()) as ours:  # what runs at the server it has sent itself
                for order in ({"abort_all": True}, {"rid": "a"}, {}):
                    answer = await ours.ask("/abort_request", order)
                    assert answer.status == 200 and not server.asked, answer.body
            async with frontend(server.url) as ours:
                exchange = ours.begin("/generate", {"rid": "a"})
                while not server.asked:
                    await asyncio.sleep(0.01)
                refused = await ours.ask("/abort_request", {"rid": "", "abort_all": True})
                assert refused.status == 400 and server.url in refused.message
                assert (await ours.ask("/abort_request", {"rid": "a"})).status == 200
                assert [json.loads(asked.body)["rid"] for asked in server.asked] == ["a", "a"]
                exchange.left.set()

    asyncio.run(main())


def test_routing_key_selects_its_worker():
    async def main() -> None:
        async with plain_http(answer_json) as one, plain_http(answer_json) as other:
            async with frontend(one.url, other.url, choose={"a": 0, "b": 1}.get) as ours:
                for key in "aabab":
                    await ours.ask("/generate", {"text": "a"}, **{"x-smg-routing-key": key})
                assert (len(one.asked), len(other.asked)) == (3, 2)
            manager = StubManager()
            async with frontend(one.url, unread=Unparsed(), manager=manager) as ours:
                await ours.ask("/generate", {"text": "a"}, **{"x-smg-routing-key": "c"})
                await ours.ask("/generate", {"text": "a"})
                assert manager.keys == ["c", None]

    asyncio.run(main())


def test_oversized_body_is_refused():
    async def main() -> None:
        async with plain_http(answer_json) as server:
            async with frontend(server.url, max_payload_size=1000) as ours:
                assert (await ours.ask("/generate", {"text": "a" * 900})).status == 200
                assert (await ours.ask("/generate", {"text": "a" * 1100})).status == 413

    asyncio.run(main())


def test_sglang_has_every_endpoint_in_the_route_table():
    async def main() -> None:
        async with frontend("http://a:1") as ours:
            names = {getattr(route, "name", "") for route in ours.app.router.routes}
            # The others are routes that SGLang 0.5.21 lacks, and one of an included router.
            optional = {"v1_decisions_request", "systemone_decisions", "get_loads"}
            assert {
                *route_table._CHAT,
                *route_table._WORKER_INFO,
                *route_table._BROADCAST,
                *route_table._FRONTEND_ADMIN,
            } - optional <= names

    asyncio.run(main())


def test_tokenizer_mismatch_enables_relay_mode():
    """Which files a name leads to may depend on the host."""

    def tokenizer(text: list[int] | None, chat: list[int] | None) -> Any:
        async def tokenize(body: Any) -> list[int] | None:
            return chat if "messages" in body else text

        return tokenize

    async def main() -> None:
        ours = tokenizer([1, 2], [3, 4])
        for text, chat, lacks in (
            ([1, 2], [3, 4], []),
            ([1], [3, 4], ["all"]),
            ([1, 2], [3], ["chat"]),
            (None, None, []),
        ):
            unread = await tokenizer_probe.compare(Unparsed(), ours, tokenizer(text, chat))
            assert [name for name in ("all", "chat", "tools") if getattr(unread, name)] == lacks

    asyncio.run(main())


def test_tokenizer_probe_queries_the_worker():
    async def main() -> None:
        async def answer(asked: Asked, write: Write) -> None:
            body = json.dumps({"tokens": [1, 2, 3], "count": 3}).encode()
            if asked.path == "/openapi.json":
                newer = copy.deepcopy(schema)
                newer["components"]["schemas"]["CompletionRequest"]["properties"]["dreams"] = {}
                body = json.dumps(newer).encode()
            await write(head(len(body)) + body)

        async with plain_http(answer) as server, frontend(server.url, unread=Unparsed(), key="k") as ours:
            schema = ours.app.openapi()
            known = fields_of(schema)
            assert "routed_dp_rank" in known["/generate"] and "input_ids" in known["/encode"]
            ours.app.state.openai_serving_tokenize = OpenAIServingTokenize(StubManager())
            await ours.side.compare(ours.app)  # the stub says 1 and 2
            assert "--tokenizer-path" in ours.side.status()["because"]["all"]
            assert "dreams" in ours.side.status()["because"]["fields"]
            ours.side._route_table.unread = Unparsed()
            usual = REQUESTS["/v1/completions"]
            for body, header in (
                (usual, None),
                ({**usual, "dreams": None}, None),
                ({**usual, "dreams": False}, "field"),
            ):
                assert (await ours.ask("/v1/completions", body)).headers.get(HEADER) == header
            assert server.asked[0].path == "/v1/tokenize" and server.asked[0].headers["authorization"] == "Bearer k"
        async with frontend(dead_url(), unread=Unparsed()) as ours:
            await ours.side.compare(ours.app)
            assert not ours.side.status()["because"]

    asyncio.run(main())


# ---- what the worker decides


def answer_with(status: int, body: bytes = b"{}", headers: bytes = b""):
    async def respond(asked: Asked, write: Write) -> None:
        await write(b"HTTP/1.1 %d X\r\n%bcontent-length: %d\r\n\r\n%b" % (status, headers, len(body), body))

    return respond


@pytest.mark.parametrize("stream", [False, True])
def test_request_refused_by_the_routers_sglang_is_relayed(stream):
    async def main() -> None:
        new_value = {"model": "m", "messages": [{"role": "narrator", "content": "a"}], "stream": stream}
        async with plain_http(answer_json) as accepts, frontend(accepts.url, unread=Unparsed()) as ours:
            answer = await ours.ask("/v1/chat/completions", new_value)
            assert (answer.status, answer.headers[HEADER]) == (200, "refused")
            assert json.loads(accepts.asked[0].body) == new_value and ours.relay.relayed == {"refused": 1}
        refusal = answer_with(400, b'{"object": "error", "message": "its own words", "code": 400}')
        async with plain_http(refusal) as refuses, frontend(refuses.url, unread=Unparsed()) as ours:
            answer = await ours.ask("/v1/chat/completions", new_value)
            assert answer.status == 400 and json.loads(answer.body)["error"]["message"] == "its own words"
            assert HEADER not in answer.headers and not ours.relay.relayed
        async with frontend(unread=Unparsed()) as ours:
            assert (await ours.ask("/v1/chat/completions", new_value)).status == 400, "it does not wait for a worker"
        async with plain_http(answer_json) as lax, frontend(lax.url, unread=Unparsed(), has_own_limits=True) as ours:
            assert (await ours.ask("/v1/chat/completions", new_value)).status == 400 and not lax.asked

    asyncio.run(main())


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/generate", {"text": ""}),
        ("/generate", {"text": ["a", ""]}),
        ("/generate", {"input_ids": [[1], [-1]]}),
        ("/generate", {"text": "a", "logprob_start_len": -2}),
        ("/generate", {"text": "a", "sampling_params": [{"regex": 5}]}),
        ("/v1/completions", {"prompt": [1, 1 << 40]}),
        ("/v1/completions", {"prompt": "a", "min_tokens": 2, "stop_token_ids": [-5]}),
    ],
)
def test_request_that_would_crash_a_worker_is_not_relayed(path, body):
    async def main() -> None:
        async with plain_http(answer_json) as server, frontend(server.url) as ours:
            assert (await ours.ask(path, body)).status == 400 and not server.asked
            assert (await ours.ask("/generate", {"text": "", "image_data": "a"})).status == 200

    asyncio.run(main())


@pytest.mark.parametrize(
    ("status", "path", "method"),
    [
        (502, "/generate", "POST"),
        (504, "/generate", "POST"),
        (503, "/generate", "POST"),
        (404, "/v1/responses/r", "GET"),
    ],
)
def test_worker_specific_refusal_is_retried_on_another_worker(status, path, method):
    """A proxy's worker has crashed, a queue is full, or another worker has the stored response."""

    async def main() -> None:
        async with plain_http(answer_with(status)) as bad, plain_http(answer_json) as good:
            async with frontend(bad.url, good.url) as ours:
                answers = [await ours.ask(path, {"text": "a"}, method) for _ in range(4)]
                assert [answer.status for answer in answers] == [200] * 4 and bad.asked

    asyncio.run(main())


def test_redirects_point_to_the_router():
    async def main() -> None:
        async def redirect(asked: Asked, write: Write) -> None:
            await answer_with(307, headers=f"location: {server.url}/v2/new?a=1\r\n".encode())(asked, write)

        async with plain_http(redirect) as server, frontend(server.url, unread=Unparsed()) as ours:
            assert (await ours.ask("/v2/new/?a=1", {})).headers["location"] == "/v2/new?a=1"
            own = await ours.ask("/v1/chat/completions/", {})
            assert own.status == 307 and server.url not in own.headers["location"] and len(server.asked) == 1

    asyncio.run(main())


@pytest.mark.parametrize("path", ["/checkpoint/prepare", "/plugin_weight_update", "/unified-cache/external-linker"])
def test_admin_routes_of_later_releases_reach_no_arbitrary_worker(path):
    async def main() -> None:
        async with plain_http(answer_json) as server, frontend(server.url, unread=Unparsed()) as ours:
            assert (await ours.ask(path, {})).status == 400 and not server.asked

    asyncio.run(main())


def test_chats_are_relayed_to_workers_with_another_template():
    async def main() -> None:
        async with plain_http(answer_json) as a, plain_http(answer_json) as b:
            async with frontend(a.url, b.url, unread=Unparsed()) as ours:

                async def marks_after_start(url: str, template: str | None) -> list[str | None]:
                    await ours.side.joins(
                        WorkerAddress(url=url), {"version": version("sglang"), "chat_template": template}
                    )
                    ours.side.follow_workers()
                    paths = "/v1/chat/completions", "/v1/completions"
                    return [(await ours.ask(path, REQUESTS[path])).headers.get(HEADER) for path in paths]

                await marks_after_start(b.url, None)
                await marks_after_start(a.url, "new")
                mixed = [await ours.ask("/v1/chat/completions", REQUESTS["/v1/chat/completions"]) for _ in range(4)]
                assert sorted(answer.headers.get(HEADER, "") for answer in mixed) == ["", "", "settings", "settings"]
                assert await marks_after_start(b.url, "new") == ["settings", None]
                assert "--chat-template is new" in ours.side.status()["because"]["settings"]
                await marks_after_start(b.url, None)
                assert await marks_after_start(a.url, None) == [None, None], "a rollback"

    asyncio.run(main())


@pytest.mark.parametrize(
    ("new", "fails", "reloads", "mark"),
    [
        pytest.param([{"chat_template": "new"}] * 2, False, 1, None, id="rollout-ended"),
        pytest.param([{"chat_template": "new"}, {"chat_template": "other"}], False, 0, "settings", id="workers-differ"),
        pytest.param([{"chat_template": "new"}] * 2, True, 1, "settings", id="reload-fails"),
        pytest.param([{"context_length": 64}] * 2, False, 0, "settings", id="needs-restart"),
    ],
)
def test_the_router_reloads_its_settings_once_all_workers_agree(new, fails, reloads, mark):
    async def main() -> None:
        async with plain_http(answer_json) as a, plain_http(answer_json) as b:
            async with frontend(a.url, b.url, unread=Unparsed()) as ours:
                applied = []

                async def reload(values) -> None:
                    applied.append(values)
                    if fails:
                        raise FileNotFoundError("new")

                ours.side.reload = reload
                for url in (a.url, b.url):
                    await ours.side.joins(WorkerAddress(url=url), {"version": version("sglang")})
                for url, values in zip((a.url, b.url), new, strict=True):
                    await ours.side.joins(WorkerAddress(url=url), {"version": version("sglang"), **values})
                    ours.side.follow_workers()
                    await asyncio.sleep(0)
                chat = await ours.ask("/v1/chat/completions", REQUESTS["/v1/chat/completions"])
                assert chat.headers.get(HEADER) == mark and applied == new[:reloads]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("path", "grammar", "status"),
    [
        ("/v1/completions", {"json_schema": "{}"}, 200),
        ("/v1/chat/completions", {"response_format": {"type": "json_object"}}, 200),
        ("/v1/chat/completions", {"tools": [{}], "tool_choice": "required"}, 200),
        ("/v1/completions", {"regex": "a"}, 400),
        ("/v1/completions", {"ebnf": 'root ::= "a"'}, 400),
    ],
)
def test_no_worker_gets_a_minimum_length_beside_a_grammar(path, grammar, status):
    async def main() -> None:
        async with plain_http(answer_json) as server, frontend(server.url) as ours:
            body = REQUESTS[path] | grammar
            assert (await ours.ask(path, body | {"min_tokens": 9})).status == status
            assert [json.loads(asked.body) for asked in server.asked] == ([body] if status == 200 else [])
            await ours.ask(path, REQUESTS[path] | {"min_tokens": 9})
            assert json.loads(server.asked[-1].body)["min_tokens"] == 9

    asyncio.run(main())


def test_later_release_and_its_new_setting_are_reported(caplog):
    async def main() -> None:
        async with plain_http(answer_json) as server, frontend(server.url, unread=Unparsed()) as ours:
            await ours.side.joins(WorkerAddress(url=server.url), {"version": "9.0.0", "brand_new": "on", "unset": None})
            ours.side.follow_workers()
            answer = await ours.ask("/generate", REQUESTS["/generate"])
            assert answer.headers["x-kevlar-sglang-version"] == version("sglang") and HEADER not in answer.headers
            for said in (ours.side.status()["other_release"], caplog.text):
                assert "SGLang 9.0.0" in said and "brand_new" in said and "unset" not in said

    asyncio.run(main())
