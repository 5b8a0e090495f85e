"""Probes give way to control requests, and stop when they crash worker groups."""

from __future__ import annotations

import asyncio
from array import array
from types import SimpleNamespace

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)

# isort: split
from sglang.srt.managers import io_struct

from kevlar_testing.event_loops import run_virtual
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.blame import PoisonDetector
from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.resume_state import POISON_ERR_TYPE
from sglang_kevlar.integrity import sglang_probes
from sglang_kevlar.integrity.candidates import Context
from sglang_kevlar.integrity.probe import InconclusiveError, Probe
from sglang_kevlar.integrity.sglang_probes import MAX_CRASHES, SglangProbes
from sglang_kevlar.worker.messages import is_audit_probe

PROBE = Probe(Context(array("q", range(100))), scored_after=67)


class World:
    def __init__(self, release_discards_weights=True) -> None:
        self.sent = []
        lifecycle = SimpleNamespace(features_off=frozenset())
        self.channel = SimpleNamespace(group=0, epoch=1, closed=False, lifecycle=lifecycle)
        self.detector = PoisonDetector(KevlarArgs(), Journal(KevlarArgs(), "f"))
        dispatcher = SimpleNamespace(
            all_have_resumed=lambda: True, may_run_suspect=lambda: False, detector=self.detector
        )
        groups = SimpleNamespace(send=lambda _, message: self.sent.append(message))
        self.control = SimpleNamespace(is_idle=lambda: True, paused=False)
        self.probes = SglangProbes(
            SimpleNamespace(groups=groups, dispatcher=dispatcher, journal=SimpleNamespace(mark="")),
            self.control,
            release_discards_weights,
        )

    async def begin(self) -> asyncio.Task:
        task = asyncio.create_task(self.probes.run(self.channel, self.probes.generation, PROBE))
        await asyncio.sleep(0)
        assert is_audit_probe(self.sent[-1])
        return task

    def abort(self, **reason) -> None:
        rid = self.sent[-1].rid
        self.probes.on_unjournaled_output(rid, io_struct.AbortReq(rid=rid, finished_reason=reason or None), None)


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(sglang_probes, "QUIET_S", 0.0)
    monkeypatch.setattr(sglang_probes, "SETTLE_S", 0.0)


def in_a_world(test):
    return lambda: run_virtual(test(World()))


@in_a_world
async def test_a_control_request_waits_until_the_probe_has_ended(world):
    probe = await world.begin()
    flush = asyncio.create_task(world.probes.before_control(io_struct.FlushCacheReqInput()))
    await asyncio.sleep(0.01)
    assert isinstance(world.sent[-1], io_struct.AbortReq) and not flush.done() and world.probes.obstacle()
    world.abort()
    await flush
    with pytest.raises(InconclusiveError, match="aborted"):
        await probe
    assert world.probes.obstacle() is None


async def test_a_group_that_never_replies_delays_neither_probe_nor_control_request_for_ever(monkeypatch):
    monkeypatch.setattr(sglang_probes, "ABORT_TIMEOUT_S", 0.01)
    monkeypatch.setattr(sglang_probes, "PROBE_TIMEOUT_S", 0.05)

    async def run(world):
        probe = await world.begin()
        await world.probes.before_control(io_struct.FlushCacheReqInput())
        with pytest.raises(InconclusiveError, match="no response"):
            await probe

    await run(World())


@in_a_world
async def test_only_just_after_a_probe_does_a_flush_wait_for_an_idle_scheduler(world):
    async def timeout_of(**fields):
        await world.probes.before_control(flush := io_struct.FlushCacheReqInput(**fields))
        return flush.timeout_s

    assert await timeout_of() is None
    probe = await world.begin()
    world.abort()
    with pytest.raises(InconclusiveError):
        await probe
    world.control.paused = True
    assert await timeout_of() is None
    world.control.paused = False
    assert await timeout_of() == pytest.approx(sglang_probes.FLUSH_WAIT_S)
    assert await timeout_of(timeout_s=30) == 30
    await asyncio.sleep(sglang_probes.FLUSH_WAIT_S + 1)
    assert await timeout_of() is None


@in_a_world
async def test_a_poison_probe_is_not_repeated_and_no_client_is_blamed(world):
    probe = await world.begin()
    world.abort(type="abort", err_type=POISON_ERR_TYPE)
    with pytest.raises(InconclusiveError):
        await probe
    assert world.detector.incident(0, 1).verdict is BlameVerdict.REQUEST
    world.channel.lifecycle.features_off = frozenset({"kv-audit", "known-answer-audit"})  # as its next epoch reports
    with pytest.raises(InconclusiveError, match="switched off"):
        await (await world.begin())


@in_a_world
async def test_the_judge_knows_of_a_probe_until_it_has_ended(world):
    probe = await world.begin()
    assert world.detector._probed == [(0, 1)]
    world.abort()
    with pytest.raises(InconclusiveError):
        await probe
    assert world.detector._probed == []


@in_a_world
async def test_repeated_crashes_under_probes_suspend_audits(world):
    for _ in range(MAX_CRASHES):
        assert world.probes.obstacle() is None
        probe = await world.begin()
        world.probes.on_group_lost(0, 1)
        with pytest.raises(InconclusiveError, match="lost"):
            await probe
    assert "suspended" in world.probes.obstacle()


@in_a_world
async def test_released_weights_are_not_probed_until_their_update(world):
    await world.probes.before_control(io_struct.ReleaseMemoryOccupationReqInput())
    await world.probes.before_control(io_struct.ResumeMemoryOccupationReqInput())
    assert "released" in world.probes.obstacle()
    await world.probes.before_control(io_struct.UpdateWeightFromDiskReqInput(model_path="new"))
    assert world.probes.obstacle() is None


async def test_audits_continue_after_a_sleep_that_keeps_the_weights():
    probes = World(release_discards_weights=False).probes
    await probes.before_control(io_struct.ReleaseMemoryOccupationReqInput())
    await probes.before_control(io_struct.ResumeMemoryOccupationReqInput())
    assert probes.obstacle() is None
    await probes.before_control(io_struct.CheckWeightsReqInput(action="reset_tensors"))
    await probes.before_control(io_struct.ResumeMemoryOccupationReqInput())
    assert "reset" in probes.obstacle()


async def test_audits_continue_after_a_refused_release():
    probes = World().probes
    await probes.before_control(io_struct.ReleaseMemoryOccupationReqInput())
    assert probes.obstacle() is None
