"""How one frontend locates a resumable stream, and what happens when two frontends start the same one at once."""

from __future__ import annotations

import itertools
from collections import deque

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kevlar_testing.fakes.peer_messages import P, alone, ended, opened, yielded
from kevlar_testing.invariants import check_invariants
from sglang_kevlar.streams.peers.directory import (
    Adopt,
    Directory,
    Local,
    NotContinuable,
    NotFound,
    Remote,
    Run,
    Unknown,
)
from sglang_kevlar.streams.peers.protocol import CompleteMessage, DroppedMessage, OpenedMessage, TakenMessage
from sglang_kevlar.streams.peers.replication import Replication
from sglang_kevlar.streams.resumable.lineage import EventId, Lineage

TIMEOUT_S = 10.0
K = (P, "key-r")


def directory(name: str = "b", expected: str = "", now: float = 0.0) -> Directory:
    return Directory(name, f"{name}1", expected, now, TIMEOUT_S)


def joined(one: Directory, name: str, *records, tag: str | None = None, now: float = 0.0) -> list[Adopt]:
    taken = one.joined(name, tag or f"{name}1", now)
    for record in (*records, CompleteMessage()):
        one.apply(name, record)
    check_invariants(one)
    return taken


def find(one: Directory, behind: tuple[str, int] | None = None, now: float = 100.0, **by):
    event = None if behind is None else EventId(*behind)
    by = {"identity": K, "rid": None, "principal": P} | by
    return one.find(behind=event, now=now, **by)


# ---- lookup --------------------------------------------------------------------------------------------------------


def test_local_streams_are_found_only_by_their_principal() -> None:
    one = directory()
    one.started("r", K)
    assert find(one) == find(one, identity=None, rid="r") == Local("r")
    assert find(one, identity=None, rid="r", principal="other") == NotFound()
    assert find(one, identity=("other", "key-r"), principal="other") == NotFound()


def test_two_clients_may_choose_one_id() -> None:
    one = directory()
    first, second = one.started("r", K), one.started("r", ("q", "k"))
    check_invariants(one)
    assert not one.conflicting_runs("r", ("p", "k")) and one.conflicting_runs("r", (P, "other")) == [first]
    # Another client's request with the same id does not affect these.
    joined(one, "a")
    assert one.apply("a", opened("r", principal="x")) is None
    one.dropped(first)
    assert find(one, identity=None, rid="r", principal="q") == Local("r") and find(one) == NotFound()
    assert second.name == ("q", "r")


def test_peers_streams_are_found_at_that_peer() -> None:
    one = directory()
    joined(one, "a", opened("r"), yielded("r", 0, 5))
    assert find(one) == find(one, ("a1", 99)) == Remote("a")
    assert find(one, identity=None, rid="r", principal="other") == NotFound()
    assert find(one, refused={"a"}) == NotFound(), "it was asked, and does not have it any more"


def test_stream_is_unknown_until_all_peers_have_synced() -> None:
    one = directory(expected="ac")
    assert find(one, now=9.0) == Unknown(("a", "c"))
    one.joined("a", "a1", 1.0)
    assert find(one, now=50.0) == Unknown(("a",)), "it is there, and has not said yet what it has"
    one.apply("a", CompleteMessage())
    assert find(one, now=9.0) == Unknown(("c",))
    assert find(one, now=10.0) == NotFound(), "c is not coming"


# ---- lost frontends


def test_successor_adopts_unfinished_streams() -> None:
    one = directory("b")
    joined(one, "c")
    joined(one, "a", opened("r"), yielded("r", 0, 5), opened("s"), ended("s"), opened("t"), alone("t"))
    (taken,) = one.lost("a", 0.0)
    check_invariants(one)
    assert taken.record.opened.rid == "r" and taken.lineage == Lineage("b1", (("a1", 5),))
    assert isinstance(find(one, identity=(P, "key-s")), Adopt), "an answer that is complete is read if it is asked for"
    refused = find(one, identity=(P, "key-t"))
    assert isinstance(refused, NotContinuable) and "it is a batch" in refused.why


def test_successor_is_asked_until_it_is_lost_too() -> None:
    one = directory("c")
    joined(one, "b")
    joined(one, "a", opened("r"), yielded("r", 0, 5))
    assert one.lost("a", 0.0) == [] and find(one) == Remote("b")
    assert isinstance(find(one, refused={"b"}), Adopt), "the heir says that it cannot"
    assert one.lost("b", 0.0) == []
    assert isinstance(find(one), Adopt)


