"""A router with SGLang chooses token mode or relay mode for each request."""

from __future__ import annotations

import asyncio
import copy
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from importlib.metadata import version
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.relay_world import (
    INFO,
    MODE,
    REASON,
    UNPROTECTED,
    Router,
    eventually,
    respond_json,
    respond_with,
    router,
    worker,
)
from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write, dead_url, head, scripted_http
from kevlar_testing.fakes.upstream_app import MESSAGES, REQUESTS, StubManager, serving
from kevlar_testing.release_lines import IS_BEFORE_1_0_2

# SGLang itself must not be imported before the line above.
from sglang.srt.entrypoints.openai.serving_tokenize import OpenAIServingTokenize  # isort: skip
from sglang.srt.entrypoints import http_server  # isort: skip
from sglang.srt.runtime_context import get_serving  # isort: skip
from sglang.srt.utils import auth  # isort: skip

from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.http_common import error_formats
from sglang_kevlar.http_common.access import Keys
from sglang_kevlar.pod_protocol import carried_record
from sglang_kevlar.router.relay import route_table, worker_secrets
from sglang_kevlar.router.relay.standalone import keys, sglang_routes
from sglang_kevlar.router.relay.standalone.flags import HttpArgs
from sglang_kevlar.router.token_mode import middleware, mode_rules, reload, tokenizer_probe
from sglang_kevlar.router.token_mode.resume.hooks import ExternalWorkerHooks
from sglang_kevlar.router.token_mode.resume.messages import WorkerFieldsOutput
from sglang_kevlar.router.workers import settings as worker_settings
from sglang_kevlar.router.workers.server_info import fields_of
from sglang_kevlar.router.workers.table import WorkerAddress
from sglang_kevlar.server.calls import ActiveCalls
from sglang_kevlar.streams.resumable.registry import ResumableStreams

pytestmark = pytest.mark.gate

TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {}}}]
ALL = Unparsed(all="no files")


@asynccontextmanager
async def frontend(
    *workers: Any,
    unread: Unparsed = ALL,
    key: str | None = None,
    manager: Any = None,
    has_own_limits: bool = False,
    has_own_settings: bool = False,
    **flags: Any,
) -> AsyncIterator[Router]:
    """SGLang's application with a stub for a tokenizer manager, in front of a real relay."""
    async with router(*workers, http=HttpArgs(api_key=key), **flags) as ours:
        settings = {"chat_template": None, "context_length": None}
        kevlar = ours.relay._args
        plan: Any = SimpleNamespace(
            kevlar=kevlar,
            unread=unread,
            worker_settings=settings,
            has_own_limits=has_own_limits,
            has_own_settings=has_own_settings,
        )
        with serving(manager or StubManager(), ResumableStreams(1, 1 << 20)) as ours.app:
            ours.side = middleware.install(ours.app, plan, ours.relay)
            yield ours
            ours.side.close()


# ---- the router without SGLang knows SGLang's routes and key rules


async def test_sglang_has_every_endpoint_that_the_router_names():
    async with frontend() as ours:
        names = {getattr(route, "name", "") for route in ours.app.router.routes}
        # Routes that SGLang 0.5.21 lacks, one of an included router, and a name of ours.
        optional = {"v1_decisions_request", "systemone_decisions", "get_loads", "health_of_worker"}
        optional |= set() if IS_BEFORE_1_0_2 else {"get_server_info", "get_model_info"}  # only older workers have them
        assert {
            *mode_rules.CHAT_ENDPOINTS,
            *route_table.WORKER_INFO_ENDPOINTS,
            *route_table.BROADCAST_ENDPOINTS,
            *route_table.ADAPTER_ENDPOINTS,
            *route_table.FRONTEND_ADMIN_ENDPOINTS,
        } - optional <= names


