"""Several frontends of one launch: routing of outputs, forwarding of requests, and merging of responses."""

from __future__ import annotations

import asyncio
import errno
import re
import socket
import tempfile
from array import array
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import msgspec
import pytest
import uvloop
from fastapi import HTTPException
from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput
from sglang.srt.utils.auth import AuthLevel

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import plan, str_batch, tokenized, tokens_of
from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_kevlar.config import frontend_count
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.journal import Journal, frontend_of, wire_prefix_of
from sglang_kevlar.http_common.body_limit import BodyBudget
from sglang_kevlar.server.in_flight import digest_of
from sglang_kevlar.streams.peers.startup import start_on_shared_port
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.shared_port import forwarding
from sglang_kevlar.streams.shared_port.calls import CallServer, FrontendGoneError, call, during
from sglang_kevlar.streams.shared_port.follower import Follower
from sglang_kevlar.streams.shared_port.forwarding import Forwarding, RouteTable
from sglang_kevlar.streams.shared_port.frontends import SharedPortFrontends
from sglang_kevlar.streams.shared_port.output_demux import parts_of
from sglang_kevlar.streams.shared_port.poison import FileTrialLock
from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.weights.admin import WeightsAdmin
from sglang_kevlar.weights.update_log import UpdateLog


def frontends_of(paths: Paths, frontends: int, dispatcher: Any = None) -> SharedPortFrontends:
    plan: Any = SimpleNamespace(frontends=frontends, kevlar=KevlarArgs())
    unused: Any = SimpleNamespace(rolling=None)
    return SharedPortFrontends(plan, paths, unused, unused, dispatcher)


@pytest.mark.parametrize("rid", ["r", "~1~", "~x", "", "~", "~-1~"])
@pytest.mark.parametrize("number", [0, 1, 15])
def test_a_wire_id_names_its_frontend_for_any_client_rid(rid: str, number: int) -> None:
    journal = Journal(KevlarArgs(), "i", wire_prefix_of(number))
    attempt = journal.begin_attempt(journal.open(rid, 1, 1), 0, 1)
    assert frontend_of(attempt.wire_rid) == number and attempt.wire_rid.startswith(wire_prefix_of(number))
    assert frontend_of(rid if number else None) == (1 if rid == "~1~" and number else 0)


def test_only_one_frontend_at_a_time_may_try_a_suspect(tmp_path: Path) -> None:
    first, second = (FileTrialLock(Paths(str(tmp_path), number).trial_lock) for number in (0, 1))
    assert first.acquire() and first.acquire() and not second.acquire()
    second.release()
    assert not second.acquire()
    first.release()
    assert second.acquire()


def test_the_verdict_of_another_frontend_clears_the_suspects_and_refuses_retries_here(tmp_path: Path) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("a")
        for epoch in (1, 2):
            await w.output(0, (w.wire(), [7], "x" * epoch, None))
            w.actor.dispatcher.trials.lock.acquire = lambda: False
            w.lose(0, epoch)
            await w.ready(0, epoch=epoch + 1)
        assert "a" in w.actor.dispatcher.trials
        frontends = frontends_of(Paths(str(tmp_path)), 2, w.actor.dispatcher)
        frontends.poison_found(digest_of(tokenized("bad", [1] * 9)), "told", [(0, 1), (0, 2)])
        w.submit("retry", prompt=9)
        await asyncio.sleep(0.3)
        assert w.attempt() and w.refusals() == {"retry": "poison"}

    play(script)


@pytest.mark.parametrize("whole", [False, True])
def test_each_frontend_gets_its_rows(whole: bool) -> None:
    """A batch that cannot be split goes to all of its frontends, which ignore the others' rows."""
    batch = str_batch(*((f"~{owner}~r", [owner], "t", None) for owner in (0, 1, 0)))
    batch.request_stats = ["a", "b", "c"]  # each with its timings
    if whole:
        batch.customized_info = {"x": [1, 2, 3]}
    parts = parts_of(batch, [frontend_of(rid) for rid in batch.rids])
    rows = {0: [0, 0], 1: [1]} if not whole else {0: [0, 1, 0], 1: [0, 1, 0]}
    assert {owner: [tokens[0] for tokens in tokens_of(part)] for owner, part in parts.items()} == rows
    times = {0: ["a", "c"], 1: ["b"]} if not whole else {0: ["a", "b", "c"], 1: ["a", "b", "c"]}
    for owner, part in parts.items():
        assert part.request_stats == times[owner]
    assert parts_of(batch, [1, 1, 1]) == {1: batch}
    assert isinstance(outputs_api.tokens(batch, 0), array)


