"""The auditor and its view of the traffic, on the real failover loop in virtual time, with scripted probes."""

from __future__ import annotations

import asyncio
import tempfile
from array import array
from types import SimpleNamespace

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play

# isort: split
from sglang.srt.managers import io_struct

from sglang_kevlar.core.blame import CLEAN_TOKENS
from sglang_kevlar.core.weights_name import AT_START, WeightsName
from sglang_kevlar.integrity import traffic
from sglang_kevlar.integrity.auditor import (
    MAX_BUSY_S,
    MAX_INCONCLUSIVE_ANSWERS,
    MAX_KNOWN_ANSWERS,
    ROUND_INTERVAL_S,
    Auditor,
)
from sglang_kevlar.integrity.memory import AuditMemory
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.integrity.repair import Repairs
from sglang_kevlar.integrity.report import IntegrityReport
from sglang_kevlar.integrity.scores import FLOAT32_FLOOR, Scores
from sglang_kevlar.integrity.sglang_probes import SglangProbes
from sglang_kevlar.integrity.traffic import Traffic
from sglang_kevlar.observability.metrics import NoMetrics


class ScriptedProbes(SglangProbes):
    def __init__(self, failover) -> None:
        super().__init__(failover, SimpleNamespace(is_idle=lambda: True, paused=False), release_discards_weights=True)
        self.count = 0
        #: what every probe returns for each token; None makes probes inconclusive
        self.logprob: float | None = -1.0
        #: what a sampled token gets in its decode step; None if the group returns no such logprobs
        self.decoded_logprob: float | None = None

    async def run(self, channel, generation, probe) -> Scores:
        self.count += 1
        if self.logprob is None:
            raise InconclusiveError("the probe was aborted")
        scored = len(probe.context.tokens) - probe.scored_after - 1
        sampled = [(7, self.decoded_logprob)] * probe.decode_steps if probe.temperature and self.decoded_logprob else ()
        return Scores([self.logprob] * scored, sampled, cached_tokens=probe.scored_after)


class Audits:
    """The audits of a frontend, wired as in `integrity.server_plugin`."""

    def __init__(self, world: World, directory: str, may_have_stale_kv: bool = False) -> None:
        self.world, failover = world, world.actor
        self.traffic, self.probes = Traffic(failover, may_have_stale_kv), ScriptedProbes(failover)
        failover.hooks += [self.traffic, self.probes]
        self.report = IntegrityReport(NoMetrics())
        memory = AuditMemory(f"{directory}/audits", local_groups=1)
        repairs = Repairs(failover, None, self.report, self._name_requests, memory, lambda: "")
        self.auditor = Auditor(failover, self.report, repairs, FLOAT32_FLOOR, array("q", range(40)), memory)

    async def _name_requests(self, *arguments) -> list[str]:
        return self.traffic.affected(*arguments)[0]

    async def finish_request(self, rid: str, prompt: int = 3) -> None:
        self.world.submit(rid, prompt)
        await self.world.output(0, (self.world.wire(rid), [7], "x", LENGTH))

    async def result_of(self, kind: str) -> str:
        [row] = [row for row in await self.auditor.audit_now() if row["kind"] == kind]
        return row.get("reason", row["result"])


def play_audits(script, **options) -> None:
    """Run ``script(audits)`` on a frontend with one worker group."""

    async def main(world: World) -> None:
        world.actor.journal.weights = AT_START
        audits = Audits(world, directory, **options)
        await world.ready(0)
        await script(audits)

    with tempfile.TemporaryDirectory() as directory:
        play(main)


def test_the_next_frontend_has_the_known_answer_and_the_open_finding(tmp_path):
    def frontend(*logprobs: float, inherited: int, result: str) -> None:
        async def script(world: World) -> None:
            world.actor.journal.weights = AT_START
            audits = Audits(world, str(tmp_path))
            assert len(audits.report.findings) == inherited
            await world.ready(0)
            for logprob in logprobs:
                audits.probes.logprob = logprob
                last = await audits.result_of("known_answer")
            assert last == result and len(audits.report.findings) == 1

        play(script)

    frontend(-1.0, -9.0, inherited=0, result="corrupt")
    frontend(-9.0, inherited=1, result="corrupt")


def test_a_group_whose_probes_keep_failing_is_not_probed_beyond_its_budget():
    async def script(audits: Audits) -> None:
        audits.probes.logprob = None
        running = asyncio.create_task(audits.auditor.run())
        await asyncio.sleep(10 * MAX_INCONCLUSIVE_ANSWERS * ROUND_INTERVAL_S)
        running.cancel()
        assert audits.probes.count == audits.report.status()["audits"]["inconclusive"] == MAX_INCONCLUSIVE_ANSWERS

    play_audits(script)