def test_server_info_of_an_older_worker_is_redacted_if_the_routers_sglang_lacks_the_route():
    endpoint = middleware.ApplicationEndpoints([]).find({"method": "GET", "path": "/get_server_info"})
    assert endpoint.name in worker_secrets.ENDPOINTS
    assert route_table.kind_of(endpoint, "/get_server_info", only_routes=True) is route_table.RouteKind.WORKER_INFO


@pytest.mark.parametrize("field", ["return_sampling_logprobs", "return_activation_monitors"])
def test_a_request_for_data_that_token_mode_cannot_pass_on_is_relayed(field):
    fields = mode_rules.ModeRules(Unparsed()).relay_fields("generate_request", "/generate")
    assert [mode_rules.field_reason({field: value}, fields) for value in (True, False)] == ["field", None]


async def test_a_router_without_sglang_handles_each_route_as_one_with_sglang_does():
    #: routes that apply only to a frontend with SGLang, or that are never relayed
    differ = ("/health", "/liveness", "/open_session", "/close_session", "/get_hicache_l3_cache_layout", "/v1/realtime")
    async with frontend() as ours:
        find, compared = middleware.ApplicationEndpoints(ours.app.router.routes).find, 0
        for route in ours.app.router.routes:
            if not getattr(route, "methods", None) or route.path.startswith(differ):
                continue
            path = route.path.partition("{")[0] + ("x" if "{" in route.path else "")
            scope = {"type": "http", "method": min(route.methods), "path": path, "root_path": "", "headers": []}
            theirs, static = find(scope), sglang_routes.find_endpoint(scope)
            if theirs is None or theirs.name in route_table.FRONTEND_ADMIN_ENDPOINTS:
                continue
            kinds = [route_table.kind_of(each, path, only_routes=True) for each in (theirs, static)]
            assert kinds[0] is kinds[1], path
            if "{" not in route.path:
                framings = [error_formats.framing_of({"endpoint": each}) for each in (theirs, static)]
                assert framings[0] is framings[1], path
            compared += 1
        assert compared > 60


@pytest.mark.parametrize("admin_key", [None, "admin"])
@pytest.mark.parametrize("api_key", [None, "client"])
def test_router_without_sglang_requires_the_same_api_keys_as_sglang(api_key, admin_key):
    normal, admin = auth.AuthLevel.NORMAL, auth.AuthLevel.ADMIN_OPTIONAL
    levels = dict.fromkeys(("/generate", "/kevlar/status", "/ready", "/metrics", "/health_generate", "/new"), normal)
    levels |= dict.fromkeys(("/flush_cache", "/abort_request", "/workers", "/kevlar/audit"), admin)
    for path, level in levels.items():
        for method in ("GET", "OPTIONS"):
            for sent in (None, "client", "admin", "wrong"):
                header, both = sent and f"Bearer {sent}", {"api_key": api_key, "admin_api_key": admin_key}
                theirs = auth.decide_request_auth(
                    method=method, path=path, authorization_header=header, auth_level=level, **both
                )
                assert (keys.required_key(method, path, Keys(api_key, admin_key)) in (None, sent)) == theirs.allowed, (
                    path,
                    sent,
                )


# ---- the choice of the mode


@pytest.mark.io
async def test_unknown_routes_and_methods_are_relayed():
    async with worker(respond_json) as server, frontend(server, unread=Unparsed()) as ours:
        assert (await ours.ask("/v2/thoughts", {"a": 1})).headers[UNPROTECTED] == "route"
        assert (await ours.ask("/generate", method="DELETE")).headers[UNPROTECTED] == "route"
        assert (await ours.ask("/generate", REQUESTS["/generate"])).headers[MODE] == "token"
        assert ours.side.status(ours.relay.modes)["mode"] == {
            "default": "token",
            "requests": {"token": 1, "relay": 2},
            "because": {},
        }


