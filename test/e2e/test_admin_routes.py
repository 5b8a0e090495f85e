"""Who may call which route of a server and of both router modes, and the routes that are always refused."""

from __future__ import annotations

import asyncio
import functools
import json
import re
from contextlib import ExitStack
from importlib.resources import files
from pathlib import Path

import httpx
import psutil
import pytest

from kevlar_testing.e2e import route_lists
from kevlar_testing.e2e.server import Server
from kevlar_testing.fakes import relay_world
from kevlar_testing.ports import free_port
from sglang_kevlar.ctl.__main__ import main as ctl
from sglang_kevlar.observability.metrics import PrometheusMetrics
from sglang_kevlar.router.relay.standalone import app as relay_app
from sglang_kevlar.runtime import launch_secret
from sglang_kevlar.upstream import state

pytestmark = pytest.mark.gate

REFUSED = {path: listed.reason for path, listed in state.table("1.0.1")["routes"].items() if listed.reason}
CLIENT_KEY, ADMIN_KEY = "the-client-key", "the-admin-key"
#: Who may call the routes that SGLang does not have, by the names of SGLang's auth levels.
OURS = {
    ("GET", "/ready/frontend"): "normal",
    ("GET", "/get_weight_version"): "normal",
    ("GET", "/kevlar/status"): "normal",
    ("GET", "/kevlar/history"): "normal",
    ("GET", "/kevlar/requests/{rid}"): "normal",
    ("GET", "/kevlar/requests/{rid}/stream"): "normal",
    ("GET", "/kevlar/handover"): "normal",
    ("GET", "/workers"): "admin_optional",
    ("GET", "/workers/{worker_id}"): "admin_optional",
    ("POST", "/workers"): "admin_force",
    ("DELETE", "/workers/{worker_id}"): "admin_force",
    ("GET", "/kevlar/audit"): "admin_force",
    ("POST", "/kevlar/audit"): "admin_force",
    ("POST", "/kevlar/groups/{group}/drain"): "admin_force",
    ("POST", "/kevlar/groups/{group}/undrain"): "admin_force",
    ("POST", "/kevlar/groups/{group}/restart"): "admin_force",
    ("POST", "/kevlar/devices/restore"): "admin_force",
    ("POST", "/kevlar/devices/{device:path}/quarantine"): "admin_force",
    ("POST", "/kevlar/devices/{device:path}/release"): "admin_force",
    ("POST", "/kevlar/features/{feature}/{action}"): "admin_force",
    ("POST", "/kevlar/weights"): "admin_force",
    ("POST", "/pull_weights"): "admin_force",
    ("POST", "/post_process_weights"): "admin_force",
}
KEYLESS_PREFIXES = ("/health", "/liveness", "/ready", "/metrics")


def level_of(method: str, path: str) -> str:
    of_sglang = json.loads((files("sglang") / "srt/utils/auth_levels.json").read_text())
    level = OURS.get((method, path)) or of_sglang.get(path)
    assert level is not None, f"nobody has decided who may call {method} {path}: add it to OURS"
    return "keyless" if path.startswith(KEYLESS_PREFIXES) else level


def callers_let_in(level: str, has_admin_key: bool) -> set[str]:
    """On a launch with an API key. The operator sends the admin key, or else the launch's secret."""
    if level == "keyless":
        return {"nobody", "client", "operator"}
    if has_admin_key:
        return {"client"} if level == "normal" else {"operator"}
    return {"operator"} if level == "admin_force" else {"client", "operator"}


def walk(url: str, routes: set[tuple[str, str]], has_admin_key: bool, relays: bool = False) -> None:
    """``relays``: the launch has no SGLang, and refuses SGLang's routes for one worker with 400."""
    keys = {"nobody": None, "client": CLIENT_KEY, "operator": ADMIN_KEY if has_admin_key else launch_secret.find(url)}
    wrong = []
    with httpx.Client(base_url=url, timeout=60, headers={"Content-Type": "application/json"}) as client:

        def call(method: str, path: str, caller: str, **headers: str) -> httpx.Response:
            headers |= {"Authorization": f"Bearer {keys[caller]}"} if keys[caller] else {}
            with client.stream(method, re.sub("{.*?}", "999", path), content=b"{", headers=headers) as response:
                if path != "/kevlar/handover" or response.is_error:  # that body stays open
                    response.read()
                return response

        for method, path in sorted(routes):
            level = level_of(method, path)
            is_admin_route, is_ours = level.startswith("admin"), (method, path) in OURS
            for caller in keys:
                is_let_in = caller in callers_let_in(level, has_admin_key)
                # SGLang checks keys before it looks at the method, and some of its admin routes act without a body.
                sent = "PATCH" if is_let_in and is_admin_route and not is_ours else method
                response = call(sent, path, caller)
                is_refused = response.status_code in (401, 403)
                if relays and response.is_error and "applies to a single worker" in response.text:
                    continue
                has_remedy = response.status_code != 403 or "--admin-key-optional" in response.text
                is_session = relays and path.endswith("_session")  # which one worker would hold
                if (is_refused == is_let_in or not has_remedy) and not is_session:
                    wrong.append((method, path, caller, response.status_code))
            if is_admin_route and call(method, path, "operator", Origin="https://other.example").status_code != 403:
                wrong.append((method, path, "a web page"))
    assert wrong == []