def test_all_choose_the_same_fallback_when_the_successor_refuses() -> None:
    """Clients may ask several frontends at the same moment."""
    c, d = directory("c"), directory("d")
    for one, other in ((c, "d"), (d, "c")):
        joined(one, "b")
        joined(one, other)
        joined(one, "a", opened("r"), yielded("r", 0, 5))
        assert one.lost("a", 0.0) == [] and find(one) == Remote("b")
    assert isinstance(find(c, refused={"b"}), Adopt) and find(d, refused={"b"}) == Remote("c")
    assert isinstance(find(c, passed_on=True), Adopt), "c need not ask b again"


def test_peer_that_cannot_resume_is_asked_once() -> None:
    one = directory()
    one.started("r", K)
    joined(one, "a")
    assert find(one, ("a1", 5)) == Remote("a")
    assert isinstance(find(one, ("a1", 5), refused={"a"}), NotContinuable)


def test_peer_that_started_later_is_not_a_successor() -> None:
    one = directory("c")
    joined(one, "b")
    joined(one, "a", opened("r"), yielded("r", 0, 5))
    one.lost("a", 0.0)
    joined(one, "b", tag="b2")
    assert isinstance(find(one), Adopt)


def test_client_ahead_of_every_record_is_refused() -> None:
    one = directory()
    joined(one, "a", opened("r"), yielded("r", 0, 5))
    one.lost("a", 0.0)
    assert isinstance(find(one, ("a1", 5)), Adopt)
    refused = find(one, ("a1", 6))
    assert isinstance(refused, NotContinuable) and "6 tokens" in refused.why and "has recorded (5)" in refused.why
    assert find(one, ("a1", 6), now=5.0) == Unknown(("a",)), "a itself may come back and know"


def test_stream_is_adopted_once_and_records_expire() -> None:
    one = directory()
    joined(one, "a", opened("r"), yielded("r", 0, 5), opened("s"))
    found, _ = one.lost("a", 50.0)
    assert one.may_be_adopted(found)
    one.taken_up((P, "r"))
    one.started("r", K, found.lineage)
    check_invariants(one)
    assert not one.may_be_adopted(found) and find(one) == Local("r")
    one.expire(49.0)
    assert isinstance(find(one, identity=(P, "key-s")), Adopt)
    one.expire(50.0)
    assert find(one, identity=(P, "key-s")) == NotFound()


def test_reconnect_resets_a_peers_timeout() -> None:
    one = directory()
    joined(one, "a", opened("r"))
    one.lost("a", 0.0)
    joined(one, "a", opened("r"), now=5.0)
    one.lost("a", 50.0)
    one.expire(0.0)
    assert isinstance(find(one, now=100.0), Adopt)
    one.expire(50.0)
    assert find(one, now=120.0) == NotFound()


def test_adoption_is_cancelled_when_the_lost_frontend_returns() -> None:
    one = directory()
    joined(one, "a", opened("r"))
    (found,) = one.lost("a", 0.0)
    joined(one, "a", opened("r"))
    assert not one.may_be_adopted(found) and find(one) == Remote("a")


def test_adoption_is_cancelled_when_another_peer_has_the_stream() -> None:
    one = directory("b")
    joined(one, "c")
    joined(one, "a", opened("r"))
    (found,) = one.lost("a", 0.0)
    one.apply("c", opened("r", before=[("a1", 0)]))
    assert not one.may_be_adopted(found)


def test_new_incarnation_ends_the_previous_one() -> None:
    one = directory()
    joined(one, "a", opened("r"), yielded("r", 0, 5))
    (taken,) = joined(one, "a", tag="a2")
    assert taken.record.opened.rid == "r"
    assert isinstance(find(one, ("a1", 5)), Adopt)


def test_client_ahead_of_the_adopter_is_sent_to_its_original_frontend() -> None:
    """a was only unreachable, and is back. The client has more of the stream than we adopted."""
    one = directory()
    joined(one, "a", opened("r"), yielded("r", 0, 5))
    (found,) = one.lost("a", 0.0)
    one.taken_up((P, "r"))
    one.started("r", K, found.lineage)
    assert find(one, ("a1", 5)) == Local("r")
    assert isinstance(find(one, ("a1", 8), now=100.0), NotContinuable)
    joined(one, "a", opened("r"), yielded("r", 0, 9))
    assert find(one, ("a1", 8)) == Remote("a")


# ---- duplicate starts ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("mine", "theirs", "before", "gives_way"),
    [
        ("a", "b", 0, False),
        ("b", "a", 0, True),
        ("a", "b", 1, False),  # b adopted a stream that a still runs
        ("b", "a", 1, False),
    ],
)
def test_duplicate_run_is_dropped_by_precedence(mine: str, theirs: str, before: int, gives_way: bool) -> None:
    one = directory(mine)
    run = one.started("r", K)
    joined(one, theirs)
    other = opened("r", before=[("c1", 0)] * before)
    assert one.apply(theirs, other) is (run if gives_way else None)