@pytest.mark.io
async def test_abort_request_in_token_mode_is_not_relayed_to_the_workers():
    async with worker(respond_json) as server, frontend(server, unread=Unparsed()) as ours:
        for order in ({"abort_all": True}, {"rid": "a"}, {}):
            response = await ours.ask("/abort_request", order)
            assert response.status == 200 and not server.asked, response.body


@pytest.mark.io
async def test_the_weight_version_that_accompanies_an_abort_is_dropped_for_a_relayed_request():
    """Token mode's channel reports it for each request that it cancels. An exception would end the frontend."""
    was_reported = asyncio.Event()

    async def respond_later(asked: ReceivedRequest, write: Write) -> None:
        await was_reported.wait()
        await respond_json(asked, write)

    async with worker(respond_later) as server, frontend(server) as ours:
        exchange, failover = ours.begin("/generate", {"text": "a"}), ours.core.failover
        await eventually(lambda: server.asked)
        (request,) = failover.dispatcher.in_flight.values()
        message = WorkerFieldsOutput(request.entry.attempt.wire_rid, {"weight_version": "1"})
        assert ExternalWorkerHooks(failover).on_message(failover.groups.channels[0], message)
        was_reported.set()
        assert (await exchange.end()).status == 200


@pytest.mark.io
async def test_routing_key_reaches_token_mode():
    manager = StubManager()
    async with worker(respond_json) as server, frontend(server, unread=Unparsed(), manager=manager) as ours:
        for headers in ({"x-smg-routing-key": "c", "x-session-id": "d"}, {"x-session-id": "d"}, {}):
            await ours.ask("/generate", {"text": "a"}, **headers)
        assert manager.keys == ["c", "d", None]


async def join_other_release(ours: Router, url: str) -> None:
    info = {"model_path": "m", "version": "9.0.0", "brand_new": "on", "unset": None}
    await ours.side.joins(WorkerAddress(url=url), info)
    ours.side.follow_workers()


@pytest.mark.parametrize(("field", "mode"), [("messages", "relay"), ("prompt", "token")])
@pytest.mark.io
async def test_a_chat_stream_is_relayed_to_an_older_release_that_can_tokenize_chats(field: str, mode: str):
    body = {"content": {"application/json": {"schema": {"$ref": "#/components/schemas/Tokenize"}}}}
    schema = {"paths": {"/v1/tokenize": {"post": {"requestBody": body}}}}
    schema["components"] = {"schemas": {"Tokenize": {"properties": {field: {}}}}}
    path, old = "/v1/chat/completions", {"version": "0.5.10"}
    async with worker(respond_json, **old, **schema) as server, frontend(server, unread=Unparsed()) as ours:
        await ours.side.joins(WorkerAddress(url=server.url), INFO | old)
        ours.side.follow_workers()
        assert (await ours.ask(path, REQUESTS[path] | {"stream": True})).headers[MODE] == mode


@pytest.mark.io
async def test_workers_of_another_release_get_the_requests_that_relay_mode_resumes_reliably():
    async with worker(respond_json) as server, frontend(server, unread=Unparsed()) as ours:
        await join_other_release(ours, server.url)

        async def mode(path: str, headers: Any = {}, **fields: Any) -> str:  # noqa: B006
            return (await ours.ask(path, REQUESTS[path] | fields, **headers)).headers[MODE]

        for path in REQUESTS:
            assert await mode(path, stream=False) == "relay", path
        assert await mode("/generate", stream=True) == "relay"
        assert await mode("/v1/responses", stream=True, tools=[{"type": "function", "name": "f"}]) == "token"
        assert await mode("/generate", {"idempotency-key": "k"}) == "token"
        assert await mode("/generate", weight_version={"min_version": 7}) == "token"
        assert ours.side.status(ours.relay.modes)["mode"]["default"] == "relay"


