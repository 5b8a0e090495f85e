"""KV replication from rank to rank over real sockets and windows: what arrives, and which sources are accepted."""

from __future__ import annotations

import os
import random
import threading
import time
from unittest import mock

import msgspec
import pytest

from kevlar_testing.fakes.shadow_transports import TRANSPORTS, WINDOW, make_world
from kevlar_testing.fakes.shadow_world import LAYOUT, TOKENS, sequence
from kevlar_testing.waiting import eventually
from sglang_kevlar.kv.replication import link_state
from sglang_kevlar.kv.replication import sender as sender_module
from sglang_kevlar.kv.replication import server as server_module
from sglang_kevlar.kv.replication.protocol import (
    AcceptMessage,
    AckMessage,
    EndedMessage,
    ForgetMessage,
    ParcelMessage,
    RefuseMessage,
    ResyncMessage,
)

pytestmark = pytest.mark.gate


@pytest.fixture(params=TRANSPORTS)
def world(request, tmp_path, monkeypatch):
    yield from make_world(request.param, tmp_path, monkeypatch)


# -- what arrives


def test_blocks_arrive_intact_and_shared_blocks_are_sent_once(world):
    store, source = world.store(), world.source()
    source.to(store).linked()
    assert not [name for name in os.listdir("/dev/shm") if world.launch in name], "a container has little space there"
    one, other = sequence(1, 20, shared=6), sequence(2, 12, shared=6)
    source.send(one).send(other, b"request")
    assert store.has(one) == 20 and store.has(other) == 12
    assert source.counters.sent_bytes == (20 + 6) * LAYOUT.block_bytes
    assert source.counters.shadowed_tokens == source.counters.sent_tokens == 26 * LAYOUT.block_tokens
    assert (source.counters.to, source.counters.linked, source.counters.resyncs) == (("9", 1), True, 0)
    assert store.counters.rejected_frames == 0
    eventually(lambda: store.counters.store_tokens == 26 * LAYOUT.block_tokens)
    assert [store.live(other[block]) for block in (0, 5, 11)] == [1, 1, 1] and store.live(one[19]) == 0
    source.sender.ended(b"request")
    eventually(lambda: store.live(other[0]) == 0)


def test_a_large_parcel_is_acknowledged_before_the_store_takes_the_next(world, monkeypatch):
    """Otherwise the source waits until the store has emptied the window, and then the store waits for the source."""
    monkeypatch.setattr(server_module, "ACKNOWLEDGE_BYTES", LAYOUT.block_bytes)
    store, source = world.store(), world.source()
    source.to(store).linked()
    (session,), put, acknowledged = store.server._sessions.values(), store.store.put, []

    def put_when_parcels_wait(*arguments):
        eventually(lambda: source.sender._sent_sequence >= 3)
        acknowledged.append(session.acknowledgements)
        return put(*arguments)

    monkeypatch.setattr(store.store, "put", put_when_parcels_wait)
    source.send(sequence(1, 20))
    assert acknowledged[0] == 0 < acknowledged[2]


@pytest.mark.parametrize(("window_blocks", "parcels"), [(1000, 1), (4 * 16, 3)])
def test_the_new_blocks_of_a_batch_share_parcels(world, monkeypatch, window_blocks, parcels):
    """A parcel takes a quarter of the window at most."""
    monkeypatch.setattr(sender_module, "WINDOW_BYTES", window_blocks * LAYOUT.block_bytes)
    store = world.store()
    proxy = world.proxy(store)
    source = world.source().to(proxy).linked()
    batch = [sequence(number, 1 + number % 3) for number in range(1, 21)]
    source.queue(source.sender.link, [(keys, 0, len(keys), b"%d" % at) for at, keys in enumerate(batch)])
    eventually(lambda: source.counters.shadowed_tokens == sum(map(len, batch)) * TOKENS)
    assert all(store.has(keys) == len(keys) and store.live(keys[-1]) == 1 for keys in batch)
    assert sum(isinstance(message, ParcelMessage) for message in proxy.seen) == parcels

    with monkeypatch.context() as patch:  # the thread finds all ends at once
        patch.setattr(source.sender, "_drain_queue", lambda: None)
        for at in range(len(batch)):
            source.sender.ended(b"%d" % at)
    eventually(lambda: not store.store.running())
    assert sum(isinstance(message, EndedMessage) for message in proxy.seen) <= 2


