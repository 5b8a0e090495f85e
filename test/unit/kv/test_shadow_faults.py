"""Faults on the link from a source to a store: the link recovers, and corrupt KV is never found."""

from __future__ import annotations

import random
import time

import msgspec
import pytest

from kevlar_testing.fakes.shadow_transports import TRANSPORTS, WINDOW, make_world
from kevlar_testing.fakes.shadow_world import LAYOUT, sequence
from kevlar_testing.waiting import eventually
from sglang_kevlar.kv.replication import sender as sender_module
from sglang_kevlar.kv.replication.protocol import (
    AcceptMessage,
    AckMessage,
    ParcelMessage,
    RefuseMessage,
    ResyncMessage,
    Run,
)
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.kv.transport import mooncake as mooncake_module

pytestmark = pytest.mark.gate

encode = msgspec.msgpack.encode


@pytest.fixture(params=TRANSPORTS)
def world(request, tmp_path, monkeypatch):
    yield from make_world(request.param, tmp_path, monkeypatch)


def change(**changes):
    return lambda message, data: [encode(msgspec.structs.replace(message, **changes))]


PARCEL_FAULTS = {
    "garbage": lambda message, data: [random.randbytes(50)],
    "empty": lambda message, data: [b""],
    "not of the union": lambda message, data: [encode({"type": "parcels", "session": "x"})],
    "lost": lambda message, data: [],
    "of another session": change(session="another"),
    "a wrong checksum": lambda message, data: change(checksums=[each ^ 1 for each in message.checksums])(message, data),
    "fewer checksums": change(checksums=[]),
    "no blocks": change(keys=[], checksums=[], digests=[]),
    "no runs": change(runs=[]),
    "a run twice": lambda message, data: change(runs=message.runs * 2)(message, data),
    "an empty run": lambda message, data: change(runs=[*message.runs, Run(0, None, (None, None))])(message, data),
    "fewer tokens": lambda message, data: change(tokens=message.tokens[8:])(message, data),
    "other tokens": lambda message, data: change(tokens=message.tokens[:-1] + b"\xff")(message, data),
    "behind the window": change(offset=WINDOW - 1),
    "before the window": change(offset=-1),
    "other bytes": lambda message, data: change(offset=(message.offset + 1) % LAYOUT.block_bytes)(message, data),
}


# Over TCP the bytes travel with the parcel: see `test_parcel_with_a_wrong_payload_is_rejected`.
@pytest.mark.parametrize(
    ("world", "harm"),
    [
        (transport, harm)
        for transport in TRANSPORTS
        for harm in PARCEL_FAULTS
        if (transport, harm) != ("tcp", "other bytes")
    ],
    indirect=["world"],
)
def test_link_recovers_from_any_parcel_fault_and_no_corrupt_byte_is_found(world, monkeypatch, harm):
    monkeypatch.setattr(sender_module, "ACK_TIMEOUT_S", 1.0)
    store = world.store()
    proxy = world.proxy(store)
    source = world.source().to(proxy).linked()
    keys = sequence(1, 16)
    done = proxy.once(ParcelMessage, PARCEL_FAULTS[harm], after=3)
    eventually(lambda: source.offer(keys, b"request") and done.is_set())
    eventually(lambda: source.counters.resyncs == 1)
    assert store.has(keys) <= 16
    source.send(keys, b"request")
    assert store.has(keys) == 16 and store.live(keys[0]) == 1
    assert store.counters.rejected_frames >= 1 or harm == "lost"
    assert source.counters.linked and source.counters.resyncs == 1


PAYLOAD_FAULTS = {
    "nothing": lambda along, before: [],
    "too little": lambda along, before: [along[:-1]],
    "too much": lambda along, before: [along + b"x"],
    "twice": lambda along, before: [along, along],
    "of the parcel before": lambda along, before: [before],
}


@pytest.mark.parametrize("world", ["tcp"], indirect=True)
@pytest.mark.parametrize("harm", PAYLOAD_FAULTS)
def test_parcel_with_a_wrong_payload_is_rejected(world, harm):
    store = world.store()
    proxy = world.proxy(store)
    source = world.source().to(proxy).linked()
    keys = sequence(1, 16)
    seen: list[bytes] = []

    def harmed(along: bytes) -> list[bytes]:
        seen.append(along)
        return PAYLOAD_FAULTS[harm](along, seen[-2]) if len(seen) == 3 else [along]

    proxy.harm_along = harmed
    eventually(lambda: source.offer(keys, b"request") and source.counters.resyncs == 1)
    source.send(keys, b"request")
    assert store.has(keys) == 16 and store.counters.rejected_frames >= 1


@pytest.mark.parametrize("world", ["shm", "mooncake"], indirect=True)
def test_unexpected_payload_on_a_window_transport_is_rejected(world):
    store = world.store()
    peer = world.peer(store)
    assert isinstance(peer.ask(peer.hello), AcceptMessage)
    peer.raw(encode(peer.parcel(sequence(1, 1), 0)), b"x" * LAYOUT.block_bytes)
    assert isinstance(peer.hears(), ResyncMessage)
    assert len(store.store) == 0


