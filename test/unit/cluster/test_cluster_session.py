"""Both ends of a session, without sockets: refused joins, what ends a session, and the bounds."""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kevlar_testing.fakes.cluster_world import READY, SAME
from sglang_kevlar.cluster.protocol import (
    BeatMessage,
    FromGroup,
    Identity,
    JoinMessage,
    LeaveMessage,
    OutputsMessage,
    OverMessage,
    RefusedMessage,
    RequestsMessage,
    StateMessage,
    WelcomeMessage,
)
from sglang_kevlar.cluster.sessions import group_session
from sglang_kevlar.cluster.sessions import link as session_module
from sglang_kevlar.cluster.sessions.frontend_session import MAX_GROUPS, Sessions
from sglang_kevlar.cluster.sessions.group_session import BACKOFF_CAP_S, CONNECT_TIMEOUT_S, JOIN_TIMEOUT_S, GroupSession
from sglang_kevlar.cluster.sessions.link import (
    BacklogFullError,
    Dial,
    Effect,
    Ended,
    HangUp,
    Joined,
    Link,
    NotJoined,
    Send,
    Suspect,
    Trusted,
)

LEASE = 2.0
_E = TypeVar("_E")


def of(kind: type[_E], effects: list[Effect]) -> list[_E]:
    return [effect for effect in effects if isinstance(effect, kind)]


def sent(kind: type[_E], effects: list[Effect]) -> list[_E]:
    return [effect.message for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)]


def join(session: str = "i-1", name: str = "g", instance: str = "i", **changes: Any) -> JoinMessage:
    identity = Identity(name=name, host="h1", instance=instance)
    configuration = msgspec.structs.replace(SAME, **changes)
    return JoinMessage(session=session, identity=identity, configuration=configuration, state=READY)


def table() -> Sessions:
    return Sessions("f", SAME, LEASE)


def joined() -> Sessions:
    sessions = table()
    effects = sessions.on_message(b"A", join(), 0.0)
    assert sent(WelcomeMessage, effects)[0].lease == LEASE and of(Joined, effects)
    return sessions


def refusal(effects: list[Effect]) -> RefusedMessage:
    (refused,) = sent(RefusedMessage, effects)
    assert of(HangUp, effects) and not of(Joined, effects)
    return refused


# Refused joins.


def test_refusal_of_a_mismatched_group_lists_each_difference_with_both_values() -> None:
    refused = refusal(table().on_message(b"A", join(dtype="bfloat16", tp=2, other={"seed": "1"}), 0.0))
    assert "dtype: 'float32' here, 'bfloat16' there" in refused.reason
    assert "tp: 1 here, 2 there" in refused.reason
    assert "seed: not set here, '1' there" in refused.reason
    assert "random_seed: '7' here, not set there" in refused.reason
    assert "model" not in refused.reason
    assert refused.retry_s is None


def test_group_of_another_version_may_join_if_all_else_matches() -> None:
    upgrading = Sessions("f", SAME, LEASE, identity=Identity(name="f", host="h", instance="i"))
    refused = refusal(upgrading.on_message(b"A", join(version="9.9.0", dtype="bfloat16", upstream="0.6"), 0.0))
    assert "dtype" in refused.reason and "upstream" in refused.reason and "'9.9.0'" not in refused.reason
    (entered,) = of(Joined, upgrading.on_message(b"A", join(version="9.9.0"), 0.0))
    assert entered.version == "9.9.0"


def join_as(kind: Any, **changes: Any) -> JoinMessage:
    return msgspec.structs.replace(join(**changes), identity=Identity(kind=kind, name="g", host="h", instance="i"))


def test_the_flags_and_not_the_release_decide_whether_frontends_are_peers() -> None:
    newer = msgspec.structs.replace(SAME, version="9.9.0")
    sessions = Sessions("f", newer, LEASE, identity=Identity(name="f", host="h", instance="j"))
    other_dtype = join_as("frontend", dtype="bfloat16")
    assert "dtype" in refusal(sessions.on_message(b"A", other_dtype, 0.0)).reason
    assert of(Joined, sessions.on_message(b"A", join_as("frontend"), 0.0))


