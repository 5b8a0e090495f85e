"""Clients may receive an output only once every synced peer has it."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kevlar_testing.fakes.peer_messages import P, alone, dropped, ended, opened, yielded
from kevlar_testing.invariants import check_invariants
from kevlar_testing.steps import exponent
from sglang_kevlar.streams.peers.protocol import CompleteMessage
from sglang_kevlar.streams.peers.record_store import Source
from sglang_kevlar.streams.peers.replication import Replication


def joined(replication: Replication, name: str = "b") -> None:
    """A peer that has acknowledged its snapshot."""
    replication.acknowledged(name, len(replication.joined(name)))


def test_without_peers_everything_is_safe_immediately() -> None:
    replication = Replication()
    assert replication.publish(opened("r")) == 0 and replication.safe == 1 and replication.current == []


def test_outputs_wait_for_a_peer_once_it_has_its_snapshot() -> None:
    replication = Replication()
    replication.publish(opened("r"))
    first = replication.joined("b")
    assert first == [opened("r"), CompleteMessage()] and replication.current == []
    replication.publish(yielded("r", 0, 1))
    assert replication.safe == 2, "one that has only just come holds nothing up"
    replication.acknowledged("b", 2)
    assert replication.current == [], "the peer lacks some of what clients received"
    position = replication.publish(yielded("r", 1, 2))
    assert replication.safe == position, "but from now on it is waited for"
    replication.acknowledged("b", 4)
    assert replication.safe == position + 1 and replication.current == ["b"]
    check_invariants(replication)


def test_outputs_wait_for_the_slowest_peer_until_it_leaves() -> None:
    replication = Replication()
    joined(replication, "b")
    joined(replication, "c")
    position = replication.publish(opened("r"))
    replication.acknowledged("b", 2)
    assert replication.safe == position
    replication.left("c")
    assert replication.safe == position + 1 and replication.current == ["b"]
    replication.left("b")
    replication.left("b")
    assert replication.publish(yielded("r", 0, 1)) + 1 == replication.safe


def test_acknowledging_more_than_was_sent_is_an_error() -> None:
    replication = Replication()
    joined(replication)
    with pytest.raises(ValueError, match="acknowledges 2 records of 1"):
        replication.acknowledged("b", 2)


def test_lagging_peer_is_too_slow_but_a_large_snapshot_is_not_lag() -> None:
    replication = Replication(max_behind=10_000)
    replication.publish(opened("large"))
    replication.publish(yielded("large", 0, 1, b"x" * 50_000))
    replication.joined("b")
    assert replication.too_slow() == [], "what was there before is no fault of it"
    replication.publish(opened("r"))
    for number in range(5):
        replication.publish(yielded("r", number, number, b"x" * 2_000))
    assert replication.too_slow() == ["b"]
    replication.acknowledged("b", 7)
    assert replication.too_slow() == []
    check_invariants(replication)


def test_dropped_stream_is_not_in_the_snapshot() -> None:
    replication = Replication()
    for record in (opened("r"), yielded("r", 0, 1), ended("r"), dropped("r")):
        replication.publish(record)
        check_invariants(replication)
    assert replication.joined("b") == [CompleteMessage()] and replication.bytes == 0


def test_snapshot_has_only_the_name_of_an_unrecorded_stream() -> None:
    replication = Replication()
    replication.publish(opened("r", body=b"x" * 10_000))
    replication.publish(yielded("r", 0, 1, b"x" * 10_000))
    replication.publish(alone("r"))
    check_invariants(replication)
    assert replication.bytes < 2_000
    first, second, _ = replication.joined("b")
    assert first.rid == "r" and not first.request.body and second == alone("r")
    replication.publish(ended("r"))
    check_invariants(replication)
    replication.publish(dropped("r"))
    assert replication.bytes == 0


def test_largest_stream_stops_replicating_first() -> None:
    replication = Replication()
    for rid, size in (("small", 100), ("large", 5_000), ("middle", 3_000)):
        replication.publish(opened(rid))
        replication.publish(yielded(rid, 0, 1, b"x" * size))
    assert replication.largest(100_000) is None
    assert replication.largest(9_000) == (P, "large")
    replication.publish(alone("large"))
    assert replication.largest(6_000) is None and replication.largest(5_000) == (P, "middle")
    replication.publish(alone("middle"))
    replication.publish(alone("small"))
    assert replication.largest(0) is None, "there is nothing left that would help"


@pytest.mark.parametrize("full", [False, True])
def test_cost_per_token_is_independent_of_the_record_size(full) -> None:
    def token(requests: int):
        replication = Replication()
        for number in range(requests):
            replication.publish(opened(str(number)))
            replication.publish(alone(str(number)) if full else yielded(str(number), 0, 1))

        def work() -> None:
            replication.publish(ended("0") if full else yielded("0", 1, 2))
            assert replication.largest(0 if full else 1 << 30) is None

        return work

    assert exponent(token, 100, 10_000) < 0.1


def test_finding_the_largest_stream_does_not_scan_its_tokens() -> None:
    def search(tokens: int):
        replication = Replication()
        replication.publish(opened("r"))
        for number in range(tokens):
            replication.publish(yielded("r", number, number))
        return lambda: replication.largest(0)

    assert exponent(search, 100, 10_000) < 0.1


steps = st.lists(
    st.one_of(
        st.tuples(st.just("yield"), st.integers(0, 2)),
        st.tuples(st.just("alone"), st.integers(0, 2)),
        st.tuples(st.just("drop"), st.integers(0, 2)),
        st.tuples(st.just("take"), st.sampled_from("bc"), st.integers(1, 5)),
        st.tuples(st.just("join"), st.sampled_from("bc")),
        st.tuples(st.just("leave"), st.sampled_from("bc")),
    ),
    max_size=60,
)


@settings(max_examples=60, deadline=None)
@given(steps)
def test_safe_records_are_at_every_current_peer(steps) -> None:
    replication = Replication()
    sources: dict[str, Source] = {}
    arriving: dict[str, list] = {}
    taken: dict[str, int] = {}
    outputs: dict[int, int] = {}
    gone_alone: set[int] = set()
    told: dict[int, int] = {}
    positions: list[tuple[int, int, int]] = []

    def publish(record) -> int:
        position = replication.publish(record)
        for messages in arriving.values():
            messages.append(record)
        return position

    for step in steps:
        if step[0] == "yield":
            number = step[1]
            if number not in outputs:
                outputs[number] = 0
                publish(opened(f"r{number}"))
            if number not in gone_alone:
                outputs[number] += 1
                position = publish(yielded(f"r{number}", outputs[number] - 1, outputs[number]))
                positions.append((position, number, outputs[number]))
        elif step[0] == "alone" and step[1] in outputs and step[1] not in gone_alone:
            gone_alone.add(step[1])
            publish(alone(f"r{step[1]}"))
        elif step[0] == "drop" and step[1] in outputs:
            publish(dropped(f"r{step[1]}"))
            del outputs[step[1]]
            gone_alone.discard(step[1])
            told.pop(step[1], None)
            positions = [each for each in positions if each[1] != step[1]]
        elif step[0] == "join":
            sources[step[1]], taken[step[1]] = Source("a", "a1"), 0
            arriving[step[1]] = list(replication.joined(step[1]))
        elif step[0] == "leave" and step[1] in sources:
            replication.left(step[1])
            del sources[step[1]], arriving[step[1]]
        elif step[0] == "take" and step[1] in sources:
            for _ in range(min(step[2], len(arriving[step[1]]))):
                sources[step[1]].apply(arriving[step[1]].pop(0))
                taken[step[1]] += 1
            replication.acknowledged(step[1], taken[step[1]])
        check_invariants(replication)
        for position, number, count in positions:
            if position < replication.safe:
                told[number] = max(told.get(number, 0), count)
        for name in replication.current:
            for number, count in told.items():
                record = sources[name].records.get((P, f"r{number}"))
                assert record is not None and (record.lost is not None or record.offset >= count)