def test_flush_empties_the_store_and_later_blocks_are_stored(world):
    store, source = world.store(), world.source()
    old, new = sequence(1, 6), sequence(2, 6)
    source.to(store).linked().send(old, b"request")
    source.sender.flushed()
    source.send(new)
    assert store.has(old) == 0 and store.has(new) == 6
    source.send(old)
    assert store.has(old) == 6
    assert source.counters.resyncs == store.counters.rejected_frames == 0


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_flush_frees_the_senders_keys_on_another_thread(world, is_restarted):
    """The target's own flush may restart the link first, while finished sequences still refer to the old link."""
    freed_by, batch = [], sender_module.FREED_KEYS

    class Key(bytes):
        def __del__(self):
            freed_by.append(threading.get_ident())

    store, source = world.store(), world.source()
    link = source.to(store).linked().send(sequence(1, 6)).sender.link
    link.known.update({Key(b"%d" % number) for number in range(3 * batch)})
    if is_restarted:
        store.store.clear()
    else:
        source.sender.flushed()
    eventually(lambda: len(freed_by) == 3 * batch)
    assert not link.known and freed_by.count(threading.get_ident()) <= batch


def test_the_targets_own_flush_restarts_only_a_source_that_relies_on_a_block(world):
    """A restart would cost the next requests their first checkpoint."""
    store, source = world.store(), world.source()
    source.to(store).linked().send(sequence(1, 6))
    source.sender.flushed()
    eventually(lambda: store.has(sequence(1, 6)) == 0)
    store.store.clear()
    source.send(sequence(2, 6)).send(sequence(3, 6))
    assert store.has(sequence(2, 6)) == 6 and source.counters.resyncs == 0
    store.store.clear()
    eventually(lambda: source.counters.resyncs == 1)


def test_bandwidth_limit_is_enforced(world):
    store, source = world.store(), world.source(bandwidth=40 * LAYOUT.block_bytes)
    source.to(store).linked()
    started = time.monotonic()
    source.send(sequence(1, 20))
    # The sender waits for the bandwidth of every parcel except the last, which has two blocks.
    assert time.monotonic() - started >= 18 / 40
    assert store.has(sequence(1, 20)) == 20


def test_a_saturated_link_reports_its_speed_until_the_target_changes(world, monkeypatch):
    monkeypatch.setattr(link_state, "MIN_SATURATED_S", 1e-9)
    store, source = world.store(), world.source()
    keys = sequence(1, 40)
    source.to(store).linked().send(keys[:1])
    assert source.counters.link_bytes_per_s == 0
    # Five windows in one export: KV still waits when the first acknowledgement arrives.
    source.queue(source.sender.link, [(keys, 1, 40, None)])
    eventually(lambda: source.counters.link_bytes_per_s > 0)
    source.to(None)
    eventually(lambda: source.counters.link_bytes_per_s == 0)


def test_source_may_be_idle_for_longer_than_the_ack_timeout(world, monkeypatch):
    monkeypatch.setattr(sender_module, "ACK_TIMEOUT_S", 0.3)
    store, source = world.store(), world.source()
    source.to(store).linked().send(sequence(1, 2))
    time.sleep(0.5)
    source.send(sequence(2, 2))
    assert source.counters.resyncs == 0 and source.windows == 1
    assert store.has(sequence(1, 2)) == 2


def test_blocks_that_the_target_already_holds_are_not_resent(world):
    store, first = world.store(), world.source(group=0)
    keys = sequence(1, 10)
    first.to(store).linked().send(keys[:6])
    first.to(None)
    eventually(lambda: first.sender.link is None)
    first.to(store).linked().send(keys)
    assert first.counters.sent_tokens == 10 * TOKENS and store.has(keys) == 10
    other = world.source(group=1).to(store).linked()
    other.send(keys, b"request")
    assert other.counters.sent_tokens == 0
    # The source is notified when blocks that were reported to it are dropped.
    store.store.memory[store.store._index.get(keys[3]).slot, 0] ^= 1
    assert store.has(keys) == 3
    eventually(lambda: other.sender.link.missing(keys, 0) == 3)
    other.send(keys, b"request")
    assert other.counters.sent_tokens == 7 * TOKENS and store.has(keys) == 10


def test_source_resends_the_blocks_that_the_target_did_not_report(world, monkeypatch):
    monkeypatch.setattr(server_module, "MAX_REPORTED_KEYS", 4)
    store, first, other = world.store(), world.source(group=0), world.source(group=1)
    keys = sequence(1, 10)
    first.to(store).linked().send(keys)
    other.to(store).linked().send(keys)
    assert store.has(keys) == 10 and other.counters.linked and other.counters.resyncs == 0
    assert other.counters.sent_tokens >= 6 * TOKENS


