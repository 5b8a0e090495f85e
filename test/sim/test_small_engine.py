"""Worker groups of an engine that the frontend does not know serve, crash and recover behind it."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from kevlar_testing.event_loops import VirtualLoop, run_virtual
from kevlar_testing.fakes.frontend_fakes import (
    AbortReq,
    make_failover,
    plan,
    tokenized,
    tokens_of,
)
from kevlar_testing.sim.small_engine import SmallEngine
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.observability.events import FailoverEvents, Redirect
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.failover import ResponseSink

LENGTH = 60


def answer(prompt: Any, position: int) -> int:
    return prompt[0] * 1000 + position


class Clients(ResponseSink):
    def __init__(self) -> None:
        self.tokens: dict[str, list[int]] = {}
        self.text: dict[str, str] = {}

    async def deliver(self, batch: Any) -> None:
        for rid, tokens, text in zip(batch.rids, tokens_of(batch), batch.output_strs, strict=True):
            self.tokens.setdefault(rid, []).extend(tokens)
            self.text[rid] = self.text.get(rid, "") + text

    def finish_aborted(self, abort: AbortReq) -> None:
        raise AssertionError(f"{abort.rid} ended: {abort.finished_reason}")

    def delivered_text(self, rid: str) -> str:
        return self.text.get(rid, "")

    async def prepare_group(self, channel: Any) -> str | None:
        return None

    def group_lost(self, group: int, epoch: int) -> None: ...
    def on_migration_complete(self, rid: str, redirect: Redirect) -> None: ...


@pytest.mark.parametrize("seed", range(3))
def test_third_party_engine_serves_crashes_and_recovers(seed: int) -> None:
    loop, chance, clients = VirtualLoop(), random.Random(seed), Clients()
    # With a crash every 15 tokens, the defaults would take some requests for the cause.
    described, metrics = plan(KevlarArgs(worker_groups=0, poison_deaths=10, max_redirects=20)), NoMetrics()

    async def main() -> None:
        engine = SmallEngine(3, lambda event: failover.on_event(event), answer)
        groups = WorkerGroups([engine])
        failover = make_failover(
            clients, groups, described, Paths("run"), "i", FailoverEvents(metrics, wall_clock=loop.time), metrics
        )
        running = loop.create_task(failover.run())
        engine.start()
        for number in range(30):
            failover.submit(tokenized(str(number), [number], LENGTH), None)
            await asyncio.sleep(0.05)
            if number % 3 == 2:
                engine.crash(chance.randrange(3))
        while failover.dispatcher.in_flight and not running.done():
            await asyncio.sleep(0.1)
        await asyncio.sleep(1.0)
        assert {group["state"] for group in groups.snapshot()} == {"ready"} and not running.done()
        assert max(known.epoch for known in engine.table.groups.values()) > 2
        assert failover.events.history(), "no request had to move"

    run_virtual(main(), loop)
    answers = {str(number): [answer([number], k) for k in range(LENGTH)] for number in range(30)}
    assert {rid: clients.tokens[rid] for rid in answers} == answers
    assert all(clients.text[rid] == "".join(f"{token} " for token in tokens) for rid, tokens in answers.items())
