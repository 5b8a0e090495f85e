"""Our endpoints and the replaced health endpoints, with SGLang's own key check in front."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")
from fastapi import FastAPI, HTTPException  # noqa: E402
from sglang.srt.environ import envs  # noqa: E402
from sglang.srt.managers.tokenizer_manager import ServerStatus  # noqa: E402

from kevlar_testing.event_loops import run_virtual  # noqa: E402
from kevlar_testing.release_lines import needs_1_0_2  # noqa: E402
from sglang_kevlar.core import clock  # noqa: E402
from sglang_kevlar.core.context_limits import ContextLimits  # noqa: E402
from sglang_kevlar.http_common import messages_key  # noqa: E402
from sglang_kevlar.http_common.admin_port import is_admin_path  # noqa: E402
from sglang_kevlar.http_common.probe_paths import FRONTEND_READY  # noqa: E402
from sglang_kevlar.server import middleware  # noqa: E402
from sglang_kevlar.server.admin_mixin import AdminMixin  # noqa: E402
from sglang_kevlar.server.endpoints import first_success, install, patch_server_info, remove_routes  # noqa: E402
from sglang_kevlar.upstream.adapter import http_api  # noqa: E402
from sglang_kevlar.weights import trainer_routes  # noqa: E402

TIMEOUT = 0.3


class Source:
    """Two groups, of which 0 can be drained."""

    def __init__(self, *states: str) -> None:
        self.gracefully_exit = self.is_pause = False
        self.server_status = ServerStatus.Up
        self.states = states or ("ready", "ready")
        self.answers: dict[int, bool] | BaseException | None = {0: True}
        self.probes = 0
        self.actions: list[tuple[str, int]] = []
        self.deadline: float | None = None
        self.updates: list[tuple[Any, float]] = []
        self.conflict: str | None = None

    def kevlar_status(self) -> dict[str, Any]:
        return {"groups": [{"id": i, "state": state} for i, state in enumerate(self.states)], "failovers": []}

    def kevlar_history(self, instance: str, after: int) -> dict[str, Any]:
        return {"instance": instance, "seconds": [[after]]}

    def serves(self) -> bool:
        return "ready" in self.states

    async def drain_group(self, group: int, grace: float) -> None:
        if group >= len(self.states):
            raise HTTPException(404, f"there is no worker group {group}")
        if group != 0:
            raise HTTPException(409, f"worker group {group} is down")
        self.actions.append(("drain", group))
        self.grace = grace

    async def undrain_group(self, group: int, owner: str) -> None:
        self.actions.append((f"undrain of {owner}", group))

    async def restart_group(self, group: int) -> None:
        self.actions.append(("restart", group))

    async def roll_weights(self, request: Any, grace: float) -> None:
        if self.conflict is not None:
            raise HTTPException(409, self.conflict)
        self.updates.append((request, grace))

    async def probe_groups(self, timeout: float) -> dict[int, bool]:
        self.probes += 1
        await asyncio.sleep(0.02)
        if self.answers is None:
            await asyncio.sleep(3600)
        if isinstance(self.answers, BaseException):
            raise self.answers
        return self.answers or {}


def upstream_app() -> FastAPI:
    """The routes of SGLang's app that matter here."""
    app = FastAPI()

    @app.get("/health")
    @app.get("/health_generate")
    async def health_generate() -> str:
        raise AssertionError("upstream's health endpoint is still there")

    @app.get("/ready")
    async def ready() -> str:
        raise AssertionError("upstream's ready endpoint is still there")

    return app


def serve(source: Source, **keys: str | None) -> FastAPI:
    app = upstream_app()
    install(app, source, TIMEOUT)
    trainer_routes.install(app, source, for_trainers=False)
    if keys:
        http_api.check_keys(app, api_key=keys.get("api_key"), admin_api_key=keys.get("admin_api_key"))
    return app


