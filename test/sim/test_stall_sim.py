"""What a hang or an innocent pause costs the clients, in the server and behind a router (`stall_world`)."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.sim.stall_world import RESTART_S, TOKEN_S, Place, StallWorld, play_stalls
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.stall_relief import StallRelief

pytestmark = pytest.mark.gate

HANG_TIMEOUT_S = KevlarArgs().hang_timeout
both = pytest.mark.parametrize("is_external", [False, True], ids=["server", "router"])


@both
@pytest.mark.parametrize(
    ("place", "prompt", "has_media", "most_s"),
    [
        ("decode", 100, False, 5),
        ("scheduling", 100, False, 5),
        ("detokenizer", 100, False, 5),
        ("prefill", 2000, False, 5),
        ("prefill", 100, True, 15),
    ],
)
def test_a_hang_stalls_the_other_streams_for_seconds(
    is_external: bool, place: Place, prompt: int, has_media: bool, most_s: float
) -> None:
    async def script(w: StallWorld) -> None:
        streams = await w.streams(3)
        w.hang(0, place, 20)
        trigger = w.ask_on(0, 5, prompt)
        w.with_media |= {trigger} if has_media else set()
        await asyncio.sleep(0.5)
        later = await w.arrivals(15)
        assert w.hung == [0] and 3 <= w.longest_wait_s(streams + later) <= most_s
        await w.finish()
        assert not w.lost_at

    play_stalls(script, is_external)


def test_a_request_whose_first_token_is_in_a_hung_detokenizer_leaves_with_the_streams() -> None:
    async def script(w: StallWorld) -> None:
        streams = await w.streams(3)
        w.hang(0, "detokenizer")
        without_token = w.ask_on(0, 5)
        await asyncio.sleep(HANG_TIMEOUT_S + 5)
        assert w.longest_wait_s([*streams, without_token]) <= 5
        await w.finish()

    play_stalls(script)


@both
def test_requests_leave_an_idle_loop_that_hangs(is_external: bool) -> None:
    async def script(w: StallWorld) -> None:
        w.hang(0, "idle", 20)
        await asyncio.sleep(2.6 if is_external else 0.2)  # until then, a router takes a request for a possible cause
        requests = [w.ask_on(0, 5), *await w.arrivals(8)]
        assert w.moved() and w.longest_wait_s(requests) <= 5
        await w.finish()

    play_stalls(script, is_external)


@pytest.mark.parametrize("place", ["scheduling", "decode", "idle", "detokenizer"])
def test_a_stall_brings_the_restart_no_sooner(place: Place) -> None:
    async def script(w: StallWorld) -> None:
        w.hang(0, place)
        began_at = w.loop.now
        w.ask_on(0, 5)
        await asyncio.sleep(HANG_TIMEOUT_S + 2)
        assert [round(at - began_at) for at in w.lost_at] == [HANG_TIMEOUT_S]

    play_stalls(script)


@both
def test_at_full_load_the_streams_of_a_hung_replica_go_first(is_external: bool) -> None:
    async def script(w: StallWorld) -> None:
        streams = await w.streams(4, tokens=300)
        queued = [w.ask_on(None, 200) for _ in range(8)]
        await asyncio.sleep(1)
        w.hang(0, "decode", 25)
        await w.arrivals(12, tokens=200)
        assert w.longest_wait_s(streams) <= 15 and not any(rid in w.text for rid in queued)
        await w.finish()

    play_stalls(script, is_external, places=4)


@both
@pytest.mark.parametrize(("places", "prompt"), [(64, 100), (8, 100), (64, 4000), (8, 4000)])
@pytest.mark.parametrize("seed", range(2))
def test_an_innocent_pause_of_4_s_delays_no_stream_by_more_than_6_s(
    is_external: bool, places: int, prompt: int, seed: int
) -> None:
    async def script(w: StallWorld) -> None:
        streams = await w.streams(8, tokens=400, prompt=prompt)
        for _ in range(8 if places == 8 else 0):
            w.ask_on(None, 100)
        w.hang(0, "decode", 4)
        await w.arrivals(9)
        assert w.longest_wait_s(streams) <= 6
        has_contested_places = is_external and places == 8  # a router cannot take the queued requests along
        assert w.moved() and (not w.recomputed or not has_contested_places)
        assert w.recomputed[1] * TOKEN_S <= 4
        dispatcher = w.actor.dispatcher
        for request in dispatcher.in_flight.values():
            assert (
                not dispatcher.detector.has_streak(request)
                and dispatcher.detector.standing(request) is SuspectState.FREE
            )
        await w.finish()

    play_stalls(script, is_external, places, seed=seed)


@both
def test_moves_cost_another_replica_no_more_prefill_time_than_the_stall_has_lasted(is_external: bool) -> None:
    async def script(w: StallWorld) -> None:
        await w.streams(12, tokens=500, prompt=4000)
        w.hang(0, "decode", 25)
        for seconds in range(1, 23):
            await asyncio.sleep(1)
            assert w.moved() * 4000 * TOKEN_S <= seconds
        assert w.moved() == 12

    play_stalls(script, is_external)


@both
@pytest.mark.parametrize("seed", range(4))
def test_nothing_moves_when_all_replicas_pause_together(is_external: bool, seed: int) -> None:
    async def script(w: StallWorld) -> None:
        await w.streams(3, tokens=200)
        for group in (0, 1):
            w.hang(group, "decode", 6)
            await asyncio.sleep(0.3 * seed)
        await w.finish()
        assert len(w.hung) == 2 and not w.moved()

    play_stalls(script, is_external, seed=seed)


@both
@pytest.mark.parametrize("place", ["scheduling", "prefill"])
def test_a_prompt_that_hangs_its_replica_stays_there(is_external: bool, place: Place) -> None:
    async def script(w: StallWorld) -> None:
        streams = await w.streams(3)
        w.poisons[w.ask_on(0, 5)] = place
        await asyncio.sleep(HANG_TIMEOUT_S - 2)
        assert w.hung == [0] and w.longest_wait_s(streams) <= 5

    play_stalls(script, is_external)


@both
@pytest.mark.parametrize("groups", [2, 3])
def test_a_stream_that_hangs_each_replica_moves_only_once_before_a_verdict(is_external: bool, groups: int) -> None:
    async def script(w: StallWorld) -> None:
        poison, *others = await w.streams(3, tokens=150)
        w.poisons[poison] = "decode"
        await asyncio.sleep(HANG_TIMEOUT_S - 1)
        assert len(w.hung) == 2
        await asyncio.sleep(RESTART_S + 4)
        assert w.longest_wait_s(others) <= HANG_TIMEOUT_S + RESTART_S + 1

    play_stalls(script, is_external, groups=groups)


@both
@pytest.mark.parametrize("groups", [2, pytest.param(3, marks=pytest.mark.slow)])
def test_a_stream_that_hangs_each_replica_delays_the_others_less_than_without_early_migration(
    is_external: bool, groups: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    durations_s = []

    async def script(w: StallWorld) -> None:
        poison, *others = await w.streams(3, tokens=1200)
        w.poisons[poison] = "decode"
        began_at = w.loop.now
        while any(rid in w.actor.dispatcher.in_flight for rid in others):
            await asyncio.sleep(1)
        assert all(len(w.text[rid]) == w.wanted[rid] for rid in others)
        durations_s.append(w.loop.now - began_at)

    play_stalls(script, is_external, groups=groups)
    monkeypatch.setattr(StallRelief, "plan", lambda *_: {})
    play_stalls(script, is_external, groups=groups)
    with_migration_s, without_s = durations_s
    assert with_migration_s < without_s


@both
def test_long_prefills_without_a_failure_move_nothing(is_external: bool) -> None:
    async def script(w: StallWorld) -> None:
        await w.streams(2, tokens=300)
        for _ in range(12):
            w.ask_on(None, 10, w.random.choice([100, 2000, 8000]))
            await asyncio.sleep(w.random.uniform(0, 3))
        await w.finish()
        assert not w.moved()

    play_stalls(script, is_external)