# -- a store that is slow, stopped, or somewhere else


def test_stopped_store_never_blocks_the_scheduler_and_memory_stays_bounded(world, monkeypatch):
    monkeypatch.setattr(sender_module, "ACK_TIMEOUT_S", 0.4)
    store, source = world.store(start=False), world.source()
    source.to(store)
    keys = sequence(1, 60)
    for _ in range(20):
        assert not source.offer(keys), "it has not even accepted"
    assert source.sender.free_blocks() == 0 and source.sender.waiting_tokens == 0
    store.start()
    source.linked()
    with store.store._lock:  # the store stalls mid-transfer
        for turn in range(600):
            source.offer(keys)
            source.end(b"%d" % turn)
            time.sleep(0.001)
        eventually(lambda: source.counters.resyncs >= 1)
        assert len(world.windows()) <= 2, "the store has one, and the source the next"
        assert source.sender._staged <= WINDOW
        assert len(source.sender._queue) < 1000
    assert source.most_staged <= WINDOW
    assert source.slowest < 0.1
    source.send(keys)
    assert store.has(keys) == 60
    assert source.counters.linked


def test_sender_resyncs_and_stops_when_the_target_does_not_read(world, monkeypatch):
    monkeypatch.setattr(sender_module, "MAX_ENDS_PER_MESSAGE", 1)
    store, source = world.store(), world.source()
    keys = sequence(1, 2)
    source.to(store).linked().send(keys, b"request")
    with store.store._lock:
        for turn in range(60_000):
            source.end(b"%d" % turn)
        eventually(lambda: source.counters.resyncs >= 1 and not source.sender._queue)
        started = time.monotonic()
        source.sender.stop()
        assert time.monotonic() - started < 2


def test_target_can_change_in_the_middle_of_a_transfer(world):
    first, second = world.store("first"), world.store("second")
    source = world.source().to(first).linked()
    keys = sequence(1, 40)
    with first.store._lock:
        eventually(lambda: source.offer(keys) or source.sender.waiting_tokens >= 8 * LAYOUT.block_tokens)
        link = source.sender.link
        source.to(second, epoch=2)
        eventually(lambda: source.sender.link not in (None, link))
        source.send(keys)
    assert second.has(keys) == 40
    assert source.counters.to == ("9", 2)
    assert source.counters.resyncs == 0
    # Only completely sent blocks are stored, and they are intact.
    assert first.has(keys) < 40
    source.to(None)
    eventually(lambda: source.counters.to is None and not source.counters.linked)
    assert source.sender.link is None and source.sender.free_blocks() == 0
    assert not source.offer(keys)


def test_refusing_target_is_retried_later(world, monkeypatch):
    monkeypatch.setattr(sender_module, "RECONNECT_DELAY_S", 0.2)
    store, source = world.store(), world.source(epoch=1)
    newer = world.peer(store, epoch=2)
    assert isinstance(newer.ask(newer.hello), AcceptMessage)
    source.to(store)
    eventually(lambda: source.windows >= 3)
    assert not source.counters.linked and source.sender.link is None
    assert store.counters.rejected_frames >= 2


@pytest.mark.parametrize("world", ["shm"], indirect=True)
def test_replication_starts_once_shared_memory_is_available(world, monkeypatch):
    monkeypatch.setattr(sender_module, "RECONNECT_DELAY_S", 0.2)

    def full(*_):
        raise OSError(12, "Cannot allocate memory")

    store, source = world.store(), world.source()
    with monkeypatch.context() as patch:
        patch.setattr(os, "ftruncate", full)
        source.to(store)
        eventually(lambda: source.windows >= 2)
        eventually(lambda: not world.windows())  # each attempt has a file for a moment
        assert source.sender.link is None
    source.linked().send(sequence(1, 3))
    assert store.has(sequence(1, 3)) == 3


def test_an_idle_sender_sleeps_until_its_heartbeat_and_wakes_for_new_kv(world, monkeypatch):
    monkeypatch.setattr(sender_module, "HEARTBEAT_INTERVAL_S", 3600.0)
    store = world.store()
    source = world.source().to(store).linked()
    monkeypatch.setattr(source.sender, "_step", step := mock.Mock(wraps=source.sender._step))
    time.sleep(20 * sender_module.POLL_INTERVAL_S)
    assert not step.called
    source.send(run := sequence(1, 2))
    assert step.called and store.has(run) == 2


