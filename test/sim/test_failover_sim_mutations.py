"""Each test plants one bug in the frontend, and the invariants of `failover_world` must catch it."""

from __future__ import annotations

import inspect
import logging
import textwrap
from functools import partial
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import (
    FakeChannel,
)
from kevlar_testing.sim.failover_world import simulate
from kevlar_testing.sim.seeds import assert_bug_is_detected
from sglang_kevlar.core.admission import HoldQueue
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.journal import Entry, Journal
from sglang_kevlar.core.rebalance import Rebalancer
from sglang_kevlar.core.waiting import WaitingRequests
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.fast_path import FastPathStream, FastPathWriter
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.server.output_processor import OutputProcessor
from sglang_kevlar.weights.rolling_plan import Done, RollingUpdate, Switch
from sglang_kevlar.weights.rolling_update import RollingUpdater

pytestmark = pytest.mark.gate


@pytest.fixture(autouse=True)
def quiet_log():
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


def caught(match: str, actor: type[SglangFailover] = SglangFailover, **search: Any) -> None:
    assert_bug_is_detected(partial(simulate, actor=actor), match, **search)


def test_a_missing_fence_is_noticed(monkeypatch):
    def accept(self: Journal, wire_rid: str, group: int, epoch: int) -> Entry | None:
        entry = self._entries.get(wire_rid.split("~")[0])
        return entry if entry is not None and entry.attempt is not None else None

    monkeypatch.setattr(Journal, "entry_of_attempt", accept)
    caught("fenced attempt|other tokens|which ended|other text|that nobody has|ends unasked|could go on")


def test_a_message_handled_twice_is_noticed(monkeypatch):
    class Twice(FakeChannel):
        def take_all(self) -> list[Any]:
            return [message for message in super().take_all() for _ in range(2)]

    real = SglangFailover._fail_over

    async def lost(self: SglangFailover, channel: Any, event: Any) -> None:
        channel.__class__ = Twice
        await real(self, channel, event)

    monkeypatch.setattr(SglangFailover, "_fail_over", lost)
    # The first delivery rewrites the ids in the message; the second delivery needs the wire ids again.
    original = OutputProcessor._deliver

    async def deliver(self: OutputProcessor, channel: Any, batch: Any) -> None:
        wires = list(batch.rids)
        await original(self, channel, batch)
        batch.rids = wires

    monkeypatch.setattr(OutputProcessor, "_deliver", deliver)
    caught("other tokens")


def test_a_resume_one_token_late_is_noticed(monkeypatch):
    real = Entry.resume_state

    def late(self: Entry) -> Any:
        state = real(self)
        return state and type(state)(output_ids=state.output_ids + state.output_ids[-1:])

    monkeypatch.setattr(Entry, "resume_state", late)
    caught("is not continued where its client is")


def test_a_handoff_that_leaks_its_load_is_noticed(monkeypatch):
    mutate(
        monkeypatch,
        Dispatcher,
        "_take_off",
        "self._uncount(request)",
        "cause is Cause.HANDOFF or self._uncount(request)",
    )
    caught("has another load", first=3)


def test_a_forgotten_request_is_noticed(monkeypatch):
    real = HoldQueue.hold

    def hold(self: HoldQueue, rid: str, now: float, redirected: bool, *more: Any) -> None:
        if not (redirected and rid.endswith("7")):
            real(self, rid, now, redirected, *more)

    monkeypatch.setattr(HoldQueue, "hold", hold)
    caught("are forgotten")


def test_a_message_overtaken_by_a_failover_is_noticed(monkeypatch):
    class TakesFirst(SglangFailover):
        async def _receive(self, channel: Any) -> None:
            while not channel.closed:
                await channel.arrival()
                if channel.closed:
                    return
                message = channel.take()
                async with self.lock:
                    if not channel.closed:
                        await self.outputs.handle(channel, message)
                        self.dispatcher.pump()

    caught("other t|connection got wrong text", TakesFirst)


def test_text_that_is_delivered_twice_is_noticed(monkeypatch):
    monkeypatch.setattr(SglangRequest, "new_text", lambda self, text, delivered: text)
    caught("other text")


def test_dispatching_new_requests_before_migrated_ones_is_noticed(monkeypatch):
    def first(self: HoldQueue, served: Any) -> Any:
        return max((held for held in self if served(held.rid)), default=None)

    monkeypatch.setattr(HoldQueue, "first", first)
    caught("goes before redirected|wait while a group serves")


def test_new_requests_that_overtake_a_mass_migration_are_noticed(monkeypatch):
    monkeypatch.setattr(WaitingRequests, "_is_first", lambda self, request: True)
    caught("goes before redirected")


def test_a_placement_that_is_final_is_noticed(monkeypatch):
    monkeypatch.setattr(Rebalancer, "_any_waits", lambda self: False)
    assert_bug_is_detected(partial(simulate, is_full=True), "queued beside a free place", first=29)


