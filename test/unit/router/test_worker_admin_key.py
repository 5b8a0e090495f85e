"""Workers with an admin key of their own get it on their admin routes, and nowhere else."""

from __future__ import annotations

import json

import pytest

from kevlar_testing.fakes.relay_world import INFO, SECRET, respond_json, respond_with, router, worker
from sglang_kevlar.router.relay.standalone.flags import HttpArgs
from sglang_kevlar.router.workers.http import WorkerHttp

pytestmark = pytest.mark.io
KEYS = HttpArgs(api_key="client", admin_api_key="admin")


async def with_two_keys(asked, write) -> None:
    """As ``decide_request_auth`` in SGLang's srt/utils/auth.py: neither key replaces the other."""
    wanted = "theirs" if asked.path.startswith(("/flush_cache", "/abort_request")) else "client"
    await respond_with(200 if asked.headers["authorization"] == f"Bearer {wanted}" else 401)(asked, write)


@pytest.mark.parametrize("path", ["/flush_cache?timeout=1", "/abort_request"])
async def test_an_admin_request_reaches_a_worker_that_has_an_admin_key(path):
    async with worker(with_two_keys) as server:
        async with router(server, http=KEYS) as ours:
            failed = await ours.ask(path, {"rid": "a"}, authorization="Bearer admin")
            assert failed.status == 500 and b"--worker-admin-api-key" in failed.body
        async with router(server, http=KEYS, worker_admin_api_key="theirs") as ours:
            assert (await ours.ask(path, {"rid": "a"}, authorization="Bearer admin")).status == 200
            assert (await ours.ask(path, {"rid": "a"}, authorization="Bearer client")).status == 401
            assert (await ours.ask("/unknown", {}, authorization="Bearer client")).status == 200


@pytest.mark.parametrize("path", ["/flush_cache", "/abort_request"])
async def test_a_router_without_an_admin_key_lends_the_workers_only_to_its_operator(path):
    flags = {"http": HttpArgs(api_key="client"), "worker_admin_api_key": "theirs", "admin_key_optional": False}
    async with worker(with_two_keys) as server, router(server, **flags) as ours:
        refused = await ours.ask(path, {"rid": "a"}, authorization="Bearer client")
        assert refused.status == 403 and b"--admin-api-key" in refused.body
        assert not [asked for asked in server.asked if asked.path == path]
        assert (await ours.ask(path, {"rid": "a"}, authorization=f"Bearer {SECRET}")).status == 200


async def test_the_launchs_secret_reaches_no_worker():
    async with worker(respond_json) as server, router(server, admin_key_optional=False) as ours:
        for path in ("/flush_cache", "/generate"):
            assert (await ours.ask(path, {}, authorization=f"Bearer {SECRET}")).status == 200
            assert server.asked[-1].path == path and "authorization" not in server.asked[-1].headers


async def test_a_worker_that_was_added_by_a_request_does_not_get_the_admin_key():
    async with worker(respond_json) as added, router(worker_admin_api_key="theirs") as ours:
        await ours.ask("/workers", {"url": added.url})
        await ours.ask("/flush_cache")
        assert "authorization" not in added.asked[-1].headers


async def test_the_client_of_a_worker_chooses_the_key_by_the_route():
    async with worker(with_two_keys) as server:
        http = WorkerHttp(server.url, "client", "theirs")
        assert [(await http.ask(path, body={}))[0] for path in ("/abort_request", "/generate")] == [200, 200]


@pytest.mark.parametrize("path", ["/server_info", "/get_server_info"])
async def test_a_client_cannot_read_a_workers_keys(path):
    def info(key: str, admin_key: str) -> dict:
        keys = {"api_key": key, "admin_api_key": admin_key, "ssl_keyfile_password": None}
        command = f"--api-key {key} --admin-api-key={admin_key}"
        return INFO | keys | {"internal_states": [keys], "launch_command": command}

    async with worker(respond_with(200, json.dumps(info("m", 'm"2')).encode())) as server, router(server) as ours:
        response = await ours.ask(path, method="GET")
    assert response.json() == info("<redacted>", "<redacted>") and "content-length" not in response.headers
