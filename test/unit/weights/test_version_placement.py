"""A request with a version constraint is admitted and placed by the labels of the serving groups."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import fastapi
import pytest

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.rolling_weights import ask
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.weights.admin import WeightsAdmin
from sglang_kevlar.weights.server_plugin import WeightsPlugin

ARGS = KevlarArgs(worker_groups=3)


async def gate_before(world: World, run_dir: Path, *labels: str) -> WeightsPlugin:
    """The groups become external workers with these labels."""
    frontend = MagicMock(failover=world.actor, manager=MagicMock(config_value=lambda name: "default"))
    plugin = WeightsPlugin(world.actor.plan, Paths(str(run_dir)))
    plugin.admin = WeightsAdmin(world.actor.plan, Paths(str(run_dir)), frontend, MagicMock(), MagicMock())
    await world.ready(*range(len(labels)))
    for known, label in zip(world.known, labels, strict=True):
        known.is_supervised = False
        known.lifecycle.change_weights(label)
    world.actor.route()
    return plugin


async def admitted(gate: WeightsPlugin, **constraint: Any) -> Call:
    async def receive() -> Any:
        await asyncio.sleep(60)

    request = fastapi.Request({"type": "http", "headers": []}, receive)
    request._body = json.dumps({"weight_version": constraint}).encode()
    return Call(constraint=await gate.admit_call(request))


@pytest.mark.parametrize(
    ("labels", "constraint", "groups"),
    [
        ("7 7 7", {"min_version": 7}, {0, 1, 2}),
        ("7 7 7", {"min_version": 0}, {0, 1, 2}),
        ("6 7 10", {"min_version": 7}, {1, 2}),
        ("6 7 10", {"exact_version": 6}, {0}),
        ("7+replaced-0a1b2c3d 7 red", {"min_version": 7}, {1}),
        ("6 6 7+replaced-0a1b2c3d", {"min_version": 7}, set()),
        ("7 7 7", {"exact_version": 0}, set()),
    ],
)
def test_requests_go_only_to_workers_with_an_acceptable_version(
    tmp_path: Path, labels: str, constraint: dict[str, int], groups: set[int]
) -> None:
    async def script(world: World) -> None:
        gate = await gate_before(world, tmp_path, *labels.split())
        if not groups:
            with pytest.raises(InvalidRequestError, match="retry later"):
                await admitted(gate, **constraint)
            return
        for rid in "abcdef":
            ask(world, rid, call=await admitted(gate, **constraint))
        assert {world.attempt(rid).group for rid in "abcdef"} == groups

    play(script, ARGS)


def test_a_request_waits_until_a_worker_is_updated(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        waiting = asyncio.create_task(admitted(await gate_before(world, tmp_path, *"666"), min_version=7, wait=30))
        await asyncio.sleep(5)
        assert not waiting.done()
        world.known[2].lifecycle.change_weights("7")
        ask(world, "a", call=await waiting)
        assert world.attempt("a").group == 2

    play(script, ARGS)


def test_a_request_whose_only_acceptable_worker_is_lost_gets_409_and_delays_no_other(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        ask(world, "new", call=await admitted(await gate_before(world, tmp_path, *"667"), min_version=7))
        world.suspect(2)
        await asyncio.sleep(0.5)
        ask(world, "any")
        assert world.attempt("any").group != 2 and not world.refusals()
        world.lose(2)
        await asyncio.sleep(5)
        assert [(each.rid, each.finished_reason["status_code"]) for each in world.aborted] == [("new", 409)]
        assert len(world.requests(0) + world.requests(1)) == 1

    play(script, ARGS)


def test_a_request_is_held_while_all_workers_with_its_version_are_away(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        gate = await gate_before(world, tmp_path, *"777")
        for group in range(3):
            world.lose(group)
        await asyncio.sleep(1)
        ask(world, "a", call=await admitted(gate, min_version=7))
        await asyncio.sleep(1)
        assert "a" in world.actor.dispatcher.waiting

    play(script, ARGS)