# -- several sources


def test_session_of_a_silent_source_is_closed(world, monkeypatch):
    """The source may have crashed, or have another target by now."""
    monkeypatch.setattr(server_module, "SESSION_TIMEOUT_S", 0.3)
    monkeypatch.setattr(sender_module, "HEARTBEAT_INTERVAL_S", 1.0)
    store = world.store(capacity=8)
    silent = world.source(group=0).to(store).linked()
    run = sequence(1, 8)
    silent.send(run, b"request")
    assert store.live(run[7]) == 1
    eventually(lambda: not store.server._sessions)  # the session's window is closed too
    other = world.source(group=1).to(store).linked()
    other.send(sequence(2, 1))
    assert store.has(sequence(2, 1)) == 1 and store.live(run[0]) == 0
    eventually(lambda: silent.counters.resyncs)
    silent.send(run, b"request")  # the source was only slow
    eventually(lambda: store.live(run[0]) == 1)


def test_a_lost_source_keeps_only_the_share_of_its_requests_that_have_not_resumed(world, monkeypatch):
    monkeypatch.setattr(server_module, "LOST_AFTER_S", 0.5)
    monkeypatch.setattr(sender_module, "HEARTBEAT_INTERVAL_S", 0.05)
    store = world.store(capacity=40)
    lost, successor = (world.source(group=group).to(store).linked() for group in (0, 1))
    resumed, waiting, new = sequence(1, 10), sequence(2, 6), sequence(3, 34)
    lost.send(resumed, b"resumed").send(waiting, b"waiting")
    successor.send(new[:1], b"new")
    eventually(lambda: successor.sender.link.capacity == 20)
    lost.to(None)
    eventually(lambda: successor.sender.link.capacity == 40 - 16)
    assert store.has(resumed) == 10  # reads the blocks, as a promotion does
    eventually(lambda: successor.sender.link.capacity == 40 - 6)
    assert store.store.count(resumed) == 10, "a next turn finds them until their memory is needed"
    successor.send(new, b"new")
    assert [store.store.count(keys) for keys in (resumed, waiting, new)] == [0, 6, 34]


# -- which sources may open a session


def test_older_epoch_is_refused_while_a_newer_one_is_connected(world):
    store = world.store()
    newer, older = world.peer(store, epoch=5), world.peer(store, epoch=4)
    assert isinstance(newer.ask(newer.hello), AcceptMessage)
    keys = sequence(1, 2)
    assert newer.ask(newer.parcel(keys, 0)) == AckMessage(
        session=newer.session, number=0, sequence=0, gone=[], capacity=64
    )
    refused = older.ask(older.hello)
    assert isinstance(refused, RefuseMessage) and "epoch 5" in refused.reason
    assert isinstance(older.ask(older.parcel(sequence(2, 2), 0)), ResyncMessage)
    assert newer.ask(newer.parcel(keys[:1], 1)) == AckMessage(
        session=newer.session, number=1, sequence=1, gone=[], capacity=64
    )
    assert store.has(sequence(2, 2)) == 0 and store.counters.rejected_frames == 2
    # The same or a newer epoch replaces the session; other groups are unaffected.
    other = world.peer(store, group=1, epoch=1)
    again, newest = world.peer(store, epoch=5), world.peer(store, epoch=6)
    for peer in (other, again, newest):
        assert isinstance(peer.ask(peer.hello), AcceptMessage)
    again.say(again.parcel(keys, 0))
    assert isinstance(other.ask(other.parcel(keys, 0)), AckMessage)
    assert isinstance(newest.ask(newest.parcel(keys, 0)), AckMessage)
    assert isinstance(again.hears(), ResyncMessage), "its session is over"


def test_duplicate_hello_does_not_disturb_the_session(world):
    store = world.store()
    peer = world.peer(store)
    assert isinstance(peer.ask(peer.hello), AcceptMessage)
    peer.say(peer.hello)
    assert isinstance(peer.ask(peer.parcel(sequence(1, 1), 0)), AckMessage)
    assert store.has(sequence(1, 1)) == 1 and store.counters.rejected_frames == 1


