"""Replication of records to peers: when an output waits, what releases it, and when recording stops."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import uvloop

from kevlar_testing.fakes.peer_messages import P, alone, ended, http, opened, yielded
from kevlar_testing.invariants import check_invariants
from sglang_kevlar.cluster.protocol import Identity
from sglang_kevlar.streams.peers import records as records_module
from sglang_kevlar.streams.peers import replication
from sglang_kevlar.streams.peers.directory import Adopt, Local, NotContinuable, NotFound, Remote
from sglang_kevlar.streams.peers.protocol import (
    MAX_HEADERS,
    CompleteMessage,
    DroppedMessage,
    EndedMessage,
    OpenedMessage,
    TakenMessage,
    UnrecordedMessage,
    YieldedMessage,
)
from sglang_kevlar.streams.peers.records import PeerRecords

K = (P, "k")


class World:
    """One frontend, with a log of its messages to peers and of its adopted and abandoned runs."""

    def __init__(self, name: str = "a", retention: float = 60.0, memory: int = 1 << 20) -> None:
        self.records = PeerRecords(name, f"{name}1", (), memory, retention)
        self.records.links = self  # type: ignore[assignment]
        self.records.adopt = lambda taken: self.taken.extend(taken)
        self.records.abandon = lambda *gone: self.abandoned.append(gone)
        self.sent: dict[str, list[Any]] = {}
        self.taken: list[Adopt] = []
        self.abandoned: list[tuple[str, str, str]] = []
        self.rejected: list[tuple[str, str]] = []

    # links.PeerLinks

    def send(self, name: str, messages: list[Any]) -> None:
        self.sent.setdefault(name, []).extend(messages)

    def reject(self, name: str, problem: str) -> None:
        """Ends the session immediately, as for a session that this frontend dialled."""
        self.rejected.append((name, problem))
        self.records.left(name)

    # what tests do

    async def join(self, name: str = "b", tag: str | None = None, *records: Any) -> None:
        """Connect a peer that has acknowledged all records so far."""
        self.sent[name] = []
        self.records.joined(
            Identity(kind="frontend", name=name, host="h", instance=tag or f"{name}1", url=f"http://{name}")
        )
        await asyncio.sleep(0)
        self.records.arrived(name, [*records, CompleteMessage()])
        self.take(name)

    def take(self, name: str = "b") -> None:
        count = sum(not isinstance(message, TakenMessage) for message in self.sent[name])
        self.records.arrived(name, [TakenMessage(count=count)])

    def begin(self, rid: str = "r", key: tuple[str, str] = K, **request: Any) -> Any:
        return self.records.begin(rid, f"id-{rid}", key, None, http(**request))

    def find(self, key: tuple[str, str] = K) -> Any:
        return self.records.directory.find(key, None, key[0], None, 1e9)


def play(script: Callable[[World], Awaitable[None]], **bounds: Any) -> None:
    """Run ``script`` on uvloop, as in a real frontend."""

    async def main() -> None:
        async with asyncio.timeout(30):
            await script(World(**bounds))

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())


async def waits(task: asyncio.Task[None]) -> bool:
    await asyncio.sleep(0.01)
    return not task.done()


def test_output_waits_for_every_up_to_date_peer():
    async def script(w: World) -> None:
        record = w.begin()
        await record.output([b"alone here"], 1)
        await w.join("b")
        await w.join("c")
        assert [type(m) for m in w.sent["b"]] == [OpenedMessage, YieldedMessage, CompleteMessage, TakenMessage]
        assert [each["state"] for each in w.records.status()] == ["current", "current"]
        task = asyncio.create_task(record.output([b"x"], 2))
        assert await waits(task) and w.sent["b"][-1] == YieldedMessage(
            rid="r", principal=P, number=1, offset=2, messages=[b"x"]
        )
        w.take("b")
        assert await waits(task)
        w.take("c")
        await task

    play(script)


@pytest.mark.parametrize("how", ["left", "another session"])
def test_output_stops_waiting_for_a_peer_that_disconnects(how: str):
    async def script(w: World) -> None:
        record = w.begin()
        await w.join()
        tasks = [asyncio.create_task(record.output([b"x"], n)) for n in (1, 2)]
        assert await waits(tasks[0])
        w.records.left("b")
        if how == "another session":
            w.records.joined(Identity(kind="frontend", name="b", host="h", instance="b1", url=""))
        await asyncio.gather(*tasks)

    play(script)


def test_waiting_output_can_be_cancelled():
    async def script(w: World) -> None:
        record = w.begin()
        await w.join()
        first, second = (asyncio.create_task(record.output([b"x"], n)) for n in (1, 2))
        assert await waits(first)
        first.cancel()
        w.take()
        await second
        assert not w.records._waiting

    play(script)


@pytest.mark.parametrize(
    "messages",
    [
        [yielded("r", 0, 1)],
        [opened("r"), opened("r")],
        [opened("r"), yielded("r", 3, 1)],
        [TakenMessage(count=99)],
    ],
)
def test_contradiction_ends_the_session_and_releases_waiters(messages: list[Any]):
    async def script(w: World) -> None:
        record = w.begin()
        await w.join()
        task = asyncio.create_task(record.output([b"x"], 1))
        assert await waits(task)
        w.records.arrived("b", messages)
        assert [name for name, _ in w.rejected] == ["b"]
        await task
        await w.join()  # the peer can join again

    play(script)


def test_acknowledgement_follows_earlier_records():
    async def script(w: World) -> None:
        await w.join()
        w.begin()
        w.records.arrived("b", [opened("s"), yielded("s", 0, 1)])
        await asyncio.sleep(0)
        assert [type(m) for m in w.sent["b"]] == [CompleteMessage, TakenMessage, OpenedMessage, TakenMessage]
        assert w.sent["b"][-1] == TakenMessage(count=3)

    play(script)


def test_duplicate_run_is_abandoned_for_a_peer_with_precedence():
    async def script(w: World) -> None:
        w.begin("r")
        await w.join("a")
        w.records.arrived("a", [opened("s", key="k")])
        assert w.abandoned == [(P, "r", "frontend a has the same request")]
        w.abandoned.clear()
        record = w.begin("t", (P, "other"))
        record.read()
        w.records.arrived("a", [opened("u", key="other")])
        assert not w.abandoned, "a client was given something of it"

    play(script, name="b")


async def forgotten(w: World) -> None:
    for _ in range(1000):
        if w.find() == NotFound():
            return
        await asyncio.sleep(0.0097)  # never twice at the same fraction of a millisecond
    raise AssertionError("not forgotten")


def test_records_of_a_lost_peer_are_adopted_and_later_expire():
    async def script(w: World) -> None:
        await w.join("b", None, opened("r", key="k"), yielded("r", 0, 4))
        assert w.find() == Remote("b")
        leaving = w.records.leaving("b")
        w.records.left("b")
        assert leaving.done() and [found.record.offset for found in w.taken] == [4]
        assert isinstance(w.find(), Adopt) and w.records.status() == []
        await forgotten(w)

    play(script, retention=0.5)


def test_records_expire_even_if_the_timer_fires_early():
    """uvloop rounds to whole milliseconds, so a third of its timers fire early."""

    async def script(w: World) -> None:
        for n in range(30):
            await w.join("b", f"b{n}", opened("r", key="k"))
            w.records.left("b")
            assert isinstance(w.find(), Adopt)
            await forgotten(w)

    play(script, retention=0.03)


def test_frontend_that_shuts_down_adopts_nothing():
    async def script(w: World) -> None:
        await w.join("b", None, opened("r", key="k"))
        w.records.close()
        w.records.left("b")
        assert not w.taken

    play(script)


def test_key_reused_before_the_sweep_drops_the_old_record():
    async def script(w: World) -> None:
        await w.join()
        first = w.begin("r")
        second = w.begin("s")
        assert w.find() == Local("s")
        first.drop("it was refused")  # the sweep
        first.end(None)
        await first.output([b"late"], 1)
        await first.alone("late")
        w.begin("s", (P, "another"))
        assert w.find() == NotFound() and w.find((P, "another")) == Local("s")
        second.drop("")
        check_invariants(w.records.directory)
        await asyncio.sleep(0)
        assert [type(m) for m in w.sent["b"][2:]] == [
            OpenedMessage,
            DroppedMessage,
            OpenedMessage,
            DroppedMessage,
            OpenedMessage,
        ]

    play(script)


def test_end_is_published_once_and_before_the_drop():
    async def script(w: World) -> None:
        await w.join()
        record = w.begin()
        failure = (500, "no", "poison", None)
        record.end(failure)
        record.end(None)
        record.drop("its time is over")
        await asyncio.sleep(0)
        assert [type(m) for m in w.sent["b"][2:]] == [OpenedMessage, EndedMessage, DroppedMessage] and w.sent["b"][
            3
        ].failure == failure

    play(script)


# ---- requests that continue on this frontend only


@pytest.mark.parametrize(
    "request_", [{"headers": [(b"x", b"y")] * (MAX_HEADERS + 1)}, {"body": b"x" * (33 << 20)}], ids=["headers", "body"]
)
def test_unrecordable_request_is_published_without_content(request_: dict[str, Any]):
    async def script(w: World) -> None:
        await w.join()
        record = w.begin(**request_)
        task = asyncio.create_task(record.output([b"x"], 1))
        assert await waits(task), "the peers are to know first that it cannot be taken up"
        assert [type(m) for m in w.sent["b"][2:]] == [OpenedMessage, UnrecordedMessage] and w.sent["b"][
            2
        ].request.body == b""
        w.take()
        await task
        assert len(w.sent["b"]) == 4

    play(script, memory=1 << 30)


def test_oversized_output_stops_the_recording():
    async def script(w: World) -> None:
        await w.join()
        record = w.begin()
        task = asyncio.create_task(record.output([b"x" * (33 << 20)], 1))
        assert await waits(task) and "32 MiB" in w.sent["b"][-1].why
        w.take()
        await task

    play(script, memory=1 << 30)


def test_batch_stops_recording_at_its_first_output():
    async def script(w: World) -> None:
        await w.join()
        record = w.begin()
        task = asyncio.create_task(record.alone("it is a batch"))
        assert await waits(task) and w.sent["b"][-1] == alone("r")
        w.take()
        await task
        await record.alone("it is a batch")
        assert w.sent["b"][-1] == alone("r")

    play(script)


def test_largest_run_stops_recording_when_memory_is_full():
    async def script(w: World) -> None:
        small, large = w.begin("small", (P, "1")), w.begin("large", (P, "2"))
        await small.output([b"x" * 1_000], 1)
        for number in range(6):
            await large.output([b"x" * 2_000], number)
        await w.join()
        assert [type(m) for m in w.sent["b"] if not isinstance(m, TakenMessage)] == [
            OpenedMessage,
            YieldedMessage,
            OpenedMessage,
            UnrecordedMessage,
            CompleteMessage,
        ]
        assert "--stream-memory" in w.sent["b"][3].why
        await large.output([b"x" * 2_000], 7)
        assert w.records._replication.bytes <= 10_000

    play(script, memory=10_000)


def test_own_records_are_bounded_by_the_session_limit(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(records_module, "MAX_TOTAL_RECORD_BYTES", 5_000)

    async def script(w: World) -> None:
        record = w.begin()
        for number in range(5):
            await record.output([b"x" * 2_000], number)
        assert w.records._replication.bytes < 5_000

    play(script)


def test_peer_records_are_bounded_and_eviction_is_reported():
    async def script(w: World) -> None:
        await w.join("b", None, opened("r", key="k"))
        w.records.arrived("b", [yielded("r", number, number, b"x" * 2_000) for number in range(6)])
        assert w.find() == Remote("b")
        w.records.left("b")
        found = w.find()
        assert isinstance(found, NotContinuable) and "--stream-memory" in found.why and not w.taken

    play(script, memory=10_000)


def test_slow_peer_is_disconnected(monkeypatch: pytest.MonkeyPatch):
    async def script(w: World) -> None:
        w.records._replication = replication.Replication(max_behind=10_000)
        await w.join()
        record = w.begin()
        tasks = [asyncio.create_task(record.output([b"x" * 2_000], n)) for n in range(6)]
        await asyncio.gather(*tasks)
        assert w.rejected == [("b", "it cannot keep up with this frontend's records")]

    play(script)


def test_finished_streams_are_adopted_only_on_demand():
    async def script(w: World) -> None:
        await w.join("b", None, opened("r", key="k"), ended("r"))
        w.records.left("b")
        assert not w.taken and isinstance(w.find(), Adopt)

    play(script)


def test_joining_peer_receives_the_records_in_chunks(monkeypatch):
    monkeypatch.setattr(records_module, "FLUSH_BUDGET_BYTES", 10_000)

    async def script(w: World) -> None:
        for number in range(100):
            await w.begin(str(number), (P, str(number)), body=b"x" * 1000).output([b"x" * 1000], 1)
        w.records.joined(Identity(kind="frontend", name="b", host="h", instance="b1", url="http://b"))
        portions = []
        while sum(portions) < 201:
            await asyncio.sleep(0)
            portions.append(len(w.sent.get("b", ())) - sum(portions))
        assert max(portions) < 20 and isinstance(w.sent["b"][-1], CompleteMessage)

    play(script)