@functools.cache  # a process can register the metrics only once
def own_routes_of_relay_mode() -> set[tuple[str, str]]:
    async def build():
        async with relay_world.router() as router:
            return relay_app._own_routes(router.core, PrometheusMetrics((), is_shared=False))

    return {(method, path) for method, path in route_lists.routes_of(asyncio.run(build())) if path != "/metrics/"}


@pytest.mark.parametrize(
    "has_admin_key", [pytest.param(False, id="secret"), pytest.param(True, id="admin key", marks=pytest.mark.slow)]
)
def test_each_route_lets_in_only_those_whom_it_is_meant_for(models: Path, tmp_path: Path, has_admin_key: bool) -> None:
    """All keys come from the environment, and all launches listen on loopback."""
    keys = {"SGLANG_KEVLAR_API_KEY": CLIENT_KEY, "SGLANG_KEVLAR_WORKER_API_KEY": CLIENT_KEY}
    keys |= {"SGLANG_KEVLAR_ADMIN_API_KEY": ADMIN_KEY} if has_admin_key else {}

    with ExitStack() as stack:

        def start(name: str, model: Path | None, *flags: str, **more) -> Server:
            listing = {"KEVLAR_TEST_BROKEN": "listing_routes", route_lists.VARIABLE: str(tmp_path / f"{name}.json")}
            log = tmp_path / f"{name}.log"
            server = Server(model, log, *flags, groups=1, env=keys | listing, admin_key_optional=False, **more)
            stack.callback(server.stop)
            server.headers = {"Authorization": f"Bearer {CLIENT_KEY}"}
            server.wait_ready()
            return server

        port = free_port()
        as_sibling = ("--siblings", f"127.0.0.1:{port}")  # for their routes
        server = start("server", models / "llama-f32", "--next-epoch", "off", *as_sibling, port=port)
        token = start("token", None, "--router-mode", "token", behind=[server.url])
        relay = start("relay", None, "--router-mode", "relay", behind=[server.url], cold=True)
        of_server, of_router = route_lists.read(tmp_path / "server.json"), route_lists.read(tmp_path / "token.json")
        assert OURS.keys() <= of_server | of_router

        walk(server.url, of_server, has_admin_key)
        walk(token.url, of_router, has_admin_key)
        walk(relay.url, of_router - OURS.keys() | own_routes_of_relay_mode(), has_admin_key, relays=True)

        secrets = [launch_secret.find(each.url) for each in (server, token, relay)]
        if has_admin_key:
            assert secrets == [None] * 3
        else:
            assert len(set(secrets)) == 3
            assert [ctl(["undrain", "0", "--url", each.url]) for each in (server, token, relay)] == [0, 0, 0]
        for each in (server, token, relay):
            processes = psutil.Process(each.process.pid).children(recursive=True)
            public = each.log.read_text() + str([process.cmdline() for process in processes])
            assert not [key for key in (CLIENT_KEY, ADMIN_KEY, *secrets) if key and key in public]


def test_the_optional_key_opens_all_routes_but_those_that_split_groups(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", groups=1, admin_key_optional=True) as server:
        for path in ("/pause_generation", "/continue_generation"):
            assert httpx.post(server.url + path, json={}, timeout=60).status_code == 200
        assert len(REFUSED) == 5
        for path, reason in REFUSED.items():
            answers = [httpx.request(method, server.url + path, json={}) for method in ("GET", "POST", "PUT")]
            assert {answer.status_code for answer in answers} - {405} == {501}, path
            assert any(reason in answer.text for answer in answers)
    assert "answer 403" not in server.log.read_text()