def test_node_of_another_version_is_refused() -> None:
    sessions = Sessions("f", SAME, LEASE, takes="node")
    assert "'9.9.0'" in refusal(sessions.on_message(b"A", join_as("node", version="9.9.0"), 0.0)).reason


def test_name_is_taken_while_its_session_is_open() -> None:
    sessions = joined()
    refused = refusal(sessions.on_message(b"B", join("j-1", instance="j"), 0.0))
    assert "a group named g has already joined from host h1" in refused.reason and refused.retry_s
    assert [end.session for end in sessions] == ["i-1"]
    assert [ended.kind for ended in of(Ended, sessions.on_closed(b"A", "gone", 0.1))] == ["closed"]
    assert of(Joined, sessions.on_message(b"B", join("j-1", instance="j"), 0.2))


def test_joins_beyond_the_group_limit_are_refused() -> None:
    sessions = table()
    for number in range(MAX_GROUPS):
        assert of(Joined, sessions.on_message(b"%d" % number, join(f"i{number}", f"g{number}", f"i{number}"), 0.0))
    assert "groups is reached" in refusal(sessions.on_message(b"x", join("j-1", "one-more", "j"), 0.0)).reason


def test_closing_frontend_notifies_all_groups_and_refuses_joins() -> None:
    sessions = joined()
    effects = sessions.close("it shuts down", 5.0, 1.0)
    assert [leave.reason for leave in sent(LeaveMessage, effects)] == ["it shuts down"]
    assert [ended.kind for ended in of(Ended, effects)] == ["left"]
    refused = refusal(sessions.on_message(b"B", join("j-1"), 1.0))
    assert (refused.reason, refused.retry_s) == ("it shuts down", 5.0)


# What ends a session, at the frontend's end.


@pytest.mark.parametrize(
    ("message", "why"),
    [
        (OutputsMessage(session="i-1", number=1, epoch=1, payload=b""), "received message 1, but expected message 0"),
        (BeatMessage(session="i-1", number=1, seen=0), "1 messages were sent, but 0 arrived"),
        (BeatMessage(session="i-1", number=0, seen=1), "the peer acknowledges 1 messages; 0 were sent"),
        (OutputsMessage(session="i-2", number=0, epoch=1, payload=b""), "session i-2 on the connection of i-1"),
        (join(), "a second join"),
        (StateMessage(session="i-1", number=0, state=msgspec.structs.replace(READY, epoch=0)), "epoch 0 came after 1"),
    ],
)
def test_protocol_violation_ends_the_session(message: FromGroup, why: str) -> None:
    sessions = joined()
    effects = sessions.on_message(b"A", message, 1.0)
    (ended,) = of(Ended, effects)
    assert ended.kind == "protocol" and why in ended.reason and ended.since == 1.0
    assert sent(OverMessage, effects) and of(HangUp, effects)
    assert not sessions.tick(2.0) and len(sessions) == 0
    assert not sessions.requests("i-1", 1, b"x", 2.0) and not sessions.on_closed(b"A", "gone", 2.0)


def test_silent_peer_is_suspect_at_half_the_lease_and_lost_after_it() -> None:
    sessions, now, seen = joined(), 0.0, list[tuple[float, Effect]]()
    while not any(isinstance(event, Ended) for _, event in seen):
        now += 0.05
        seen += [(now, event) for event in sessions.tick(now) if isinstance(event, Suspect | Ended)]
        assert now < 10
    (suspected, _), (ended_at, ended) = seen
    assert suspected == pytest.approx(LEASE / 2, abs=0.15) and ended_at == pytest.approx(LEASE, abs=0.15)
    assert isinstance(ended, Ended) and ended.kind == "silent" and ended.since == 0.0


