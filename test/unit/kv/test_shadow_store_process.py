"""A rank's store in its own process: calls reach it, and its crash or hang costs only the stored KV."""

from __future__ import annotations

import gc
import logging
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait

import numpy as np
import pytest

from kevlar_testing.fakes.shadow_world import LAYOUT, Source, content, sequence
from kevlar_testing.processes import alive
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.files import read_json_if_exists
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure_detection import MIN_STALL_S
from sglang_kevlar.kv.replication import store_client
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.kv.replication.sockets import Network
from sglang_kevlar.kv.replication.store_client import StoreClient
from sglang_kevlar.kv.replication.store_service import StoreSpec
from sglang_kevlar.kv.transport.tcp import Tcp

pytestmark = pytest.mark.gate

KEYS = sequence(1, 6)
TIMEOUT_S = 60.0


class Pair:
    """A store's process, and a source that is linked to it over TCP."""

    def __init__(self, directory, counters_path=None):
        self.network, self.counters = Network(None), ShadowCounters()
        self.counters_path = str(counters_path or directory / "counters")
        port = self.network.bind("127.0.0.1")
        self.endpoint = port.endpoint
        spec = StoreSpec(KevlarArgs(shadow_transport="tcp"), None, LAYOUT, 8, f"ipc://{directory}/store", port)
        self.store = StoreClient(spec, self.counters, self.counters_path)
        self.source = Source(directory, "launch", Tcp(), group=3, network=self.network)

    def __enter__(self):
        self.store.start()
        self.source.to(self)
        return self

    def __exit__(self, *_):
        self.source.sender.stop()
        self.store.stop()
        self.network.close()

    def fill(self):
        """Like an exporter, which sends everything again on a new link."""

        def is_stored():
            self.source.offer(KEYS, b"request")
            return self.store.count(KEYS) == len(KEYS)

        eventually(is_stored, TIMEOUT_S)

    def signal(self, number):
        os.kill(pid := self.store._process.pid, number)
        return pid

    def is_intact(self, slots):
        return np.array_equal(self.store.memory[slots], [content(key) for key in KEYS])


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(store_client, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(store_client, "MIN_RESTART_DELAY_S", 0.02)
    monkeypatch.setattr("sglang_kevlar.kv.replication.sender.HEARTBEAT_INTERVAL_S", 0.1)


def test_the_rank_finds_and_reads_what_the_process_has_received(tmp_path):
    with Pair(tmp_path) as pair:
        pair.fill()
        store = pair.store
        assert KEYS[-1] in store and sequence(2, 1)[0] not in store
        assert store.sources() == [("launch", "3")]
        ((_, leaf, blocks),) = store.running()
        assert blocks == len(KEYS) and store.sequence(leaf)[0] == KEYS
        assert pair.is_intact(store.pin(KEYS))
        store.unpin(KEYS)
        tokens = len(KEYS) * LAYOUT.block_tokens
        eventually(lambda: read_json_if_exists(pair.counters_path, ShadowCounters).store_tokens == tokens)
        store.clear()
        assert store.count(KEYS) == 0


def test_an_unwritable_counters_file_does_not_affect_replication(tmp_path):
    with Pair(tmp_path, tmp_path / "gone" / "file") as pair:
        pair.fill()
        eventually(lambda: pair.counters.store_tokens)


def test_the_ranks_log_has_the_warnings_of_the_process(tmp_path, caplog):
    with Pair(tmp_path) as pair, pair.network.dial(pair.endpoint) as stranger:
        stranger.send(b"not msgpack")
        eventually(lambda: pair.counters.rejected_frames == 1, TIMEOUT_S)
        eventually(lambda: "shadow store: invalid message" in caplog.text)


def test_a_killed_process_is_replaced_at_the_same_address_once_no_block_is_read(tmp_path, caplog):
    with Pair(tmp_path) as pair:
        pair.fill()
        slots = pair.store.pin(KEYS)
        pair.signal(signal.SIGKILL)
        eventually(lambda: "has failed (killed by SIGKILL); restarting it" in caplog.text)
        time.sleep(10 * store_client.MIN_RESTART_DELAY_S)
        assert pair.store._process is None and pair.is_intact(slots), "a promotion may still be copying"
        assert pair.store.count(KEYS) == pair.counters.store_tokens == 0 and pair.store.pin(KEYS) == []
        pair.store.unpin(KEYS)
        pair.fill()
        assert pair.is_intact(pair.store.pin(KEYS))


def test_a_hung_process_is_replaced(tmp_path, caplog):
    assert store_client.CALL_TIMEOUT_S < MIN_STALL_S
    with Pair(tmp_path) as pair:
        pair.fill()
        pid = pair.signal(signal.SIGSTOP)
        eventually(lambda: pair.store.count(KEYS) == 0, TIMEOUT_S)
        assert "does not reply; killing it" in caplog.text
        eventually(lambda: not alive(pid))
        pair.fill()


def test_a_process_that_cannot_start_is_retried_with_backoff_and_the_store_is_empty(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(store_client, "_COMMAND", ("false",))
    with Pair(tmp_path) as pair:
        pair.store.wait_until_started()
        assert KEYS[0] not in pair.store and pair.store.running() == pair.store.sources() == []

        def delays():
            errors = (each for each in caplog.records if each.levelno == logging.ERROR)
            return [each.args[1] for each in errors if each.name == store_client.__name__]

        eventually(lambda: len(delays()) >= 3)
        assert delays()[:3] == [0.02, 0.04, 0.08]


def test_the_self_check_waits_for_a_second_process_and_no_lookup_waits_for_a_start(tmp_path, monkeypatch):
    go = tmp_path / "go"
    script = f'mkdir {tmp_path}/first 2>/dev/null && exit 1; until [ -e {go} ]; do sleep 0.02; done; exec "$@"'
    monkeypatch.setattr(store_client, "_COMMAND", ("sh", "-c", script, "sh", *store_client._COMMAND))
    with Pair(tmp_path) as pair, ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(pair.store.wait_until_started)
        is_waiting = bool(wait([waiting], 0.3).not_done)
        assert KEYS[0] not in pair.store
        go.touch()
        waiting.result()
        assert is_waiting and pair.store._channel is not None


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_all_processes_leaves_the_store_for_the_drain(tmp_path, number):
    with Pair(tmp_path) as pair:
        pair.fill()
        pid = pair.signal(number)
        assert [pair.store.count(KEYS) for _ in range(3)] == [len(KEYS)] * 3 and alive(pid)


def test_no_call_takes_the_reply_to_an_interrupted_one(tmp_path, monkeypatch):
    def interrupted(channel):
        raise KeyboardInterrupt

    with Pair(tmp_path) as pair:
        pair.fill()
        with pair.store._lock:
            with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
                patch.setattr(store_client.pickle, "load", interrupted)
                pair.store.count(KEYS)
            assert pair.store.running() == []


def test_a_stopped_store_leaves_no_process_file_or_thread(tmp_path):
    def opened():
        gc.collect()
        return {*os.listdir("/proc/self/fd"), *threading.enumerate()}

    before = opened()
    with Pair(tmp_path) as pair:
        pair.fill()
        pid = pair.store._process.pid
    del pair
    assert not alive(pid)
    eventually(lambda: opened() <= before)
