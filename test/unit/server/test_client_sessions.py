"""Client sessions: all requests of a session go to one group, and the session ends with that group."""

from __future__ import annotations

import pytest

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq
from kevlar_testing.steps import growth, steps
from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.core.resumability import ModelFacts
from sglang_kevlar.server import client_sessions

from sglang.srt.managers.io_struct import CloseSessionReqInput, OpenSessionReqInput, SessionParams  # isort: skip
from kevlar_testing.fakes.actor_world import opened


def turn(world: World, rid: str, earlier: str | None = None, session: str = "s") -> None:
    world.submit(rid, session_params=SessionParams(id=session, rid=earlier))


def test_session_requests_go_to_one_group_and_refer_to_earlier_requests_by_wire_id() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        group = opened(world)
        turn(world, "one")
        first = world.wire("one")
        turn(world, "two", earlier="one")
        turn(world, "three", earlier="unknown")
        assert {world.attempt(rid).group for rid in ("one", "two", "three")} == {group}
        assert [message.session_params.rid for message in world.inputs[group][-3:]] == [None, first, "unknown"]

    play(script)


def test_a_session_is_lost_with_its_group() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        group = opened(world)
        turn(world, "waits")
        turn(world, "runs")
        await world.output(group, (world.wire("runs"), [5], "x", None))
        world.lose(group)
        await world.ready(group, epoch=2)
        assert world.refusals() == {"waits": "not_continuable", "runs": "not_continuable"}
        assert "and with it the request's session" in world.aborted[-1].finished_reason["message"]
        with pytest.raises(InvalidRequestError, match=rf"session s was in worker group {group}, which was lost"):
            turn(world, "late")
        opened(world)  # the client may use the name again
        turn(world, "new")
        assert world.attempt("new").group in (0, 1)

    play(script)


def test_open_session_is_reopened_on_another_group_only_after_a_drain() -> None:
    """The session's group refuses a duplicate id. Another group would open the session without its history."""

    async def script(world: World) -> None:
        await world.ready(0, 1)
        group = opened(world)
        turn(world, "one")
        assert opened(world) == group
        turn(world, "two", earlier="one")
        assert world.inputs[group][-1].session_params.rid == world.wire("one")
        world.drain(group, migrates_at=0)
        world.actor.route()
        world.actor.sessions.open(OpenSessionReqInput(capacity_of_str_len=1, session_id="s"))
        turn(world, "three")
        assert world.attempt("three").group != group, "the drained group takes no turn any more"
        assert isinstance(world.inputs[group][-1], CloseSessionReqInput)

    play(script)


def test_a_drained_group_finishes_its_session_requests_and_gets_no_more() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        group = opened(world)
        turn(world, "waits")
        world.drain(group, migrates_at=0)
        world.actor.route()
        assert await world.actor.drainer.migrate_away(group) == 1
        with pytest.raises(InvalidRequestError, match="being emptied"):
            turn(world, "late")

    play(script)


def test_a_closed_or_unknown_session_is_rejected() -> None:
    async def script(world: World) -> None:
        sessions = world.actor.sessions
        with pytest.raises(ConnectionError, match="no worker group of this host serves"):
            sessions.open(OpenSessionReqInput(capacity_of_str_len=100, session_id="early"))
        await world.ready(0, 1)
        group = opened(world)
        sessions.close(CloseSessionReqInput(session_id="s"))
        assert isinstance(world.inputs[group][-1], CloseSessionReqInput | AbortReq)
        sessions.close(CloseSessionReqInput(session_id="s"))  # closing it again is harmless
        with pytest.raises(InvalidRequestError, match="there is no session s"):
            turn(world, "late")

    play(script)


def test_the_least_recently_used_session_is_closed_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_sessions, "MAX_SESSIONS", 2)

    async def script(world: World) -> None:
        await world.ready(0)
        opened(world, "one")
        opened(world, "two")
        turn(world, "a", session="one")
        opened(world, "three")
        assert [one.session_id for one in world.inputs[0] if isinstance(one, CloseSessionReqInput)] == ["two"]
        for session in ("one", "three"):
            turn(world, f"b-{session}", session=session)
        with pytest.raises(InvalidRequestError, match="closed to make room: 2 others were used later"):
            turn(world, "late", session="two")

    play(script)


def test_cost_of_opening_a_session_is_independent_of_the_session_count(monkeypatch: pytest.MonkeyPatch) -> None:
    costs = {}

    async def script(world: World) -> None:
        await world.ready(0)
        sessions = world.actor.sessions
        requests = [
            OpenSessionReqInput(capacity_of_str_len=1, session_id=str(i)) for i in range(client_sessions.MAX_SESSIONS)
        ]
        for request in requests:
            sessions.open(request)
        one_more = OpenSessionReqInput(capacity_of_str_len=1, session_id="one more")
        costs[client_sessions.MAX_SESSIONS] = steps(lambda: sessions.open(one_more))

    for number in (100, 10_000):
        monkeypatch.setattr(client_sessions, "MAX_SESSIONS", number)
        play(script)
    assert growth(costs) < 0.1


def test_non_resumable_requests_fail_once_they_have_a_first_token() -> None:
    async def script(world: World) -> None:
        world.actor.model = ModelFacts(is_diffusion=True)
        await world.ready(0, 1)
        for rid in ("waits", "runs"):
            world.submit(rid)
        group = world.attempt("runs").group
        await world.output(group, (world.wire("runs"), [5], "x", None))
        world.lose(group)
        await world.ready(group, epoch=2)
        assert world.refusals() == {"runs": "not_continuable"}
        assert world.attempt("waits").group in (0, 1)

    play(script)