def test_route_table_assigns_each_path_to_its_frontend(monkeypatch: pytest.MonkeyPatch) -> None:
    levels: dict[str, AuthLevel] = {}

    def route(path: str, level: AuthLevel = AuthLevel.NORMAL) -> Any:
        monkeypatch.setattr("sglang.srt.utils.auth.AUTH_LEVELS", levels)
        levels[path] = level
        pattern = re.compile(f"^{re.sub('{.*?}', '[^/]+', path)}$")
        return SimpleNamespace(path=path, path_regex=pattern)

    operators = ("/flush_cache", "/abort_request", "/kevlar/groups/{group}/drain")
    routes = [route("/generate"), *(route(path, AuthLevel.ADMIN_OPTIONAL) for path in operators)]
    table = RouteTable(routes, stores_responses=False)
    expected = {
        "/generate": "here",
        "/flush_cache": "first",
        "/kevlar/groups/0/drain": "first",
        "/open_session": "first",
        "/abort_request": "all",
        "/ready": "any",
        "/kevlar/status": "status",
        "/v1/responses": "here",
    }
    assert {path: table.of(path) for path in expected} == expected
    assert RouteTable(routes, stores_responses=True).of("/v1/responses/r/cancel") == "first"


def _status(running: int, state: str = "ready", **changes: Any) -> dict[str, Any]:
    groups = [{"id": 0, "state": state, "running": running}]
    said = {"groups": groups, "held": 1, "waiting": {state: 1}, "kept": {"bytes": 2}, "unprotected": {"requests": 3}}
    return {**said, "uptime_s": 9.0, "failovers": [], "mode": {"requests": {"token": 1, "relay": 2}}, **changes}


def _failover(at: str, cause: str = "exited", redirected: int = 1, stall: float | None = None, **changes: Any) -> Any:
    counts = dict.fromkeys(("recomputed_tokens", "restored_tokens", "held", "refused", "aborted", "pending"), 0)
    counts |= {"saved": redirected, "lost": 0}
    stalls = None if stall is None else {"p50": stall, "max": stall}
    record = {"at": at, "group": 0, "epoch": 1, "cause": cause, "kind": "exit", "redirected": redirected}
    return {**record, "stall_ms": stalls, **counts, **changes}


def test_statuses_of_all_frontends_are_merged() -> None:
    drain = {"kind": "operator", "cause": "drained"}
    own = _status(2, failovers=[_failover("1", **drain), _failover("4", "rank0 exited", 2, 5.0)])
    other = _status(3, "starting", uptime_s=1.0, failovers=[_failover("3", "reported down", 1, 7.0)])
    whole = forwarding.merge_status(own, [other])
    assert whole["groups"] == [{"id": 0, "state": "starting", "running": 5}]
    assert (whole["held"], whole["kept"], whole["uptime_s"]) == (2, {"bytes": 4}, 1.0)
    assert whole["waiting"] == {"ready": 1, "starting": 1}
    assert whole["unprotected"] == {"requests": 6}
    assert whole["mode"] == {"requests": {"token": 2, "relay": 4}}
    seen = [(one["cause"], one["redirected"], one["stall_ms"]) for one in whole["failovers"]]
    assert seen == [("drained", 1, None), ("reported down", 3, {"p50": 7.0, "max": 7.0})]