def call(app: FastAPI, *requests: tuple[str, str], key: str = "") -> list[httpx.Response]:
    """Send all requests concurrently."""

    async def run() -> list[httpx.Response]:
        headers = {"authorization": f"Bearer {key}"} if key else {}
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
            return list(await asyncio.gather(*(client.request(*request, headers=headers) for request in requests)))

    return run_virtual(run())


def status(app: FastAPI, path: str) -> int:
    return call(app, ("GET", path))[0].status_code


def test_history_is_queried_by_instance_and_second() -> None:
    [known, new, wrong] = call(
        serve(Source()),
        ("GET", "/kevlar/history?instance=abc&after=12"),
        ("GET", "/kevlar/history"),
        ("GET", "/kevlar/history?after=soon"),
    )
    assert known.json() == {"instance": "abc", "seconds": [[12]]}
    assert new.json() == {"instance": "", "seconds": [[-1]]}
    assert wrong.status_code == 422


HEALTH = ("/ready", "/health", "/health_generate")


@pytest.mark.parametrize("path", HEALTH)
@pytest.mark.parametrize(
    ("states", "expected"),
    [
        (("ready", "ready"), 200),
        (("down", "ready"), 200),
        (("starting", "ready"), 200),
        (("down", "down"), 503),
        (("starting", "starting"), 503),
        (("draining", "suspect"), 503),
    ],
)
def test_health_reports_whether_a_group_is_ready(path: str, states: tuple[str, ...], expected: int) -> None:
    assert status(serve(Source(*states)), path) == expected


def test_a_paused_server_is_unready_but_alive() -> None:
    source = Source()
    source.is_pause = True
    assert (status(serve(source), "/ready"), status(serve(source), FRONTEND_READY)) == (503, 200)


@pytest.mark.parametrize(
    ("path", "headers", "expected"),
    [
        ("/v1/messages", {"x-api-key": "user"}, 200),
        ("/v1/messages/count_tokens", {"x-api-key": "user", "authorization": "Bearer other"}, 200),
        ("/v1/messages", {"x-api-key": "other", "authorization": "Bearer user"}, 200),
        ("/v1/messages", {"x-api-key": "other"}, 401),
        ("/v1/messages", {}, 401),
        ("/generate", {"x-api-key": "user"}, 401),
    ],
)
async def test_the_messages_api_accepts_the_key_as_x_api_key(path: str, headers: dict, expected: int) -> None:
    async def respond() -> None: ...

    app = serve(Source(), api_key="user")
    app.post(path)(respond)
    middleware.add_outermost(app, messages_key.MessagesKey, "user")
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
        assert (await client.post(path, headers=headers)).status_code == expected


def test_frontend_ready_probe_passes_while_no_group_serves() -> None:
    app = serve(Source("down", "starting"), api_key="user", admin_api_key="admin")
    assert (status(app, "/ready"), status(app, FRONTEND_READY)) == (503, 200), "without a key, as probes ask"
    assert not is_admin_path(FRONTEND_READY), "with --admin-port it is on the clients' port, too"


@pytest.mark.parametrize("path", [*HEALTH, FRONTEND_READY])
def test_health_is_503_during_startup_and_shutdown(path: str) -> None:
    source = Source()
    app = serve(source)
    source.server_status = ServerStatus.Starting
    assert status(app, path) == 503
    source.server_status = ServerStatus.Up
    source.gracefully_exit = True
    assert status(app, path) == 503


@pytest.mark.parametrize("answers", [{0: False, 1: False}, {}, RuntimeError("probe"), None])
def test_hung_groups_do_not_pass_the_health_check(answers: Any) -> None:
    source = Source()
    source.answers = answers
    app = serve(source)
    assert status(app, "/health_generate") == 503
    source.answers = {0: False, 1: True}
    assert status(app, "/health_generate") == 200
    assert source.server_status == ServerStatus.Up


