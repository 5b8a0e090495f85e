"""PD disaggregation: a request is handed off to a decode group once that group has its KV."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.init_info import RESOLVED_FLAGS
from sglang_kevlar.kv.disaggregation import handoff
from sglang_kevlar.kv.disaggregation.handoff import (
    COPY_TIMEOUT_S,
    MAX_CATCH_UP_COPIES,
    MAX_FAILED_TRANSFERS,
    MAX_LAG_TOKENS,
    RETRY_DELAYS_S,
)
from sglang_kevlar.kv.disaggregation.role_hooks import PdRoles
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq, TransferKvReq
from sglang_kevlar.worker.messages import ResumedGenerateReqInput, StartedReqOutput

ARGS = KevlarArgs(worker_groups=2, prefill_groups=1)
PREFILL, DECODE = 0, 1


async def begin(world: World, rid: str = "a", **fields: Any) -> str:
    """Start a request and deliver its first token from the prefill group. Returns its id on that group."""
    world.submit(rid, max_new_tokens=100, **fields)
    assert world.attempt(rid).group == PREFILL
    wire = world.wire(rid)
    await world.output(PREFILL, (wire, [5], "x", None))
    return wire


def asked(world: World, group: int = DECODE) -> list[str | None]:
    return [message.rid for message in world.inputs[group] if isinstance(message, CopyKvEarlyReq)]


async def copied(world: World, wire: str, missing: int = 0, group: int = DECODE, was_full: bool = False) -> None:
    answer = CopiedKvOutput(rid=wire, missing=missing, was_full=was_full)
    world.actor.groups.channels[group].put(answer)  # type: ignore[attr-defined]
    await asyncio.sleep(0.01)


def test_prefill_group_keeps_decoding_until_the_decode_group_has_the_kv() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        old = await begin(world)
        assert asked(world) == [old]
        await world.output(PREFILL, (old, [6], "y", None))
        assert world.attempt().group == PREFILL
        await copied(world, old)
        new = world.attempt()
        assert new.group == DECODE and [m.rid for m in world.inputs[PREFILL] if isinstance(m, AbortReq)][-1] == old
        resumed = world.inputs[DECODE][-1]
        assert isinstance(resumed, ResumedGenerateReqInput) and resumed.resume is not None
        assert list(resumed.resume.output_ids) == [5, 6]
        loads = world.actor.groups.router.groups
        assert (loads[PREFILL].requests, loads[PREFILL].tokens, loads[DECODE].requests) == (0, 0, 1)
        await world.output(PREFILL, (old, [7], "WRONG", None))
        world.actor.groups.channels[DECODE].put(StartedReqOutput(rid=new.wire_rid, recomputed_tokens=1))  # type: ignore[attr-defined]
        await world.output(DECODE, (new.wire_rid, [7], "xyz", None), (new.wire_rid, [8], "!", LENGTH))
        assert world.text["a"] == "xyz!" and not world.actor.dispatcher.in_flight
        status = world.actor.hook(handoff.Handoffs).record.status()
        assert (status["done"], status["recomputed_tokens"]) == (1, 1) and status["pause_ms"]["max"] < 100
        assert not world.actor.events.history() and not world.actor.dispatcher.redirected

    play(script, ARGS)


def test_no_handoff_during_a_flush() -> None:
    """The decode group may have been flushed already, and would get KV from before the flush."""

    async def script(world: World) -> None:
        await world.ready(0, 1)
        world.actor.groups.set_flushing(True)
        assert [world.plans[group][-1].flushing for group in (0, 1)] == [True, True]
        old = await begin(world)
        await asyncio.sleep(5)
        assert asked(world) == [] and world.wire() == old
        world.actor.groups.set_flushing(False)
        await asyncio.sleep(5)
        assert asked(world) == [old]

    play(script, ARGS)


def test_handoff_does_not_count_against_migration_limits() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        old = await begin(world)
        await copied(world, old)
        entry = world.actor.dispatcher.in_flight["a"].entry
        assert (entry.redirects, entry.uncounted_migrations, entry.handoffs) == (0, 0, 1)
        assert entry.recomputed_tokens == 0 and not entry.strikes
        world.lose(DECODE)
        await asyncio.sleep(0.1)
        assert world.attempt().group == PREFILL and entry.redirects == 1

    play(script, ARGS)


def test_handoff_waits_for_a_lost_decode_group_to_return() -> None:
    async def script(world: World) -> None:
        await world.ready(0)
        old = await begin(world)
        await asyncio.sleep(5)
        assert world.wire() == old
        await world.ready(1)
        assert asked(world) == [old]
        # The decode group is lost during the copy.
        world.lose(DECODE)
        await world.ready(1, epoch=2)
        await copied(world, old)
        assert world.attempt().group == PREFILL, "another epoch has answered"
        await asyncio.sleep(COPY_TIMEOUT_S + RETRY_DELAYS_S[0] + 1)
        assert asked(world) == [old]
        await copied(world, old)
        assert world.attempt().group == DECODE

    play(script, ARGS)


def test_loss_of_the_prefill_group_during_a_handoff_is_a_failover() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        old = await begin(world)
        world.lose(PREFILL)
        await asyncio.sleep(0.1)
        moved = world.wire()
        await copied(world, old)
        assert world.attempt().group == DECODE and world.wire() == moved
        # Now the decode group prefills too, and keeps its requests.
        world.submit("b", max_new_tokens=100)
        assert world.attempt("b").group == DECODE
        await world.output(DECODE, (world.wire("b"), [5], "x", None))
        await world.ready(0, epoch=2)
        assert world.attempt("b").group == DECODE
        world.submit("c")
        assert world.attempt("c").group == PREFILL

    play(script, ARGS)


def test_failed_copy_delays_the_handoff() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1)
        old = await begin(world, prompt=2000)
        await copied(world, old, missing=1999)
        assert world.wire() == old
        await asyncio.sleep(RETRY_DELAYS_S[0] + 1)
        assert asked(world) == [old, old]
        world.actor.abort(AbortReq(rid="a"))
        await copied(world, old)
        assert world.wire() == old, "its client has left"

    play(script, ARGS)


def test_handoff_to_a_full_decode_group_happens_later() -> None:
    async def script(world: World) -> None:
        await world.ready(0, 1, capacity=1000)
        first = await begin(world, "a", prompt=800)
        await copied(world, first)
        second = await begin(world, "b", prompt=800)
        await asyncio.sleep(1)
        assert asked(world) == [first]
        await world.output(DECODE, (world.wire("a"), [6], "xy", LENGTH))
        await asyncio.sleep(1)
        assert asked(world) == [first, second]

    play(script, ARGS)


def test_requests_waiting_for_capacity_are_not_all_compared_with_all_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(world: World) -> None:
        await world.ready(0, capacity=100_000)
        await world.ready(1, capacity=1000)
        for number in range(50):
            await begin(world, str(number), prompt=600)
        compared: list[int] = []
        kv_path = world.actor.hook(PdRoles).kv_path
        monkeypatch.setattr(world.actor.hook(PdRoles), "kv_path", lambda *ends: compared.append(1) or kv_path(*ends))
        world.actor.hook(handoff.Handoffs).check_pending()
        assert len(asked(world)) == 1 and len(compared) == 2, "one request with two groups"

    play(script, ARGS)


def test_without_replication_a_request_is_handed_off_at_once() -> None:
    async def script(world: World) -> None:
        world.replicates = False
        await world.ready(0, 1)
        await begin(world)
        assert world.attempt().group == DECODE and not asked(world)

    play(script, ARGS)


def test_groups_without_a_path_for_kv_do_both_prefill_and_decode(caplog: Any) -> None:
    async def script(world: World) -> None:
        world.replicates = False
        await world.ready(0, kv_source="host:1")
        await world.ready(1)
        assert not world.actor.groups.router.roles and "--prefill-groups has no effect" in caplog.text

    play(script, ARGS)


@pytest.mark.parametrize(("differs_in", "path"), [("SGLANG_USE_AITER", None), (RESOLVED_FLAGS, "transfer")])
def test_kv_is_transferred_between_gpu_types_but_not_between_environments(differs_in: str, path: str | None) -> None:
    async def script(world: World) -> None:
        world.transfers = True
        for group in (PREFILL, DECODE):
            await world.ready(group, kv_identity={differs_in: str(group)})
        assert world.actor.hook(PdRoles).kv_path(PREFILL, DECODE) == path
        assert bool(world.actor.groups.router.roles) == (path is not None)

    play(script, ARGS)


def test_kv_transfer_request_is_sent_to_both_groups() -> None:
    async def script(world: World) -> None:
        world.transfers = True
        await world.ready(0, 1)
        old = await begin(world)
        told = [[m for m in world.inputs[group] if isinstance(m, TransferKvReq)] for group in (PREFILL, DECODE)]
        assert told[0] == told[1] and [order.source for order in told[0]] == ["host:1"]
        assert not asked(world) and world.wire() == old
        assert list(told[0][0].tokens) == [1, 1, 1, 5] and told[0][0].rid == old
        await copied(world, old)
        assert world.attempt().group == DECODE

    play(script, ARGS)


def test_tokens_generated_during_a_transfer_are_copied_before_the_handoff() -> None:
    async def script(world: World) -> None:
        world.transfers = True
        await world.ready(0, 1)
        old = await begin(world)
        for follow in range(MAX_CATCH_UP_COPIES + 1):
            assert world.wire() == old
            orders = [m for m in world.inputs[DECODE] if isinstance(m, TransferKvReq)]
            assert len(orders) == follow + 1 and len(orders[-1].tokens) == 4 + follow * (MAX_LAG_TOKENS + 1)
            await world.output(PREFILL, (old, [6] * (MAX_LAG_TOKENS + 1), "y", None))
            await copied(world, old)
        assert world.attempt().group == DECODE, "it cannot wait for ever"

    play(script, ARGS)


def test_repeated_transfer_failures_disable_the_roles() -> None:
    async def script(world: World) -> None:
        world.transfers = True
        await world.ready(0, 1)
        wires = [await begin(world, str(number), prompt=300) for number in range(MAX_FAILED_TRANSFERS)]
        for wire in wires[1:]:
            await copied(world, wire, missing=300)
        assert world.actor.groups.router.roles
        await copied(world, wires[0], missing=300, was_full=True)
        assert world.actor.groups.router.roles, "long answers may fill a group for a while"
        await asyncio.sleep(RETRY_DELAYS_S[0] + 1)
        await copied(world, wires[0], missing=300)
        assert not world.actor.groups.router.roles
        world.submit("next")
        assert world.attempt("next").group == DECODE
        world.lose(PREFILL)
        await world.ready(PREFILL, epoch=2)
        assert world.actor.groups.router.roles

    play(script, ARGS)