@pytest.mark.parametrize("flags", [{"router_mode": "token"}, {"has_own_limits": True}])
@pytest.mark.io
async def test_later_release_and_its_new_setting_are_reported(caplog, flags):
    async with worker(respond_json) as server, frontend(server, unread=Unparsed(), **flags) as ours:
        await join_other_release(ours, server.url)
        response = await ours.ask("/generate", REQUESTS["/generate"])
        assert (response.headers["x-kevlar-sglang-version"], response.headers[MODE]) == (version("sglang"), "token")
        for said in (ours.side.status(ours.relay.modes)["unprotected"]["other_release"], caplog.text):
            assert "SGLang 9.0.0" in said and "brand_new" in said and "unset" not in said


@pytest.mark.io
async def test_pods_that_write_records_stay_in_token_mode_and_relayed_streams_ask_for_one():
    offer = {carried_record.OFFER_FIELD: carried_record.VERSION}
    async with worker(respond_json, **offer) as pod, frontend(pod, unread=Unparsed(chat="no template")) as ours:
        await ours.side.joins(WorkerAddress(url=pod.url), INFO | offer | {"version": version("sglang")})
        ours.side.follow_workers()
        parsed = await ours.ask("/generate", REQUESTS["/generate"])
        relayed = await ours.ask("/v1/chat/completions", {"model": "m", "messages": MESSAGES, "stream": True})
    assert (parsed.headers[MODE], relayed.headers[MODE]) == ("token", "relay")
    assert carried_record.RECORD_HEADER.decode() in pod.asked[-1].headers
    assert worker_settings.unknown(offer, ()) == []


@pytest.mark.io
@pytest.mark.parametrize(
    ("version_", "flags", "changes", "reason"),
    [
        (carried_record.VERSION, {}, {}, "record"),
        (carried_record.VERSION, {}, {"image_data": "AAAA"}, None),
        (carried_record.VERSION, {}, {"stream": False}, None),
        (carried_record.VERSION, {"has_own_settings": True}, {}, None),
        (carried_record.VERSION, {"router_mode": "token"}, {}, None),
        (None, {}, {}, None),
    ],
)
async def test_a_stream_with_a_url_is_relayed_to_pods_that_write_records(version_, flags, changes, reason):
    offer = {carried_record.OFFER_FIELD: version_}
    body = REQUESTS["/generate"] | {"stream": True, "image_data": "https://images.example/a.png"} | changes
    async with worker(respond_json, **offer) as pod, frontend(pod, unread=Unparsed(), **flags) as ours:
        assert (await ours.ask("/generate", body)).headers.get(REASON) == reason


@pytest.mark.io
@pytest.mark.parametrize(
    ("params", "info", "model_defaults", "reason"),
    [
        ({"presence_penalty": 1}, {}, {}, "record"),
        ([{}, {"repetition_penalty": 1.1}], {}, {}, "record"),
        ({"repetition_penalty": None}, {}, {"repetition_penalty": 1.05}, "record"),
        ({}, {"preferred_sampling_params": {"presence_penalty": 1}}, {}, "record"),
        ({"regex": "a+"}, {"grammar_backend": "llguidance"}, {}, "record"),
        ({"regex": "a+", "frequency_penalty": 1}, {}, {}, None),
        ({"repetition_penalty": 1}, {}, {"repetition_penalty": 1.05}, None),
    ],
)
async def test_a_stream_is_relayed_to_pods_only_if_token_mode_is_not_exact(params, info, model_defaults, reason):
    offer = {carried_record.OFFER_FIELD: carried_record.VERSION}
    body = REQUESTS["/generate"] | {"stream": True, "sampling_params": params}
    async with worker(respond_json, **offer, **info) as pod, frontend(pod, unread=Unparsed()) as ours:
        ours.side.sampling_defaults = model_defaults
        assert (await ours.ask("/generate", body)).headers.get(REASON) == reason