def test_health_check_generates_unless_an_environment_variable_disables_it() -> None:
    source = Source()
    source.answers = {0: False}
    app = serve(source)
    assert status(app, "/health") == 503
    with envs.SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION.override(False):
        assert status(app, "/health") == 200
        assert status(app, "/health_generate") == 503
    with envs.SGLANG_DIAG_BYPASS_HEALTH_GENERATE.override(True):
        assert status(app, "/health_generate") == 200


def test_concurrent_checks_share_one_probe() -> None:
    source = Source()
    responses = call(serve(source), *[("GET", "/health_generate")] * 50)
    assert {response.status_code for response in responses} == {200}
    assert source.probes == 1


async def test_first_success_does_not_wait_for_a_hung_group() -> None:
    cancelled = []

    async def probe(delay: float, answer: Any) -> bool:
        try:
            await asyncio.sleep(delay)
        except asyncio.CancelledError:
            cancelled.append(delay)
            raise
        if isinstance(answer, BaseException):
            raise answer
        return bool(answer)

    async def run(timeout: float, **probes: Any) -> dict[str, bool]:
        return await first_success({name: probe(*args) for name, args in probes.items()}, timeout)  # type: ignore

    before = clock.monotonic()
    assert await run(600, hung=(500, True), failed=(0, OSError()), no=(0.01, False), yes=(0.02, True)) == {
        "hung": False,
        "failed": False,
        "no": False,
        "yes": True,
    }
    assert await run(0.05, hung=(400, True), no=(0, False)) == {"hung": False, "no": False}
    assert await run(1) == {}
    assert clock.monotonic() - before < 60
    assert cancelled == [500, 400]


def test_status_route_returns_the_managers_status() -> None:
    source = Source("ready", "down")
    assert call(serve(source), ("GET", "/kevlar/status"))[0].json() == source.kevlar_status()


def test_drain_and_restart_routes_return_202_or_a_specific_error() -> None:
    source = Source()
    requests = [
        ("POST", f"/kevlar/groups/{path}") for path in ("0/drain", "1/restart", "1/drain", "7/drain", "x/drain")
    ]
    drained, restarted, conflict, unknown, malformed = call(serve(source), *requests)
    assert drained.json() == {"group": 0, "action": "drain"}
    assert (drained.status_code, restarted.status_code) == (202, 202)
    assert source.actions == [("drain", 0), ("restart", 1)]
    assert (conflict.status_code, conflict.json()["error"]["message"]) == (409, "worker group 1 is down")
    assert (unknown.status_code, malformed.status_code) == (404, 404)
    assert "7" in unknown.json()["error"]["message"] and "'x'" in malformed.json()["error"]["message"]


def test_a_drain_takes_a_grace_period_and_can_be_undone() -> None:
    source = Source()
    app = serve(source)
    assert call(app, ("POST", "/kevlar/groups/0/drain"))[0].status_code == 202
    assert source.grace == 60.0
    assert call(app, ("POST", "/kevlar/groups/0/drain?grace=2.5"))[0].status_code == 202
    assert source.grace == 2.5
    assert call(app, ("POST", "/kevlar/groups/0/drain?deadline=600"))[0].status_code == 400, "not 60 s, silently"
    for bad in ("-1", "x", "nan", "inf", "1e9", ""):
        response = call(app, ("POST", f"/kevlar/groups/0/drain?grace={bad}"))[0]
        assert response.status_code == 400 and "grace: must be" in response.json()["error"]["message"]
    assert call(app, ("POST", "/kevlar/groups/0/undrain"))[0].status_code == 202
    for owner, status in (("audit", 202), ("device", 400)):
        assert call(app, ("POST", f"/kevlar/groups/0/undrain?owner={owner}"))[0].status_code == status
    assert source.actions == [*[("drain", 0)] * 2, ("undrain of operator", 0), ("undrain of audit", 0)]