def test_parcel_of_an_older_session_is_ignored(world):
    store = world.store()
    proxy = world.proxy(store)
    source = world.source().to(proxy).linked()
    source.send(sequence(1, 2))
    old = next(message for message in proxy.seen if isinstance(message, ParcelMessage))
    source.to(None)
    eventually(lambda: source.sender.link is None)
    source.to(proxy).linked()
    lies = msgspec.structs.replace(old, keys=[b"lie"] * len(old.keys))
    done = proxy.once(ParcelMessage, lambda message, data: [encode(lies), data])
    source.send(sequence(2, 4))
    assert done.is_set()
    assert store.counters.rejected_frames == 1 and source.counters.resyncs == 0
    assert store.has(sequence(2, 4)) == 4 and store.has([b"lie"]) == 0


def seconds_until_resyncs(source, target, resyncs):
    started = time.monotonic()
    source.to(target)
    while source.counters.resyncs < resyncs:
        assert time.monotonic() < started + 30, "the sender has stopped retrying"
        source.offer(sequence(1, 4))
        time.sleep(0.002)
    return time.monotonic() - started


def test_repeated_session_failures_are_retried_with_backoff(world, monkeypatch):
    monkeypatch.setattr(sender_module, "RESYNC_BACKOFF_S", 0.2)
    store = world.store()
    proxy = world.proxy(store)
    source = world.source()
    harm = PARCEL_FAULTS["a wrong checksum"]
    proxy.harm = lambda message, data: harm(message, data) if isinstance(message, ParcelMessage) else [data]
    # The first retry is immediate.
    assert seconds_until_resyncs(source, proxy, 5) >= 3 * 0.2
    assert store.has(sequence(1, 4)) == 0
    proxy.harm = lambda message, data: [data]
    source.send(sequence(1, 4))
    assert store.has(sequence(1, 4)) == 4


@pytest.mark.parametrize("world", ["mooncake"], indirect=True)
def test_late_write_of_an_older_session_is_detected_in_the_reused_window(world):
    """A one-sided write in progress cannot be cancelled."""
    store = world.store()
    old, between, new = [world.peer(store) for _ in range(3)]
    for peer in (old, between, new):
        assert isinstance(peer.ask(peer.hello), AcceptMessage)
    parcel = new.parcel(sequence(1, 3), 0)
    assert old.window._address == new.window._address
    old.parcel(sequence(2, 3), 0)
    answer = new.ask(parcel)
    assert isinstance(answer, ResyncMessage) and "checksum" in answer.reason
    assert store.has(sequence(1, 3)) == store.has(sequence(2, 3)) == 0
    assert isinstance(new.ask(new.hello), AcceptMessage)
    assert isinstance(new.ask(new.parcel(sequence(1, 3), 0)), AckMessage)
    assert store.has(sequence(1, 3)) == 3


@pytest.mark.parametrize("world", ["mooncake"], indirect=True)
@pytest.mark.parametrize("harm", ["refused by the target", "of no such target"])
def test_failed_write_ends_the_session_and_the_next_one_recovers(world, harm):
    store = world.store()
    source = world.source()
    source.to(store).linked()
    outgoing = source.sender._window
    if harm == "refused by the target":
        outgoing._address -= 1 << 40
    else:
        outgoing._target = "127.0.0.1:1"
    keys = sequence(1, 16)
    eventually(lambda: source.offer(keys, b"request") and source.counters.resyncs == 1)
    source.send(keys, b"request")
    assert store.has(keys) == 16 and store.counters.rejected_frames == 0
    assert source.counters.resyncs == 1 and source.sender._staged == 0


@pytest.mark.parametrize("world", ["mooncake"], indirect=True)
def test_repeated_write_failures_are_retried_with_backoff(world, monkeypatch):
    monkeypatch.setattr(sender_module, "RECONNECT_DELAY_S", 0.2)

    def fail(*_):
        raise TransportError("no route")

    store, source = world.store(), world.source()
    with monkeypatch.context() as patch:
        patch.setattr(mooncake_module.OutgoingWindow, "push", fail)
        assert seconds_until_resyncs(source, store, 4) >= 3 * 0.2
    assert source.slowest < 0.1
    source.send(sequence(1, 4))
    assert store.has(sequence(1, 4)) == 4


def test_a_source_with_another_transport_is_refused(world):
    store = world.store()
    peer = world.peer(store)
    for name in {*TRANSPORTS, "", "x" * 1000} - {world.transport_name}:
        answer = peer.ask(msgspec.structs.replace(peer.hello, transport=name))
        assert isinstance(answer, RefuseMessage) and "does not accept" in answer.reason
    assert isinstance(peer.ask(peer.hello), AcceptMessage)