@pytest.mark.io
async def test_only_unparsable_requests_are_relayed():
    """Text completions stay in token mode even if the frontend lacks the chat template."""
    async with worker(respond_json) as server:
        async with frontend(server, unread=Unparsed(chat="no template")) as ours:
            for path, body in REQUESTS.items():
                response = await ours.ask(path, body)
                chat = path not in ("/generate", "/v1/completions", "/api/generate")
                assert response.headers.get(REASON) == ("chat" if chat else None), path
                assert (b"odd" in response.body) is chat
        async with frontend(server, unread=Unparsed(tools="no parser")) as ours:
            chat = {"model": "m", "messages": MESSAGES}
            assert REASON not in (await ours.ask("/v1/chat/completions", chat)).headers
            assert REASON not in (await ours.ask("/v1/chat/completions", {**chat, "tools": []})).headers
            assert (await ours.ask("/v1/chat/completions", {**chat, "tools": TOOLS})).headers[REASON] == "tools"
            assert REASON not in (await ours.ask("/v1/completions", REQUESTS["/v1/completions"])).headers


@pytest.mark.parametrize(
    ("text", "chat", "modes"),
    [
        ([1, 2], [3, 4], ["token", "token"]),
        ([1], [3, 4], ["relay", "relay"]),
        ([1, 2], [3], ["token", "relay"]),
        (None, None, ["token", "token"]),
    ],
    ids=["equal", "another tokenizer", "another chat template", "the worker cannot tokenize"],
)
@pytest.mark.io
async def test_tokenizer_mismatch_enables_relay_mode(monkeypatch, text, chat, modes):
    """The same tokenizer name may resolve to different files on different hosts."""

    async def tokenize_here(body: Any) -> list[int]:
        return [3, 4] if "messages" in body else [1, 2]

    async def respond(asked: ReceivedRequest, write: Write) -> None:
        tokens = chat if b'"messages"' in asked.body else text
        body = json.dumps(INFO if asked.path.endswith("_info") else {"tokens": tokens}).encode()
        await write(head(len(body)) + body)

    monkeypatch.setattr(tokenizer_probe, "of_application", lambda app: tokenize_here)
    async with scripted_http(respond) as server, frontend(server.url, unread=Unparsed()) as ours:
        await ours.until_serving(1)
        await ours.side.compare(ours.app)
        paths = "/v1/completions", "/v1/chat/completions"
        assert [(await ours.ask(path, REQUESTS[path])).headers[MODE] for path in paths] == modes


@pytest.mark.io
async def test_tokenizer_probe_queries_the_worker():
    async def response(asked: ReceivedRequest, write: Write) -> None:
        body = json.dumps({"tokens": [1, 2, 3], "count": 3}).encode()
        if asked.path == "/openapi.json":
            newer = copy.deepcopy(http_server.app.openapi())
            newer["components"]["schemas"]["CompletionRequest"]["properties"]["dreams"] = {}
            body = json.dumps(newer).encode()
        if asked.path in ("/server_info", "/model_info"):
            body = json.dumps(INFO).encode()
        await write(head(len(body)) + body)

    async with scripted_http(response) as server, frontend(server.url, unread=Unparsed(), key="k") as ours:
        schema = ours.app.openapi()
        await ours.until_serving(1)
        known = fields_of(schema)
        assert "routed_dp_rank" in known["/generate"] and "input_ids" in known["/encode"]
        ours.app.state.openai_serving_tokenize = OpenAIServingTokenize(StubManager())
        await ours.side.compare(ours.app)  # the stub returns the tokens 1 and 2
        assert "--tokenizer-path" in ours.side.relay_reasons()["all"]
        assert "dreams" in ours.side.relay_reasons()["fields"]
        ours.side.rules.unread = Unparsed()
        usual = REQUESTS["/v1/completions"]
        for body, header in (
            (usual, None),
            ({**usual, "dreams": None}, None),
            ({**usual, "dreams": False}, "field"),
        ):
            assert (await ours.ask("/v1/completions", body)).headers.get(REASON) == header
        assert {asked.headers["authorization"] for asked in server.asked if asked.path == "/v1/tokenize"} == {
            "Bearer k"
        }
    async with frontend(dead_url(), unread=Unparsed()) as ours:
        await ours.side.compare(ours.app)
        assert not ours.side.relay_reasons()


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.io
async def test_request_refused_by_the_routers_sglang_is_relayed(stream):
    new_value = {"model": "m", "messages": [{"role": "narrator", "content": "a"}], "stream": stream}
    async with worker(respond_json) as accepts, frontend(accepts, unread=Unparsed()) as ours:
        response = await ours.ask("/v1/chat/completions", new_value)
        assert (response.status, response.headers[REASON]) == (200, "refused")
        assert json.loads(accepts.asked[0].body) == new_value and ours.relay.modes.requests["relay"] == 1
    refusal = respond_with(400, b'{"object": "error", "message": "its own words", "code": 400}')
    async with worker(refusal) as refuses, frontend(refuses, unread=Unparsed()) as ours:
        response = await ours.ask("/v1/chat/completions", new_value)
        assert response.status == 400 and json.loads(response.body)["error"]["message"] == "its own words"
        assert REASON not in response.headers and not ours.relay.modes.requests["relay"]
    async with frontend(unread=Unparsed()) as ours:
        assert (await ours.ask("/v1/chat/completions", new_value)).status == 400, "it does not wait for a worker"
    async with worker(respond_json) as lax, frontend(lax, unread=Unparsed(), has_own_limits=True) as ours:
        assert (await ours.ask("/v1/chat/completions", new_value)).status == 400 and not lax.asked