def roll(source: Source, body: bytes, key: str = "", **keys: str) -> httpx.Response:
    app = serve(source, **keys)

    async def run() -> httpx.Response:
        headers = {"authorization": f"Bearer {key}"} if key else {}
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
            return await client.post("/kevlar/weights", content=body, headers=headers)

    return run_virtual(run())


def test_weights_route_starts_a_rolling_update() -> None:
    source = Source()
    answer = roll(source, b'{"model_path": "/new", "weight_version": "two", "grace": 5}')
    assert answer.status_code == 202 and answer.json() == {"action": "weights", "model_path": "/new"}
    [(request, _)] = source.updates
    assert (request.model_path, request.weight_version, request.load_format) == ("/new", "two", None)
    assert roll(source, b'{"model_path": "/new", "load_format": null}').status_code == 202
    assert [grace for _, grace in source.updates] == [5.0, 600.0]
    source.conflict = "generation is paused"
    refused = roll(source, b'{"model_path": "/new"}')
    assert (refused.status_code, refused.json()["error"]["message"]) == (409, "generation is paused")
    keys = {"api_key": "client", "admin_api_key": "admin"}
    assert roll(source, b'{"model_path": "/new"}', key="client", **keys).status_code in (401, 403)


@pytest.mark.parametrize(
    ("body", "said"),
    [
        (b"", "not JSON"),
        (b"[]", "must be a JSON object"),
        (b"{}", "model_path is missing"),
        (b'{"model_path": ""}', "model_path is missing"),
        (b'{"model_path": 3}', "model_path: must be a string, got '3'"),
        (b'{"model_path": "/x", "weight_version": ["a"]}', "weight_version: must be a string"),
        (b'{"model_path": "/x", "flush_cache": false}', "'flush_cache' is not known"),
        (b'{"model_path": "/x", "grace": -1}', "grace: must be 0 to"),
        (b'{"model_path": "/x", "grace": NaN}', "grace: must be 0 to"),
        (b'{"model_path": "/x", "grace": {}}', "grace: must be 0 to"),
        (b'\xff{"model_path": "/x"}', "not JSON"),
    ],
)
def test_an_invalid_weight_update_is_rejected(body: bytes, said: str) -> None:
    source = Source()
    answer = roll(source, body)
    assert answer.status_code == 400 and said in answer.json()["error"]["message"]
    assert not source.updates


@pytest.mark.parametrize("group", ["-1", "9" * 5000, "%C2%B2", "0%0a"])
def test_invalid_group_ids_are_rejected(group: str) -> None:
    source = Source()
    response = call(serve(source), ("POST", f"/kevlar/groups/{group}/restart"))[0]
    assert response.status_code == 404 and len(response.content) < 500
    assert not source.actions


@pytest.mark.parametrize("action", ["drain", "undrain", "restart"])
def test_maintenance_routes_require_the_admin_key_if_one_is_set(action: str) -> None:
    source = Source()
    request = ("POST", f"/kevlar/groups/0/{action}")
    app = serve(source, api_key="user", admin_api_key="admin")
    assert [call(app, request, key=key)[0].status_code for key in ("", "user")] == [401, 401]
    assert not source.actions
    assert call(app, request, key="admin")[0].status_code == 202
    only_admin = serve(source, admin_api_key="admin")
    assert call(only_admin, request)[0].status_code == 401
    only_user = serve(source, api_key="user")
    assert [call(only_user, request, key=key)[0].status_code for key in ("", "user")] == [401, 202]


def test_status_requires_the_api_key_but_health_routes_do_not() -> None:
    app = serve(Source(), api_key="user", admin_api_key="admin")
    assert {status(app, path) for path in HEALTH} == {200}
    assert status(app, "/kevlar/status") == 401
    assert call(app, ("GET", "/kevlar/status"), key="user")[0].status_code == 200