def test_run_that_a_client_has_read_is_never_dropped() -> None:
    one = directory("b")
    one.started("r", K).read = True
    joined(one, "a")
    assert one.apply("a", opened("x", "key-r")) is None


class Frontend:
    """Starts a request with the key k on demand. A client reads its output as soon as that is committed."""

    def __init__(self, name: str) -> None:
        self.directory = Directory(name, f"{name}1", (), 0.0, TIMEOUT_S)
        self.replication = Replication()
        self.inbox: deque = deque()
        self.taken = 0
        self.outbox: deque
        self.run: Run | None = None
        self.position: int | None = None

    def publish(self, record) -> int:
        self.outbox.append(record)
        return self.replication.publish(record)

    def begin(self) -> None:
        if self.run is None and isinstance(self.directory.find((P, "k"), None, P, None, 100.0), NotFound):
            name = self.directory.name
            self.run = self.directory.started(f"r-{name}", (P, "k"))
            self.publish(
                OpenedMessage(rid=self.run.rid, principal=P, stream_id="", key="k", request=opened("x").request)
            )
            self.position = self.publish(yielded(self.run.rid, 0, 1))

    def take(self, peer: Frontend) -> None:
        if not self.inbox:
            return
        message = self.inbox.popleft()
        if isinstance(message, TakenMessage):
            self.replication.acknowledged(peer.directory.name, message.count)
            return
        self.taken += 1
        if (gone := self.directory.apply(peer.directory.name, message)) is not None:
            assert gone is self.run
            self.directory.dropped(gone)
            self.run = self.position = None
            self.publish(DroppedMessage(rid=gone.rid, principal=P, why="a peer has it"))
        self.outbox.append(TakenMessage(count=self.taken))

    def read(self) -> None:
        if self.run is not None and self.position is not None and self.replication.safe > self.position:
            self.run.read = True


def race(order: list[tuple[str, str]]) -> tuple[Frontend, Frontend]:
    a, b = Frontend("a"), Frontend("b")
    a.outbox, b.outbox = b.inbox, a.inbox
    for one, other in ((a, b), (b, a)):
        one.directory.joined(other.directory.name, other.directory.tag, 0.0)
        other.inbox.extend(one.replication.joined(other.directory.name))
    for one, other in ((a, b), (b, a)) * 4:
        one.take(other)
    by_name = {"a": (a, b), "b": (b, a)}
    for who, what in order:
        one, other = by_name[who]
        if what == "begin":
            one.begin()
        elif what == "take":
            one.take(other)
        one.read()
        assert not (a.run and a.run.read and b.run and b.run.read), "two clients were told two things"
    for _ in range(20):
        a.take(b)
        b.take(a)
        a.read()
        b.read()
    return a, b


actions = st.tuples(st.sampled_from("ab"), st.sampled_from(["begin", "take", "take", "take"]))


@settings(max_examples=120, deadline=None)
@given(st.lists(actions, max_size=30))
def test_one_of_two_concurrent_starts_is_dropped_before_any_read(order: list[tuple[str, str]]) -> None:
    a, b = race([("a", "begin"), ("b", "begin"), *order])
    runs = [one.run for one in (a, b) if one.run is not None]
    assert len(runs) == 1 and runs[0].read
    assert isinstance((a if a.run is None else b).directory.find((P, "k"), None, P, None, 100.0), Remote)


def test_concurrent_starts_resolve_in_every_order() -> None:
    steps = [("a", "begin"), ("b", "begin"), ("a", "take"), ("b", "take"), ("a", "take"), ("b", "take")]
    for order in set(itertools.permutations(steps)):
        a, b = race(list(order))
        assert sum(one.run is not None for one in (a, b)) == 1


def test_records_of_all_peers_share_one_memory_limit() -> None:
    one = directory()
    joined(one, "a", opened("r"), yielded("r", 0, 1, b"x" * 5_000))
    one.lost("a", 0.0)
    joined(one, "c", opened("s"), yielded("s", 0, 1, b"x" * 4_000))
    one.evict_to_limit(6_000)
    check_invariants(one)
    kept = [record for each in (one._peers["c"], one._lost["a1"]) for record in each.records.values()]
    assert {record.opened.rid: record.lost is not None for record in kept} == {"r": True, "s": False}
    refused = find(one)
    assert isinstance(refused, NotContinuable) and "--stream-memory" in refused.why
