"""One poison request among many crashes every group that runs it. Only that request is refused."""

from __future__ import annotations

import asyncio

from kevlar_testing.fakes.actor_world import World, play
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.worker.messages import StartedReqOutput

POISON = "poison"


async def step(w: World) -> list[int]:
    """Run one forward pass on every group. Each request gets a token, unless its group has the poison request."""
    running: dict[tuple[int, int], list[InFlight]] = {}
    for request in list(w.actor.dispatcher.in_flight.values()):
        if (attempt := request.entry.attempt) is not None:
            running.setdefault((attempt.group, attempt.epoch), []).append(request)
    died = []
    for (group, epoch), requests in running.items():
        for request in requests:
            if not request.entry.started:
                report = StartedReqOutput(rid=request.entry.attempt.wire_rid, recomputed_tokens=0)
                w.actor.groups.channels[group].put(report)
        await asyncio.sleep(0.001)
        if any(request.entry.rid == POISON for request in requests):
            w.lose(group, epoch)
            died.append(group)
        else:
            await w.output(group, *((r.entry.attempt.wire_rid, [7], "x", None) for r in requests))
        await asyncio.sleep(0.01)
        if died and died[-1] == group:
            await w.ready(group, epoch=epoch + 1)
    return died


def test_only_the_poison_request_is_refused_and_it_crashes_three_groups() -> None:
    async def script(w: World) -> None:
        await w.ready(0, 1)
        streams = [f"s{number}" for number in range(10)]
        for rid in streams:
            w.submit(rid)
        await step(w)
        newcomers = ["n0", "n1", "n2"]
        for rid in ("n0", "n1", POISON, "n2"):
            w.submit(rid)
        deaths = sum([len(await step(w)) for _ in range(40)])
        await asyncio.sleep(2)
        assert w.refusals() == {POISON: "poison"} and deaths == 3
        assert sorted(w.actor.dispatcher.in_flight) == sorted([*streams, *newcomers])
        assert all(len(request.entry.delivered) > 10 for request in w.actor.dispatcher.in_flight.values())

    play(script)


def test_requests_are_scanned_once_per_message_however_many_suspects_wait() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        for number in range(40):
            w.submit(f"{number}")
        for request in w.actor.dispatcher.in_flight.values():
            w.actor.groups.channels[0].put(StartedReqOutput(rid=request.entry.attempt.wire_rid, recomputed_tokens=0))
        await asyncio.sleep(0.01)
        w.lose(0)
        await w.ready(1)
        requests, looks = w.actor.dispatcher, []
        settled = requests.all_have_resumed
        requests.waiting._streams_have_resumed = lambda: bool(looks.append(0)) or settled()
        assert len(requests.trials) > 30
        requests.pump()
        assert not looks, "one of them is tried"
        requests.trials._paced = None
        requests.pump()
        assert len(looks) == 1

    play(script)