def test_a_move_that_leaks_its_load_is_noticed(monkeypatch):
    mutate(
        monkeypatch,
        Dispatcher,
        "_take_off",
        "self._uncount(request)",
        "cause is Cause.QUEUE_MOVE or self._uncount(request)",
    )
    assert_bug_is_detected(partial(simulate, is_full=True), "has another load")


def test_a_migration_that_stops_after_one_chunk_is_noticed(monkeypatch):
    async def once(self: Dispatcher) -> None:
        pass

    monkeypatch.setattr(Dispatcher, "_pump_rest", once)
    caught("and then no more")


def test_a_response_from_two_weight_versions_is_noticed(monkeypatch):
    real = Journal.refusal

    def refusal(self: Journal, entry: Entry) -> Any:
        refused = real(self, entry)
        return None if refused is not None and refused.kind == "weights" else refused

    monkeypatch.setattr(Journal, "refusal", refusal)
    caught("continues across weights|continues with other weights", first=8)


def test_a_held_request_that_never_times_out_is_noticed(monkeypatch):
    monkeypatch.setattr(HoldQueue, "expired", lambda self, now: [])
    caught("beyond its time")


def test_a_hold_queue_without_a_bound_is_noticed(monkeypatch):
    mutate(monkeypatch, Dispatcher, "_hold_new", "len(self.waiting) >= limit", "False")
    caught("too many wait")


def test_a_weight_update_before_the_group_is_drained_is_noticed(monkeypatch):
    async def emptied(self: RollingUpdater, controller: Any, channel: Any, last: bool) -> bool:
        return not channel.closed

    monkeypatch.setattr(RollingUpdater, "_drain", emptied)
    caught("while it runs|continues with other weights|with weights|wait while|never ended|that nobody has")


def test_a_batch_with_mixed_weight_versions_is_noticed(monkeypatch):
    real = SglangFailover.submit

    def submit(self: SglangFailover, message: Any, outcome: Any, pinned_group: Any = None, call: Any = None) -> None:
        real(self, message, outcome, pinned_group, None)

    monkeypatch.setattr(SglangFailover, "submit", submit)
    caught("parts of a batch|its client has gone", first=12, often={"weights group by group": 8.0})


def test_requests_that_begin_with_unserved_weights_are_noticed(monkeypatch):
    monkeypatch.setattr(
        RollingUpdate, "next", lambda self, serving, old_requests: Done() if self.switched else Switch()
    )
    caught("waits while|nothing happens")


def mutate(monkeypatch: pytest.MonkeyPatch, owner: type, method: str, old: str, new: str) -> None:
    """Replace one piece of a method's source, so that the broken variant follows later changes to the real code."""
    function = getattr(owner, method)
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{owner.__name__}.{method} no longer contains {old!r} exactly once"
    defined: dict[str, Any] = {}
    exec("from __future__ import annotations\n" + source.replace(old, new), function.__globals__, defined)
    monkeypatch.setattr(owner, method, defined[method])


#: name: (class, method, source to replace, replacement, expected error)
FAST_PATH_BUGS = {
    "overtakes queued tokens": (
        FastPathWriter,
        "write",
        "len(delivered) != offset",
        "False",
        "other tokens|connection got wrong text",
    ),
    "tokens not journaled": (
        FastPathWriter,
        "write",
        "self._journal.append_tokens(entry, tokens)",
        "pass",
        "token ids differ|not continued where",
    ),
    "text not written": (
        FastPathWriter,
        "write",
        "stream.write(text, now)",
        "pass",
        "connection got wrong text|connection lacks text",
    ),
    "close drops text": (
        FastPathStream,
        "close",
        "state.append_text(text)",
        "pass",
        "SGLang's text differs|wrong text",
    ),
    "close drops token ids": (FastPathStream, "close", "state.output_ids.extend", "list", "token ids differ"),
    "endpoint repeats text": (
        FastPathStream,
        "close",
        "self._passed += len(text)",
        "pass",
        "connection got wrong text",
    ),
    "buffered text dropped": (
        FastPathStream,
        "write",
        "self.waiting.append(text)",
        "pass",
        "connection got wrong text|connection lacks text",
    ),
    "no backpressure": (FastPathStream, "write", " or cycle.flow.write_paused", "", "write to a paused connection"),
    "writes after disconnect": (FastPathStream, "write", "not cycle.disconnected", "True", "write to a closed"),
    "wrong chunk size": (FastPathStream, "write", "len(json)", "len(text)", "malformed HTTP chunk"),
    "not closed before the endpoint writes": (OutputProcessor, "_take_row", "stream.close()", "pass", "differ|wrong"),
}


@pytest.mark.parametrize("bug", FAST_PATH_BUGS)
def test_a_bug_in_the_fast_path_is_caught(monkeypatch, bug):
    *mutation, error = FAST_PATH_BUGS[bug]
    mutate(monkeypatch, *mutation)
    caught(error)


def test_a_fast_path_without_the_fence_check_is_caught(monkeypatch):
    mutate(monkeypatch, FastPathWriter, "write", "entry.attempt is not self._attempt", "False")
    caught("fenced attempt|runs nowhere", first=19)
