"""At shutdown a frontend lets responses finish, fails those that take too long, and hands resumable ones to its
peers."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes import lifecycles
from kevlar_testing.fakes.actor_world import World
from kevlar_testing.fakes.actor_world import play as play_actor
from kevlar_testing.fakes.cluster_world import eventually
from kevlar_testing.fakes.peer_nodes import Events, Node, play
from kevlar_testing.fakes.relay_world import router, worker
from kevlar_testing.fakes.scripted_http import CHUNKED, chunk
from sglang_kevlar.config.plan import DEFAULT_DRAIN_TIMEOUT_S, Paths
from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.http_common import connections
from sglang_kevlar.http_common.graceful_shutdown import FailedStarts, GracefulShutdown
from sglang_kevlar.runtime.processes.shutdown import Stage
from sglang_kevlar.server.late_requests import refuse_during_shutdown
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable.progress import Progress, Recorded
from sglang_kevlar.streams.resumable.server_plugin import ResumableStreamsPlugin


def test_a_request_that_exceeds_the_drain_timeout_ends_with_an_error() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("short"), w.submit("long")
        began = w.loop.time()
        running = w.actor.dispatcher.in_flight
        last = GracefulShutdown(w.actor, [], lambda: len(running), 60.0)
        waiting = asyncio.ensure_future(last.end())
        await w.output(0, (w.wire("short"), [1], "x", {"type": "length"}))
        await waiting
        assert w.refusals() == {"long": "shutdown"}
        assert "shut down" in (said := w.aborted[-1].finished_reason["message"]) and "ask again" in said
        assert 60 <= w.loop.time() - began < 62

    play_actor(script)


def test_a_new_request_gets_503_with_retry_after() -> None:
    outcome = RequestOutcome()
    refuse_during_shutdown(False, outcome)
    assert outcome.failure is None
    with pytest.raises(InvalidRequestError, match="shutting down"):
        refuse_during_shutdown(True, outcome)
    assert outcome.failure is not None and (outcome.failure.status, outcome.failure.retry_after) == (503, 5)


def test_the_last_request_of_an_older_connection_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "is_late", lambda: False)
    outcome = RequestOutcome()
    refuse_during_shutdown(True, outcome)
    assert outcome.failure is None


def test_clients_have_time_to_send_their_next_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(w: World) -> None:
        monkeypatch.setattr(connections, "are_open", lambda: True)
        generating = [1, 0, 0, 1, 1, 0]
        last = GracefulShutdown(w.actor, [], lambda: generating.pop(0) if generating else 0, 60.0)
        began = w.loop.time()
        await last.end()
        assert not generating and 1 < w.loop.time() - began < 3

    play_actor(script)


def test_a_request_taken_over_from_another_frontend_is_not_refused() -> None:
    outcome = RequestOutcome(kept=Progress("r", recorded=Recorded([], False, None)))
    refuse_during_shutdown(True, outcome)
    assert outcome.failure is None


class Groups:
    """A fake of `Failover`."""

    make_abort = SimpleNamespace
    journal = ()

    def __init__(self, node: Node | None = None) -> None:
        self._node = node
        self.aborted: list[str | None] = []

    def abort(self, abort: Any) -> None:
        self.aborted.append(abort.rid)
        if self._node is not None:
            self._node.say["p"].put_nowait(None)

    async def refuse_running(self, which: Any, failure: Any) -> None:
        pass


async def end(node: Node, seconds: float, groups: Any) -> None:
    """Shut the node down as `KevlarTokenizerManager.sigterm_watchdog` does."""
    last = GracefulShutdown(groups, [ResumableStreamsPlugin(node.runs)], lambda: 0, seconds, [node.peers.relayed])
    await last.end()
    await node.peers.close()
    node.hangs()  # its sessions end
    last.notify_clients()


@pytest.mark.parametrize("stream", [True, False])
def test_another_frontend_resumes_a_resumable_stream(stream: bool) -> None:
    async def script(c: Any) -> None:
        groups = Groups(c["a"])
        body = {"stream": stream}
        c["a"].say["p"].put_nowait("one")
        asking = asyncio.ensure_future(c.answer("a", body=body))
        await eventually(lambda: "p" in c["a"].started)
        await end(c["a"], 0.2, groups)
        told = await asking
        assert len(groups.aborted) == 1
        for word in ("two", None):
            c["b"].say["p"].put_nowait(word)
        if not stream:
            assert told.status_code == 503 and told.headers["retry-after"] == "1"
            assert (await c.answer("b", body=body)).json() == {"text": "one two"}
            return
        *events, last = told.content.split(b"\n\n")[:-1]
        retry, data = last.split(b"\n")
        error = json.loads(data.removeprefix(b"data: "))["error"]
        assert retry == b"retry: 1000" and "Idempotency-Key" in error["message"]
        assert b"[DONE]" not in told.content
        last_id = events[-1].split(b"\n")[0].removeprefix(b"id: ").decode()
        rest = await c.answer("b", body=body, last_event_id=last_id)
        assert rest.status_code == 200 and b'"one two"' in rest.content and b'"one"' not in rest.content

    play(script)


def test_shutdown_does_not_wait_for_a_resumable_stream_without_a_reader() -> None:
    async def script(c: Any) -> None:
        c["a"].say["p"].put_nowait("one")
        async with c.post("a") as response:
            await Events(response).next()
        await eventually(lambda: c["a"].runs.draining_count == 0)
        async with asyncio.timeout(10):
            await end(c["a"], 1000.0, Groups(c["a"]))
        for word in ("two", None):
            c["b"].say["p"].put_nowait(word)
        assert b'"one two"' in (await c.answer("b")).content

    play(script)


@pytest.mark.io
async def test_shutdown_drains_responses_relayed_from_an_external_worker() -> None:
    async def endless(asked: Any, write: Any) -> None:
        if b"silent" not in asked.body:
            await write(CHUNKED + chunk(b'data: {"a": 1}\n\n'))
        await asyncio.sleep(1000)

    async with worker(endless) as server, router(server) as ours:
        begun = ours.begin("/generate", {"text": "a", "stream": True})
        await begun.until(lambda answer: answer.events)
        silent = ours.begin("/generate", {"text": "silent"})
        await eventually(lambda: len(server.asked) == 2)
        last = GracefulShutdown(ours.core.failover, [], lambda: 0, 0.3, [ours.relay.responses])
        ending = asyncio.ensure_future(last.end())
        await asyncio.sleep(0)
        assert (await ours.ask("/generate", {"text": "new"})).status == 503
        await ending
        await begun.end()
        error = json.loads(begun.events[-1].removeprefix(b"data: "))["error"]
        assert "ask again" in error["message"] and error["retryable"] and begun.complete
        assert (await silent.end()).status == 503 and silent.headers["retry-after"] == "5"
        assert len(server.asked) == 2


def test_without_a_drain_timeout_a_long_response_runs_to_its_end(tmp_path: Path) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("long")
        running, paths = w.actor.dispatcher.in_flight, Paths(str(tmp_path))
        waiting = asyncio.ensure_future(GracefulShutdown(w.actor, [], lambda: len(running), None, paths=paths).end())
        await asyncio.sleep(3 * DEFAULT_DRAIN_TIMEOUT_S)
        assert not waiting.done() and Stage.DRAIN.renewed_at(paths), "the launcher waits too"
        await w.output(0, (w.wire("long"), [1], "x", {"type": "length"}))
        await waiting
        assert not w.refusals()

    play_actor(script)


@pytest.mark.parametrize("cause", ["pause", "client that stops reading"])
def test_without_a_drain_timeout_a_stalled_response_is_cut(monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("long")
        running, stalls_at = w.actor.dispatcher.in_flight, w.loop.time() + 100

        def is_paused() -> bool:
            return cause == "pause" and w.loop.time() > stalls_at

        if cause != "pause":  # until then the client is only slow
            monkeypatch.setattr(connections, "unread_bytes", lambda: [int(min(w.loop.time(), stalls_at))])
        await GracefulShutdown(w.actor, [], lambda: len(running), None, is_paused=is_paused).end()
        assert w.refusals() == {"long": "shutdown"}
        assert w.loop.time() - stalls_at == pytest.approx(DEFAULT_DRAIN_TIMEOUT_S, abs=2)

    play_actor(script)


@pytest.mark.parametrize("drain_timeout_s", [None, 500.0])
def test_a_failed_start_ends_only_a_drain_without_a_timeout(drain_timeout_s: float | None) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("waiting")
        running, starting = w.actor.dispatcher.in_flight, lifecycles.lifecycle(state="starting")
        last = GracefulShutdown(w.actor, [], lambda: len(running), drain_timeout_s, lifecycles=lambda: [starting])
        waiting = asyncio.ensure_future(last.end())
        await asyncio.sleep(200)
        assert not waiting.done(), "the start may succeed"
        starting.end("no GPU")
        await asyncio.sleep(1)
        assert waiting.done() == (drain_timeout_s is None)
        await waiting
        assert w.refusals() == {"waiting": "shutdown"}
        assert ("cannot start: no GPU" in w.aborted[-1].finished_reason["message"]) == (drain_timeout_s is None)

    play_actor(script)


@pytest.mark.parametrize("drain_timeout_s", [None, 500.0])
def test_in_a_fleet_a_drain_outlasts_a_reset_but_no_restart(drain_timeout_s: float | None) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("waiting")
        running, current = w.actor.dispatcher.in_flight, []
        last = GracefulShutdown(
            w.actor, [], lambda: len(running), drain_timeout_s, lifecycles=lambda: current, in_fleet=True
        )
        waiting = asyncio.ensure_future(last.end())
        for state, seconds in (
            ("starting", 4),
            ("serving", 1),
            ("out_of_rotation", 20),
            ("serving", 1),
            ("starting", 4),
        ):
            current[:] = [lifecycles.lifecycle(state=state)]
            await asyncio.sleep(seconds)
            assert not waiting.done()
        await asyncio.sleep(2)
        assert waiting.done() and w.refusals() == {"waiting": "shutdown"}

    play_actor(script)


def test_a_launcher_that_gives_up_tells_clients_the_cause(tmp_path: Path) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("waiting")
        running, paths = w.actor.dispatcher.in_flight, Paths(str(tmp_path))
        Stage.CUT.begin(paths, "no GPU")
        last = GracefulShutdown(w.actor, [], lambda: len(running), 500.0, paths=paths)
        await last.end(lambda: Stage.CUT.has_begun(paths))
        assert w.aborted[-1].finished_reason["message"].endswith("this server is shutting down: no GPU")
        assert (last.failure.status, last.failure.retry_after) == (503, 5) and "no GPU" in last.failure.message

    play_actor(script)


@pytest.mark.parametrize(
    ("ended_in", "other", "is_in_vain"),
    [
        ("starting", "starting", True),
        ("joining", "starting", True),
        ("serving", "starting", False),
        ("starting", "joining", False),
        ("starting", "serving", False),
    ],
)
def test_a_drain_is_in_vain_after_a_failed_start_while_no_group_is_ready(ended_in, other, is_in_vain) -> None:
    current = [lifecycles.lifecycle(0, state=ended_in), lifecycles.lifecycle(1, state=other)]
    failed_starts = FailedStarts(lambda: current)
    assert not failed_starts.poll()
    current[0].end("no GPU")
    current[0] = lifecycles.lifecycle(0, epoch=2, state="starting")
    assert bool(failed_starts.poll()) == is_in_vain


def test_a_start_that_failed_before_the_drain_does_not_end_it() -> None:
    earlier = lifecycles.lifecycle(state="starting")
    earlier.end("no GPU")
    assert not FailedStarts(lambda: [earlier]).poll()