def test_histories_of_all_frontends_are_merged() -> None:
    def said(rate: float, longest: float | None, *seconds: list[Any]) -> dict[str, Any]:
        waits = {"p50": longest, "max": longest}
        return {
            "rolling": {"tokens_per_s": rate, "first_token_ms": waits, "inter_token_ms": waits},
            "seconds": [*seconds],
        }

    whole = forwarding.merge_history(
        said(1.5, 3.0, [5, 10, 1.0, None]), [said(2.0, None, [4, 1, 2.0, 2.0], [5, 1, 7.0, 9.0])]
    )
    assert whole["seconds"] == [[4, 1, 2.0, 2.0], [5, 11, 7.0, 9.0]]
    assert whole["rolling"]["tokens_per_s"] == 3.5 and whole["rolling"]["first_token_ms"]["max"] == 3.0


@pytest.mark.io
async def test_calls_return_results_raise_errors_and_release_contexts() -> None:
    """A held context is released on exit, and a caller that disconnects without a request does no harm."""
    held: list[bool] = []

    async def refuse(*_: object) -> None:
        raise HTTPException(409, "not now")

    @asynccontextmanager
    async def hold(abort: bool) -> AsyncIterator[None]:
        held.append(True)
        yield
        held.append(False)

    async def main(path: str) -> None:
        with pytest.raises(FrontendGoneError):
            await call(path, "ping")
        server = CallServer(
            path,
            {
                "discard_kv": lambda _: "done",
                "end_for_operator": refuse,
                "hold": hold,
                "kevlar_status": lambda: {"held": 7},
            }.__getitem__,
        )
        await server.start()
        assert await call(path, "discard_kv", None) == "done" and await call(path, "kevlar_status") == {"held": 7}
        with pytest.raises(HTTPException, match="not now"):
            await call(path, "end_for_operator", 1, 0, "operator")
        async with during(path, "hold", False):
            assert held == [True]
        assert held == [True, False]
        holding = during(path, "hold", False)
        await holding.__aenter__()
        _, writer = await asyncio.open_unix_connection(path)
        writer.close()  # another caller, which disconnects before it sends a call
        await holding.__aexit__(None, None, None)
        assert held == [True, False] * 2
        server.close()

    with tempfile.TemporaryDirectory() as directory:
        await main(f"{directory}/calls")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_frontend_with_a_full_backlog_is_not_reported_as_gone(run: Callable[..., None], tmp_path: Path) -> None:
    path = str(tmp_path / "calls")

    async def main() -> None:
        with socket.socket(socket.AF_UNIX) as stalled:
            stalled.bind(path)
            stalled.listen(0)
            calling = [asyncio.create_task(call(path, "ping")) for _ in range(4)]
            done, _ = await asyncio.wait(calling, timeout=0.5)
            assert not done
        ends = await asyncio.gather(*calling, return_exceptions=True)
        assert [type(end) for end in ends] == [FrontendGoneError] * 4

    run(main())


@pytest.mark.io
async def test_a_stalled_frontend_does_not_make_others_hold_their_requests() -> None:
    """A frontend may stall before the weights change, or at the end of the change. The launcher eventually kills it."""
    holding: list[int] = []

    def frontend(number: int, paths: Paths, stalls_on_release: bool = False) -> CallServer:
        @asynccontextmanager
        async def hold(abort: bool) -> AsyncIterator[None]:
            holding.append(number)
            yield
            if stalls_on_release:
                await asyncio.sleep(1000)
            holding.remove(number)

        return CallServer(paths.calls, {"ping": lambda: None, "hold": hold}.__getitem__)

    async def change(others: SharedPortFrontends, running: asyncio.Event, end: asyncio.Event) -> None:
        async def do() -> None:
            running.set()
            await end.wait()

        await others.change("update_weights_from_disk", UpdateWeightFromDiskReqInput(model_path="m"), do)

    async def until(reached: Callable[[], bool]) -> None:
        async with asyncio.timeout(10):
            while not reached():
                await asyncio.sleep(0.01)

    async def main(directory: str) -> None:
        paths = [Paths(directory, number) for number in range(3)]
        others = frontends_of(paths[0], 3)
        stuck: list[asyncio.StreamWriter] = []
        stalled = await asyncio.start_unix_server(lambda _, writer: stuck.append(writer), paths[1].calls)
        servers = [frontend(2, paths[2], stalls_on_release=True)]
        await servers[0].start()
        running, end = asyncio.Event(), asyncio.Event()
        changing = asyncio.create_task(change(others, running, end))
        await until(lambda: bool(stuck))
        await asyncio.sleep(0.3)
        assert holding == [] and not running.is_set()
        stalled.close()
        servers.append(frontend(1, paths[1]))
        await servers[1].start()
        stuck[0].close()  # the launcher has killed the stalled frontend and started a new one
        await running.wait()
        end.set()
        await until(lambda: holding == [2])
        changing.cancel()
        await asyncio.gather(changing, return_exceptions=True)
        for server in servers:
            server.close()

    with tempfile.TemporaryDirectory() as directory:
        await main(directory)