def test_one_message_clears_suspicion() -> None:
    sessions = joined()
    assert of(Suspect, [effect for i in range(24) for effect in sessions.tick(i * 0.05)])
    assert of(Trusted, sessions.on_message(b"A", BeatMessage(session="i-1", number=0, seen=0), 1.2))
    assert not of(Ended, [effect for i in range(24) for effect in sessions.tick(1.2 + i * 0.05)])


def test_unacknowledged_messages_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_module, "MAX_UNACKED_MESSAGES", 10)
    sessions = joined()
    for _ in range(10):
        assert len(sent(RequestsMessage, sessions.requests("i-1", 1, b"x", 0.0))) == 1
    sessions.on_message(b"A", BeatMessage(session="i-1", number=0, seen=3), 0.0)
    for _ in range(3):
        assert sent(RequestsMessage, sessions.requests("i-1", 1, b"x", 0.0))
    effects = sessions.requests("i-1", 1, b"x", 0.0)
    assert not sent(RequestsMessage, effects) and [ended.kind for ended in of(Ended, effects)] == ["unread"]


def test_leave_follows_all_earlier_messages() -> None:
    sessions = joined()
    assert [
        e.kind for e in of(Ended, sessions.on_message(b"A", LeaveMessage(session="i-1", number=1, reason="bye"), 0.0))
    ] == ["protocol"]
    sessions = joined()
    (ended,) = of(Ended, sessions.on_message(b"A", LeaveMessage(session="i-1", number=0, reason="bye"), 0.0))
    assert (ended.kind, ended.reason) == ("left", "bye")


def test_outputs_of_an_ended_epoch_are_dropped() -> None:
    sessions = joined()
    down = msgspec.structs.replace(READY, phase="down")
    assert of(StateMessage, sessions.on_message(b"A", StateMessage(session="i-1", number=0, state=down), 0.0))
    late = sessions.on_message(b"A", OutputsMessage(session="i-1", number=1, epoch=1, payload=b"x"), 0.0)
    assert not of(OutputsMessage, late) and not of(Ended, late)


# At the group's end.


def group(now: float = 0.0) -> GroupSession:
    return GroupSession(Identity(name="g", host="h1", instance="i"), SAME, READY, now)


def admitted() -> GroupSession:
    end = group()
    assert end.tick(0.0) == [Dial()]
    (request,) = sent(JoinMessage, end.on_connected(0.1))
    effects = end.on_message(WelcomeMessage(session=request.session, frontend="f", lease=LEASE), 0.2)
    assert of(WelcomeMessage, effects) and sent(StateMessage, effects)[0].number == 0
    return end


def test_group_retries_after_a_permanent_refusal() -> None:
    end = group()
    end.tick(0.0)
    (request,) = sent(JoinMessage, end.on_connected(0.1))
    effects = end.on_message(RefusedMessage(session=request.session, reason="other model"), 0.2)
    assert of(NotJoined, effects) == [NotJoined("other model", None)] and of(HangUp, effects)
    assert not end.tick(group_session.RETRY_AFTER_REFUSAL_S) and end.tick(
        0.3 + group_session.RETRY_AFTER_REFUSAL_S
    ) == [Dial()]


def test_connection_attempts_back_off_up_to_a_cap() -> None:
    end, now, waits = group(), 0.0, list[float]()
    for _ in range(12):
        while end.phase == "apart":
            now += 0.05
            effects = end.tick(now)
        assert effects == [Dial()]
        (failed,) = of(NotJoined, end.on_closed("cannot connect", now))
        waits.append(failed.retry_s or 0.0)
    assert waits == sorted(waits) and waits[0] < 0.2 and waits[-1] == BACKOFF_CAP_S