@pytest.mark.parametrize("field", [field.name for field in msgspec.structs.fields(LAYOUT)])
def test_a_source_with_another_layout_is_refused(world, field):
    store = world.store()
    value = getattr(LAYOUT, field)
    wrong = {field: "secret"} if isinstance(value, dict) else value + {int: 1, list: [1], str: "x"}[type(value)]
    peer = world.peer(store)
    layout = msgspec.structs.replace(LAYOUT, **{field: wrong})
    answer = peer.ask(msgspec.structs.replace(peer.hello, layout=layout))
    assert isinstance(answer, RefuseMessage) and answer.session == peer.session
    assert field in answer.reason and "secret" not in answer.reason
    peer.say(peer.parcel(sequence(1, 1), 0))
    eventually(lambda: store.counters.rejected_frames == 2)
    assert len(store.store) == 0


@pytest.mark.parametrize("world", ["shm"], indirect=True)
@pytest.mark.parametrize(
    ("name", "size", "why"),
    [
        ("../../etc/passwd", 100, "not a window name"),
        ("/etc/passwd", 100, "not a window name"),
        ("/proc/0/fd/0/../x:kevlar-00000000-g0e1.window0.0", 100, "not a window name"),
        ("/proc/0/fd/0:kevlar-00000000-g0e1.window0.0\n", 100, "not a window name"),
        ("", 100, "not a window name"),
        ("/proc/0/fd/0:kevlar-00000000-g0e1.window0.0", 100, "cannot be opened"),
        (None, 4097, "smaller"),
        (None, 0, "smaller"),
        (None, -1, "smaller"),
        (None, 2**62, "smaller"),
    ],
)
def test_foreign_or_short_window_is_refused(world, name, size, why):
    store = world.store()
    peer = world.peer(store, size=4096)
    answer = peer.ask(
        msgspec.structs.replace(peer.hello, window=peer.hello.window if name is None else name, window_bytes=size)
    )
    assert isinstance(answer, RefuseMessage) and why in answer.reason
    assert store.counters.rejected_frames == 1
    assert isinstance(peer.ask(peer.hello), AcceptMessage), "and it may try again"


@pytest.mark.parametrize("world", ["shm"], indirect=True)
def test_another_file_under_the_number_of_a_window_is_refused(world):
    store = world.store()
    peer = world.peer(store)
    (world.directory / "secret").write_bytes(b"x" * 4096)
    with open(world.directory / "secret") as file:
        window = f"/proc/{os.getpid()}/fd/{file.fileno()}:{peer.session}"
        answer = peer.ask(msgspec.structs.replace(peer.hello, window=window))
    assert isinstance(answer, RefuseMessage) and "cannot be opened" in answer.reason


def test_invalid_messages_from_other_peers_do_not_disturb_replication(world):
    store = world.store()
    good, stranger = world.peer(store, group=0), world.peer(store, group=1)
    assert isinstance(good.ask(good.hello), AcceptMessage)
    dice = random.Random(1)
    valid = msgspec.msgpack.encode(stranger.parcel(sequence(2, 2), 0))
    for _ in range(200):
        stranger.raw(valid[: dice.randrange(len(valid))])
        stranger.raw(*[dice.randbytes(dice.randrange(5)) for _ in range(dice.randrange(1, 4))])
    stranger.say(EndedMessage(session=stranger.session, sequence=0, requests=[b"r"]))
    stranger.say(ForgetMessage(session=stranger.session, sequence=0))
    stranger.raw(msgspec.msgpack.encode(stranger.hello), b"")
    eventually(lambda: store.counters.rejected_frames == 403)
    for _ in range(2):
        assert stranger.hears() == ResyncMessage(session=stranger.session, reason="there is no such session")
    stolen = good.parcel(sequence(3, 1), 0)
    assert stranger.ask(stolen) == ResyncMessage(session=good.session, reason="there is no such session")
    assert store.counters.rejected_frames == 404
    assert isinstance(good.ask(stolen), AckMessage)
    assert store.has(sequence(3, 1)) == 1 and len(store.store) == 1
    assert isinstance(stranger.ask(stranger.hello), AcceptMessage)


def test_number_of_sessions_is_bounded(world, monkeypatch):
    monkeypatch.setattr(server_module, "MAX_SESSIONS", 3)
    store = world.store()
    peers = [world.peer(store, group=group) for group in range(5)]
    for peer in peers:
        assert isinstance(peer.ask(peer.hello), AcceptMessage)
    assert len(store.server._sessions) == 3
    for peer in peers:
        peer.say(peer.parcel(sequence(1, 1), 0))
    assert [isinstance(peer.hears(0.2), AckMessage) for peer in peers] == [False, False, True, True, True]