@pytest.mark.parametrize("caller_leaves", [False, True])
@pytest.mark.io
async def test_followers_serve_while_an_update_waits_for_a_restart(caller_leaves: bool) -> None:
    #: for each hold in force, whether it has aborted requests
    holding: list[bool] = []
    is_waiting, is_back = asyncio.Event(), asyncio.Event()

    @asynccontextmanager
    async def hold(abort: bool) -> AsyncIterator[None]:
        holding.append(abort)
        yield
        holding.pop()

    async def attempts() -> list[bool]:
        assert holding == [True]
        async with WeightsAdmin._suspend_update_locks(admin):
            is_waiting.set()
            await is_back.wait()
        return holding.copy()

    with tempfile.TemporaryDirectory() as directory:
        admin: Any = MagicMock(others=frontends_of(Paths(directory), 2))
        follower = CallServer(Paths(directory, 1).calls, {"ping": lambda: None, "hold": hold}.__getitem__)
        await follower.start()
        update: asyncio.Future[Any] = asyncio.Future()

        def do() -> Any:
            update.set_result(asyncio.create_task(attempts()))
            return asyncio.shield(update.result())

        request = UpdateWeightFromDiskReqInput(model_path="m", abort_all_requests=True)
        caller = asyncio.create_task(admin.others.change("update_weights_from_disk", request, do))
        await is_waiting.wait()
        assert holding == []
        if caller_leaves:
            caller.cancel()
            await asyncio.wait([caller])
        is_back.set()
        assert await update.result() == ([] if caller_leaves else [False])
        await asyncio.wait([caller])
        assert holding == []
        follower.close()