def test_join_times_out_on_a_silent_frontend(monkeypatch: pytest.MonkeyPatch) -> None:
    end, now = group(), 0.0
    end.tick(now)
    failed = list[NotJoined]()
    while not failed:
        now += 0.05
        failed = of(NotJoined, end.tick(now))
    assert "no connection" in failed[0].reason and now == pytest.approx(CONNECT_TIMEOUT_S, abs=0.2)
    while end.phase == "apart":
        now += 0.05
        end.tick(now)
    end.on_connected(now)
    began, failed = now, []
    while not failed:
        now += 0.05
        failed = of(NotJoined, end.tick(now))
    assert "no reply" in failed[0].reason and now - began == pytest.approx(JOIN_TIMEOUT_S, abs=0.2)


def test_chunked_request_is_reassembled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_session, "MAX_WHOLE_BYTES", 5)
    end = admitted()

    def arrive(number: int, epoch: int, payload: bytes, more: bool) -> list[Effect]:
        part = RequestsMessage(session=end.session, number=number, epoch=epoch, payload=payload, more=more)
        return end.on_message(part, 2.0)

    assert not of(RequestsMessage, arrive(0, 1, b"ab", True)) and not of(RequestsMessage, arrive(1, 1, b"cd", True))
    assert [event.payload for event in of(RequestsMessage, arrive(2, 1, b"e", False))] == [b"abcde"]
    assert not of(RequestsMessage, arrive(3, 1, b"lost", True))
    end.change_state(msgspec.structs.replace(READY, epoch=2), 2.0)
    assert [event.payload for event in of(RequestsMessage, arrive(4, 2, b"new", False))] == [b"new"]
    arrive(5, 2, b"123", True)
    assert "more than 5 bytes" in of(Ended, arrive(6, 2, b"456", True))[0].reason


def test_nothing_is_sent_or_accepted_between_sessions() -> None:
    end = admitted()
    session = end.session
    (ended,) = of(Ended, end.on_message(OverMessage(session=session, reason="fenced"), 1.0))
    assert (ended.kind, ended.reason) == ("over", "fenced")
    assert not end.outputs(1, b"x", 1.0) and not end.change_state(READY, 1.0)
    assert not end.on_message(RequestsMessage(session=session, number=0, epoch=1, payload=b"x"), 1.0)
    assert not end.on_closed("late", 1.0)
    while end.phase == "apart":
        end.tick(end._retry_at)
    (again,) = sent(JoinMessage, end.on_connected(3.0))
    assert again.session != session


def test_oversized_payload_raises_and_keeps_the_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sglang_kevlar.cluster.protocol.MAX_PAYLOAD_BYTES", 10)
    with pytest.raises(ValueError, match="11 bytes cannot be sent"):
        admitted().outputs(1, b"x" * 11, 1.0)
    sessions = joined()
    with pytest.raises(ValueError, match="11 bytes cannot be sent"):
        sessions.requests("i-1", 1, b"x" * 11, 1.0)
    assert len(sessions) == 1


def test_long_causes_are_truncated_not_refused() -> None:
    end = admitted()
    (state,) = sent(StateMessage, end.change_state(msgspec.structs.replace(READY, cause="x" * 10_000), 1.0))
    assert len(state.state.cause) == 4096 and state.state.cause.endswith("...")


# Sequence numbers and acknowledgements.


@given(st.lists(st.tuples(st.integers(1, 50), st.integers(0, 5)), max_size=50))
def test_unacknowledged_bytes_are_bounded_and_counted(sends: list[tuple[int, int]]) -> None:
    link, sizes, seen = Link("s", LEASE, 0.0), list[int](), 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(session_module, "MAX_UNACKED_BYTES", 100)
        for size, taken in sends:
            try:
                link.number(size)
                sizes.append(size)
            except BacklogFullError:
                assert sum(sizes[seen:]) + size > 100
            seen = min(len(sizes), seen + taken)
            assert link.on_beat(BeatMessage(session="s", number=0, seen=seen)) is None
            assert link.unacked_bytes == sum(sizes[seen:]) <= 100