def test_server_info_redacts_the_servers_keys() -> None:
    app = FastAPI()
    flags = {"api_key": "one", "admin_api_key": "two", "ssl_keyfile_password": None, "model_path": "/models/one"}
    info = {**flags, "port": 1, "launch_command": "serve --admin-api-key two --x"}
    info["internal_states"] = [{**flags, "env_vars": {"SGLANG_KEVLAR_ADMIN_API_KEY": "two"}}]

    async def server_info() -> dict[str, Any]:
        return info

    async def get_server_info() -> dict[str, Any]:
        return info

    for endpoint in (server_info, get_server_info):
        app.add_api_route(f"/{endpoint.__name__}", endpoint, methods=["GET"])
    patch_server_info(app, lambda: 4, ContextLimits())
    for answer in call(app, *(("GET", path) for path in http_api.SERVER_INFO_ROUTES)):
        hidden = {**flags, "api_key": "***", "admin_api_key": "***"}
        assert answer.json() == {
            **hidden,
            "port": 1,
            "launch_command": "serve --admin-api-key *** --x",
            "num_gpus": 4,
            "kevlar_record_version": None,
            "internal_states": [{**hidden, "env_vars": {"SGLANG_KEVLAR_ADMIN_API_KEY": "***"}}],
        }


def test_every_route_of_sglang_that_shows_its_flags_is_redacted() -> None:
    from sglang.srt.entrypoints.http_server import app

    paths = {getattr(route, "path", "") for route in app.routes}
    assert {path for path in paths if path.endswith("server_info")} == set(http_api.SERVER_INFO_ROUTES)


@needs_1_0_2("older releases have no snapshot endpoint")
def test_advertised_load_ports_avoid_the_snapshot_ports_of_all_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    from sglang.srt.entrypoints import server_utils

    from sglang_kevlar.server import event_publishers

    events = '{"publisher": "zmq", "endpoint": "tcp://*:5000", "snapshot_endpoint": "tcp://*:5002"}'
    monkeypatch.setattr(server_utils, "describe_kv_events_publisher", lambda _: {})
    monkeypatch.setattr(event_publishers, "resolving_view", lambda args: args)
    event_publishers.install(replicas=2)
    args = SimpleNamespace(kv_events_config=events, load_publish_endpoint="auto")
    assert server_utils.describe_kv_events_publisher(args)["load_endpoint_port_base"] == 5004


def test_changed_routes_fail_startup_and_nothing_is_removed() -> None:
    app = upstream_app()
    routes = list(app.router.routes)
    for endpoints in ({"/health": "health"}, {"/ready": "ready", "/healthz": "health_generate"}):
        with pytest.raises(RuntimeError, match="/health"):
            remove_routes(app, endpoints)
    assert app.router.routes == routes
    app.add_api_route("/health", lambda: "", methods=["GET"])
    with pytest.raises(RuntimeError, match="/health"):
        install(app, Source(), TIMEOUT)


def test_sglangs_app_has_the_routes_we_replace() -> None:
    from sglang.srt.entrypoints import http_server

    copy = SimpleNamespace(router=SimpleNamespace(routes=list(http_server.app.router.routes)))
    remove_routes(copy, {"/ready": "ready", "/health": "health_generate", "/health_generate": "health_generate"})  # type: ignore[arg-type]
    assert len(copy.router.routes) == len(http_server.app.router.routes) - 3


@pytest.mark.parametrize(("queued", "probes"), [(0, 1), (3, 0)])
async def test_no_health_probe_joins_the_queue_of_another_frontends_requests(queued: int, probes: int) -> None:
    """It would yield to them for as long as any waits."""
    channel = SimpleNamespace(received=0, reports_progress=True, step_counters=tuple)

    async def generate_one(group: int) -> None:
        channel.received += 1

    groups = SimpleNamespace(channels={0: channel}, router=SimpleNamespace(groups={0: SimpleNamespace(requests=0)}))
    manager: Any = SimpleNamespace(failover=SimpleNamespace(groups=groups), is_pause=False)
    manager._queued, manager._generate_one = lambda group: queued, generate_one
    assert await AdminMixin._probe(manager, 0) and channel.received == probes