@pytest.mark.parametrize(("path", "status"), [("/abort_request", 200), ("/ready", 503)])
@pytest.mark.io
async def test_aborts_and_readiness_do_not_wait_for_a_stalled_frontend(path: str, status: int, tmp_path: Path) -> None:
    """An abort takes effect here at once. The port is ready if any frontend is."""
    route = SimpleNamespace(path=path, endpoint=SimpleNamespace(_auth_level=AuthLevel.NORMAL))
    asked, statuses = asyncio.Event(), []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        asked.set()
        await send({"type": "http.response.start", "status": status, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    async def receive() -> Any:
        return {"type": "http.request", "body": b"{}"}

    async def send(message: Any) -> None:
        statuses.append(message.get("status"))

    paths = [Paths(str(tmp_path), number) for number in range(3)]
    others = frontends_of(paths[0], 3)
    stalled = await asyncio.start_unix_server(lambda *_: None, paths[1].passed_on)
    other = await asyncio.start_unix_server(_succeed, paths[2].passed_on)
    middleware = Forwarding(app, others, RouteTable([route], stores_responses=False), "", BodyBudget())
    scope = {"type": "http", "method": "GET", "path": path, "raw_path": path.encode(), "headers": []}
    request = asyncio.create_task(middleware(scope, receive, send))
    async with asyncio.timeout(5):
        await asked.wait()
        if path == "/ready":
            await request
    assert statuses[:1] == ([200] if path == "/ready" else [])
    request.cancel()
    await asyncio.gather(request, return_exceptions=True)
    await others.forwarder.close()
    stalled.close()
    other.close()


@pytest.mark.parametrize(("path", "status"), [("/abort_request", 401), ("/generate", 413)])
async def test_bodies_are_bounded_and_not_buffered_before_authentication(
    path: str, status: int, tmp_path: Path
) -> None:
    """A follower inspects bodies that may belong to a session, and repeats certain requests to all frontends."""
    read, statuses = [0], []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        assert path == "/abort_request"
        await send({"type": "http.response.start", "status": 401, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    async def receive() -> Any:
        read[0] += 1
        return {"type": "http.request", "body": b"x" * 1000, "more_body": read[0] < 100}

    async def send(message: Any) -> None:
        statuses.append(message.get("status"))

    others = frontends_of(Paths(str(tmp_path), 1), 2)
    sessions = tmp_path / "sessions"
    sessions.touch()
    middleware = Forwarding(app, others, RouteTable([], stores_responses=False), str(sessions), BodyBudget(5000))
    scope = {"type": "http", "method": "POST", "path": path, "raw_path": path.encode(), "headers": []}
    await middleware(scope, receive, send)
    await others.forwarder.close()
    assert statuses[0] == status and read[0] == (0 if status == 401 else 6)


async def _succeed(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
    await writer.drain()


def test_followers_read_the_changes_that_the_first_frontend_logs(tmp_path: Path) -> None:
    file = str(tmp_path / "changes")
    first, other = UpdateLog(frozenset(), file), UpdateLog(frozenset(), file)
    assert other.is_empty and not other.reload_from_disk()
    first.channels = {group: SimpleNamespace(remote=False, lifecycle=lifecycle(group, 3)) for group in (0, 1)}
    lives = [channel.lifecycle for channel in first.channels.values()]
    lives[0].has_all_updates = lives[1].has_all_updates = True
    first.save_groups()
    assert other.reload_from_disk() and other.is_empty and other.has_all(1, 3)
    lives[1].has_all_updates = False
    first.record(UpdateWeightFromDiskReqInput(model_path="m"))
    other.reload_from_disk()
    assert not other.is_empty and other.content == first.content
    assert other.has_all(0, 3) and not other.has_all(1, 3), "a group that did not get the change seems to have it"
    lives[0].end("it did not follow another change")
    first.save_groups()
    other.reload_from_disk()
    assert not other.has_all(0, 3)


async def test_a_follower_out_of_file_descriptors_retries_preparing_a_group() -> None:
    reads = iter([OSError(errno.EMFILE, "Too many open files"), None])

    def reload_from_disk() -> None:
        if (problem := next(reads)) is not None:
            raise problem

    changes = MagicMock(reload_from_disk=reload_from_disk, has_all=lambda group, epoch: True, content="new")
    changes.is_doubtful.return_value = False
    follower = Follower(MagicMock(), MagicMock(changes=changes), "nowhere")
    channel: Any = SimpleNamespace(closed=False, group=0, epoch=1, lifecycle=lifecycle(0, 1))
    await follower.prepare(channel)
    assert channel.lifecycle.weights == "new"


@pytest.mark.io
async def test_frontends_of_one_launch_replicate_their_stream_records(tmp_path: Path) -> None:
    launch = msgspec.structs.replace(plan(KevlarArgs()), frontends=3)
    paths = [Paths(str(tmp_path), number) for number in range(3)]
    peers = [start_on_shared_port(launch, each, ResumableStreams(60.0, 1 << 20), None) for each in paths]
    async with asyncio.timeout(20):
        while [each["state"] for one in peers for each in one.records.status()] != ["current"] * 6:
            await asyncio.sleep(0.01)
    for one in peers:
        await one.close()
        one.links._listener.close("the test is over", None)


@pytest.mark.parametrize(
    ("asked", "given", "flags", "kevlar"),
    [
        (1, 1, {}, {}),
        (4, 4, {}, {}),
        (99, 16, {}, {}),
        (4, 1, {"enable_http2": True}, {}),
        (4, 1, {"batch_notify_size": 1}, {}),
        (4, 1, {}, {"listen": "127.0.0.1:1"}),
        (4, 1, {}, {"worker_groups": 0}),
    ],
)
def test_frontend_count_is_capped_or_falls_back_to_one(
    asked: int, given: int, flags: dict[str, Any], kevlar: dict[str, Any]
) -> None:
    args = {"tokenizer_worker_num": asked, "enable_http2": False, "batch_notify_size": 16, **flags}
    count, why_fewer = frontend_count.choose(SimpleNamespace(**args), KevlarArgs(**kevlar))
    assert count == given and bool(why_fewer) == (given != asked)