@pytest.mark.parametrize("stream_ends", [True, False])
def test_a_due_audit_waits_for_a_running_stream_but_not_for_ever(stream_ends):
    async def script(audits: Audits) -> None:
        world, running = audits.world, asyncio.create_task(audits.auditor.run())
        await asyncio.sleep(2 * ROUND_INTERVAL_S - 1)
        audits.traffic.of(0).budget.earn(1_000_000)
        await audits.finish_request("to audit", prompt=200)
        before = audits.probes.count
        world.submit("stream", 3)
        await asyncio.sleep(MAX_BUSY_S - 2)  # the next round becomes due meanwhile
        assert audits.probes.count == before
        if stream_ends:
            await world.output(0, (world.wire("stream"), [7], "x", LENGTH))
        await asyncio.sleep(1 if stream_ends else 3)
        assert audits.probes.count > before
        running.cancel()

    play_audits(script)


def test_the_first_known_answer_does_not_wait_for_a_running_stream():
    async def script(audits: Audits) -> None:
        running = asyncio.create_task(audits.auditor.run())
        await asyncio.sleep(1)
        audits.world.submit("stream", 3)
        await asyncio.sleep(MAX_BUSY_S - 2)
        running.cancel()
        assert audits.probes.count == 1

    play_audits(script)


@pytest.mark.parametrize(
    ("updates", "result"), [(MAX_KNOWN_ANSWERS - 1, "corrupt"), (10 * MAX_KNOWN_ANSWERS, "healthy")]
)
def test_only_the_latest_weights_keep_their_known_answer(updates, result):
    """Weights whose answer was dropped get a new one, which is never a finding."""

    async def script(audits: Audits) -> None:
        lifecycle = audits.world.known[0].lifecycle
        for number in range(1 + updates):
            lifecycle.weights, audits.probes.logprob = WeightsName(f"v{number}"), -1.0 - number
            assert await audits.result_of("known_answer") == "healthy"
        lifecycle.weights = WeightsName("v0")
        assert await audits.result_of("known_answer") == result

    play_audits(script)


@pytest.mark.parametrize(("gpu_name", "result"), [("NVIDIA H200", "corrupt"), ("NVIDIA B200", "healthy")])
def test_each_gpu_type_has_its_own_known_answer(gpu_name, result):
    async def script(audits: Audits) -> None:
        lifecycle = audits.world.known[0].lifecycle
        lifecycle.gpu_name = "NVIDIA H200"
        assert await audits.result_of("known_answer") == "healthy"
        lifecycle.gpu_name, audits.probes.logprob = gpu_name, -3.0
        assert await audits.result_of("known_answer") == result

    play_audits(script)


def test_a_new_frontend_audits_no_kv_until_the_flush_that_an_earlier_update_left_out():
    async def script(audits: Audits) -> None:
        await audits.finish_request("a", prompt=200)
        assert "unflushed" in await audits.result_of("kv")
        audits.world.actor.groups.channels[0].put(io_struct.FlushCacheReqOutput(success=True))
        await audits.finish_request("b", prompt=200)
        assert await audits.result_of("kv") == "healthy"

    play_audits(script, may_have_stale_kv=True)


def test_a_finding_says_when_its_requests_reach_back_beyond_the_history(monkeypatch):
    monkeypatch.setattr(traffic, "HISTORY_REQUESTS", 5)

    async def script(audits: Audits) -> None:
        began = []
        for number in range(50):
            began.append(audits.world.loop.time() + 0.001)
            await asyncio.sleep(0.002)
            await audits.finish_request(str(number))
        assert audits.traffic.affected(0, began[47], None, "warning") == (["47", "48", "49"], True)
        assert audits.traffic.affected(0, began[10], None, "warning") == (["45", "46", "47", "48", "49"], False)

    play_audits(script)


@pytest.mark.parametrize(
    ("decoded_logprob", "uncertain"), [(-1.35, []), (-1.21, [False]), (None, [True]), (-9.0, [True])]
)
def test_a_difference_counts_only_above_the_measured_rounding_and_is_uncertain_without_one(decoded_logprob, uncertain):
    async def script(audits: Audits) -> None:
        assert await audits.result_of("known_answer") == "healthy"
        audits.probes.logprob, audits.probes.decoded_logprob = -1.2, decoded_logprob
        await audits.result_of("known_answer")
        assert [finding.verdict.is_uncertain for finding in audits.report.findings] == uncertain

    play_audits(script)


def test_no_probe_starts_until_a_migrated_stream_has_resumed_and_is_no_suspect():
    async def script(audits: Audits) -> None:
        world = audits.world
        world.submit("a", 3)
        await world.output(0, (world.wire("a"), [7], "x", None))
        await world.ready(1)
        world.lose(0)
        await asyncio.sleep(1)
        assert audits.probes.obstacle() == "migrated requests are resuming"
        await world.output(1, (world.wire("a"), [8], "xy", None))
        assert audits.probes.obstacle() == "requests are suspected of a crash"
        await world.output(1, (world.wire("a"), [8] * CLEAN_TOKENS, "y" * CLEAN_TOKENS, None))
        assert audits.probes.obstacle() is None

    play_audits(script)