@pytest.mark.io
async def test_http_redirects_point_to_the_router():
    async def redirect(asked: ReceivedRequest, write: Write) -> None:
        await respond_with(307, headers=f"location: {server.url}/v2/new?a=1\r\n".encode())(asked, write)

    async with worker(redirect) as server, frontend(server, unread=Unparsed()) as ours:
        assert (await ours.ask("/v2/new/?a=1", {})).headers["location"] == "/v2/new?a=1"
        own = await ours.ask("/v1/chat/completions/", {})
        assert own.status == 307 and server.url not in own.headers["location"] and len(server.asked) == 1


@pytest.mark.io
async def test_chats_are_relayed_to_workers_with_another_template():
    async with worker(respond_json) as a, worker(respond_json) as b:
        async with frontend(a, b, unread=Unparsed(), policy="round_robin") as ours:

            async def marks_after_start(url: str, template: str | None) -> list[str | None]:
                await ours.side.joins(WorkerAddress(url=url), {"version": version("sglang"), "chat_template": template})
                ours.side.follow_workers()
                paths = "/v1/chat/completions", "/v1/completions"
                return [(await ours.ask(path, REQUESTS[path])).headers.get(REASON) for path in paths]

            await marks_after_start(b.url, None)
            await marks_after_start(a.url, "new")
            mixed = [await ours.ask("/v1/chat/completions", REQUESTS["/v1/chat/completions"]) for _ in range(4)]
            assert sorted(response.headers.get(REASON, "") for response in mixed) == [
                "",
                "",
                "settings",
                "settings",
            ]
            assert await marks_after_start(b.url, "new") == ["settings", None]
            assert "--chat-template is new" in ours.side.relay_reasons()["settings"]
            await marks_after_start(b.url, None)
            assert await marks_after_start(a.url, None) == [None, None], "a rollback"


@pytest.mark.parametrize(
    ("new", "fails", "reloads", "mark"),
    [
        pytest.param([{"chat_template": "new"}] * 2, False, 1, None, id="rollout-ended"),
        pytest.param([{"chat_template": "new"}, {"chat_template": "other"}], False, 0, "settings", id="workers-differ"),
        pytest.param([{"chat_template": "new"}] * 2, True, 1, "settings", id="reload-fails"),
        pytest.param([{"context_length": 64}] * 2, False, 0, "settings", id="needs-restart"),
    ],
)
@pytest.mark.io
async def test_the_router_reloads_its_settings_once_all_workers_agree(new, fails, reloads, mark):
    async with worker(respond_json) as a, worker(respond_json) as b:
        async with frontend(a, b, unread=Unparsed()) as ours:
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
            assert chat.headers.get(REASON) == mark and applied == new[:reloads]


@pytest.mark.parametrize(
    ("architecture", "algorithm", "reason"),
    [
        ("HYV4ForCausalLM", "DFLY", "settings"),
        ("HYV4ForCausalLM", "EAGLE", None),
        ("HYV4FlashForConditionalGeneration", "DFLY", None),
    ],
)
@pytest.mark.io
async def test_requests_for_a_worker_with_a_greedy_default_are_relayed(architecture, algorithm, reason):
    async with worker(respond_json) as server, frontend(server, unread=Unparsed()) as ours:
        ours.side.architectures, ours.side.reload = [architecture], lambda values: pytest.fail("nothing to reload")
        info = {"version": version("sglang"), "speculative_algorithm": algorithm}
        await ours.side.joins(WorkerAddress(url=server.url), info)
        ours.side.follow_workers()
        chat = await ours.ask("/v1/chat/completions", REQUESTS["/v1/chat/completions"])
        assert chat.headers.get(REASON) == reason


@pytest.mark.io
async def test_reload_delayed_by_an_endless_response_is_retried(monkeypatch):
    monkeypatch.setattr(reload, "WAIT_TIMEOUT_S", 0.05)
    calls, tries = ActiveCalls({}), []
    endless = calls.begins(None)
    async with worker(respond_json) as server, frontend(server, unread=Unparsed()) as ours:

        async def apply(values: Any) -> None:
            tries.append(values)
            await reload.reload_settings(None, calls, None, None, values)

        async def join(template: str | None) -> None:
            await ours.side.joins(
                WorkerAddress(url=server.url), {"version": version("sglang"), "chat_template": template}
            )
            ours.side.follow_workers()

        ours.side.reload = apply
        await join("new")
        await eventually(lambda: len(tries) == 3)
        await join(None)  # a rollback needs no reload
        await eventually(lambda: not ours.side.relay_reasons())
        calls.ended(endless)


async def test_wait_for_current_ignores_calls_that_begin_later():
    calls = ActiveCalls({})
    earlier = calls.begins(None)
    waiting = asyncio.create_task(calls.wait_for_current())
    await asyncio.sleep(0.05)
    calls.begins(None)
    assert not waiting.done()
    calls.ended(earlier)
    await asyncio.wait_for(waiting, 20)


@pytest.mark.parametrize("fails", ["templates", "handlers", "model", None])
@pytest.mark.io
async def test_a_reload_applies_all_settings_or_none(monkeypatch, fails):
    def step(name: str, result: Any = None):
        def run(*_: Any) -> Any:
            if name == fails:
                raise RuntimeError(name)
            return result

        return run

    async with frontend() as ours:
        manager = SimpleNamespace(tokenizer=SimpleNamespace(chat_template="old"), model_path="m", reasoning_parser=None)
        monkeypatch.setattr(reload, "_template_of_model", lambda _: "new")
        monkeypatch.setattr(reload.TemplateManager, "initialize_templates", step("templates"))
        monkeypatch.setattr(reload, "_new_handlers", step("handlers", {"openai_serving_chat": "new"}))
        channels = SimpleNamespace(renew_model=step("model"))
        reloading = reload.reload_settings(manager, ActiveCalls({}), ours.app, channels, {"reasoning_parser": "qwen3"})
        with pytest.raises(RuntimeError, match=fails) if fails else nullcontext():
            await reloading
        applied = [
            get_serving().reasoning_parser == "qwen3",
            manager.reasoning_parser == "qwen3",
            manager.tokenizer.chat_template == "new",
            ours.app.state.openai_serving_chat == "new",
        ]
        assert applied == [fails is None] * 4
