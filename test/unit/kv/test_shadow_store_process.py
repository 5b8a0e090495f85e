"""A store in its own process: it outlives its ranks, and its crash or hang costs only the stored KV."""

from __future__ import annotations

import gc
import os
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import msgspec
import numpy as np
import pytest

from kevlar_testing.fakes.shadow_world import LAYOUT, Source, content, sequence
from kevlar_testing.processes import alive, open_files, opened, store_bytes
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.files import read_json_if_exists
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.stall import MIN_STALL_S
from sglang_kevlar.kv.preparation import STORE
from sglang_kevlar.kv.replication import store_client, store_process
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.protocol import ParcelMessage, Run, ShadowCounters
from sglang_kevlar.kv.replication.sockets import Network
from sglang_kevlar.kv.replication.store_client import StoreClient
from sglang_kevlar.kv.replication.store_service import StoreSpec
from sglang_kevlar.kv.transport import checksums
from sglang_kevlar.kv.transport.tcp import Tcp
from sglang_kevlar.runtime.launcher.helpers import Helpers

pytestmark = pytest.mark.gate

KEYS = sequence(1, 6)
TIMEOUT_S = 60.0
NAME = "store"


class Launcher:
    """Runs the store's process, and restarts it when a test says so."""

    def __init__(self, directory):
        self.paths = Paths(str(directory))
        self.label = Path(self.paths.store_label(NAME))
        self.label.touch()
        self._helpers, self._now = Helpers(self.paths, [f"{STORE} {NAME}"]), 0.0

    def start(self):
        def is_replaced():
            self._now += 1000  # beyond any backoff
            self._helpers.step(self._now)
            return self._helpers.pids - before

        before = self._helpers.pids
        (self.pid,) = eventually(is_replaced)

    def stop(self):
        for child, _ in self._helpers._running.values():
            child.kill()
            child.wait()


@pytest.fixture
def launcher(tmp_path_factory):
    launcher = Launcher(tmp_path_factory.mktemp("run"))
    launcher.start()
    yield launcher
    launcher.stop()


class Pair:
    """A rank that is attached to the store, and a source that is linked to the store over TCP."""

    def __init__(self, launcher, epoch=1, counters_path=None, layout=LAYOUT, capacity=8):
        directory = Path(launcher.paths.run_dir)
        self.network, self.counters = Network(None), ShadowCounters()
        self.counters_path = str(counters_path or directory / "counters")
        port = self.network.bind("127.0.0.1")
        self.endpoint, near = port.endpoint, f"ipc://{directory}/e{epoch}"
        spec = StoreSpec(KevlarArgs(shadow_transport="tcp"), None, layout, layout, capacity, epoch, near, port)
        self.store = StoreClient(spec, launcher.paths.store(NAME), self.counters, self.counters_path)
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

    def is_intact(self, slots):
        return np.array_equal(self.store.memory[slots], [content(key) for key in KEYS])


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(store_client, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr("sglang_kevlar.kv.replication.sender.HEARTBEAT_INTERVAL_S", 0.1)


def holds_the_memory():
    """Whether this process, as the rank, keeps the kernel from freeing a store's memory."""
    return "kevlar-shadow" in " ".join([Path("/proc/self/maps").read_text(), *open_files(os.getpid()).values()])


def test_the_rank_finds_and_reads_what_the_process_has_received(launcher):
    with Pair(launcher) as pair:
        pair.fill()
        store = pair.store
        assert KEYS[-1] in store and sequence(2, 1)[0] not in store
        assert store.blocks() == len(KEYS)
        ((_, leaf, blocks),) = store.running()
        assert blocks == len(KEYS) and store.sequence(leaf)[0] == KEYS
        assert pair.is_intact(store.pin(KEYS))
        store.unpin(KEYS)
        tokens = len(KEYS) * LAYOUT.block_tokens
        eventually(lambda: read_json_if_exists(pair.counters_path, ShadowCounters).store_tokens == tokens)
        store.clear()
        assert store.count(KEYS) == 0


def test_the_kernel_kills_a_store_first_and_can_then_free_its_memory(launcher):
    gc.collect()
    with Pair(launcher) as pair:
        pair.fill()
        assert Path(f"/proc/{launcher.pid}/oom_score_adj").read_text() == "1000\n" and not holds_the_memory()
        pair.store.pin(KEYS)
        assert holds_the_memory()
        pair.store.unpin(KEYS)
        assert not holds_the_memory()


def test_a_round_is_copied_from_a_store_that_is_killed_meanwhile_and_then_holds_no_memory(launcher):
    gc.collect()
    with Pair(launcher) as pair:
        pair.fill()
        blocks = CommonBlocks(pair.store, LAYOUT.block_bytes, False, 0, 1, lambda numbers: numbers)
        reserved, copied = blocks.reserve(KEYS), np.empty((len(KEYS), LAYOUT.block_bytes), np.uint8)
        os.kill(launcher.pid, signal.SIGKILL)
        eventually(lambda: not alive(launcher.pid))
        assert blocks.release(reserved, blocks.copy(reserved, 0, copied)) == len(KEYS)
        assert np.array_equal(copied, [content(key) for key in KEYS]) and not holds_the_memory()


def test_a_connection_that_says_nothing_is_closed_before_a_waiting_rank_would_kill_the_store(launcher):
    hello_timeout_s = store_process.HELLO_TIMEOUT_S
    assert hello_timeout_s < store_client.CALL_TIMEOUT_S
    with Pair(launcher) as pair:
        pair.fill()
    with socket.socket(socket.AF_UNIX) as silent:
        silent.settimeout(TIMEOUT_S)
        began = time.monotonic()
        silent.connect(launcher.paths.store(NAME))
        assert silent.recv(1) == b"" and time.monotonic() - began >= hello_timeout_s
    with Pair(launcher, epoch=2) as pair:
        pair.store.wait_until_started()
        assert pair.store.count(KEYS) == len(KEYS)


def test_the_next_rank_finds_the_kv_without_pins_in_a_store_of_the_first_size(launcher):
    with Pair(launcher) as pair:
        pair.fill()
        pair.store.pin(KEYS)
    with Pair(launcher, epoch=2, capacity=7) as pair:
        assert pair.is_intact(pair.store.pin(KEYS)) and pair.store.running() == []
        assert pair.counters.store_capacity_tokens == 8 * LAYOUT.block_tokens
        pair.store.unpin(KEYS)
        pair.store.clear()
        assert pair.store.count(KEYS) == 0, "a block is still pinned"


def test_a_rank_of_another_layout_gets_an_empty_store(launcher):
    with Pair(launcher) as pair:
        pair.fill()
    with Pair(launcher, epoch=2, layout=msgspec.structs.replace(LAYOUT, kv_dtype="other")) as pair:
        pair.store.wait_until_started()
        assert pair.store.capacity() == 8 and pair.store.count(KEYS) == 0


def test_a_store_without_a_rank_and_a_label_gives_its_memory_back(launcher):
    with Pair(launcher, layout=msgspec.structs.replace(LAYOUT, rows=[4096])) as pair:
        pair.store.wait_until_started()
        data, run = np.ones((1, 4096 * LAYOUT.block_tokens), np.uint8), Run(1, None, (None, None))
        fields = {"runs": [run], "keys": KEYS[:1], "checksums": checksums(data), "tokens": b""}
        pair.store.put(ParcelMessage(session="", sequence=0, offset=0, **fields), data)
        pair.store.pin(KEYS[:1])
    assert store_bytes(launcher.pid)
    launcher.label.unlink()
    eventually(lambda: not store_bytes(launcher.pid))


def test_a_store_whose_rank_never_returns_is_abandoned(tmp_path_factory):
    process = store_process.StoreProcess(Launcher(tmp_path_factory.mktemp("run")).paths, NAME, None)
    with process._listener:
        process._detached_at = time.monotonic() - store_process.ABANDONED_AFTER_S / 2
        assert not process._is_abandoned()
        process._detached_at -= store_process.ABANDONED_AFTER_S
        assert process._is_abandoned()


def test_a_rank_that_does_not_exit_is_displaced_by_its_successor_for_good(launcher):
    with Pair(launcher) as stuck:
        stuck.fill()
        with Pair(launcher, epoch=2) as pair:
            for _ in range(10):
                assert (pair.store.count(KEYS), stuck.store.count(KEYS)) == (len(KEYS), 0)
                time.sleep(store_client.POLL_INTERVAL_S)


def test_an_unwritable_counters_file_does_not_affect_replication(launcher, tmp_path):
    with Pair(launcher, counters_path=tmp_path / "gone" / "file") as pair:
        pair.fill()
        eventually(lambda: pair.counters.store_tokens)


def test_the_ranks_log_has_the_warnings_of_the_process(launcher, caplog):
    with Pair(launcher) as pair, pair.network.dial(pair.endpoint) as stranger:
        stranger.send(b"not msgpack")
        eventually(lambda: pair.counters.rejected_frames == 1, TIMEOUT_S)
        eventually(lambda: "shadow store: invalid message" in caplog.text)


def test_a_killed_process_is_replaced_at_the_same_address_once_no_block_is_read(launcher, caplog):
    with Pair(launcher) as pair:
        pair.fill()
        slots = pair.store.pin(KEYS)
        os.kill(launcher.pid, signal.SIGKILL)
        eventually(lambda: "The process of the KV replica store has failed" in caplog.text)
        launcher.start()
        time.sleep(10 * store_client.POLL_INTERVAL_S)
        assert pair.store._channel is None and pair.is_intact(slots), "a promotion may still be copying"
        assert pair.store.count(KEYS) == pair.counters.store_tokens == 0 and pair.store.pin(KEYS) == []
        pair.store.unpin(KEYS)
        pair.fill()
        assert pair.is_intact(pair.store.pin(KEYS))


@pytest.mark.parametrize("hangs_before_the_start", [False, True])
def test_a_hung_process_is_replaced(launcher, caplog, hangs_before_the_start):
    assert store_client.CALL_TIMEOUT_S < MIN_STALL_S
    with Pair(launcher) as pair:
        pair.fill()
        if not hangs_before_the_start:
            os.kill(launcher.pid, signal.SIGSTOP)
            eventually(lambda: pair.store.count(KEYS) == 0, TIMEOUT_S)
    os.kill(launcher.pid, signal.SIGSTOP)
    with Pair(launcher, epoch=2) as pair:
        eventually(lambda: not alive(launcher.pid))
        assert "does not reply; killing it" in caplog.text
        launcher.start()
        pair.fill()


def test_without_a_process_the_store_is_empty_and_only_the_self_check_waits(tmp_path_factory):
    launcher = Launcher(tmp_path_factory.mktemp("run"))
    with Pair(launcher) as pair, ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(pair.store.wait_until_started)
        is_waiting = bool(wait([waiting], 0.3).not_done)
        assert KEYS[0] not in pair.store and pair.store.running() == [] and pair.store.blocks() == 0
        launcher.start()
        waiting.result()
        assert is_waiting and pair.store.capacity() == 8
    launcher.stop()


def test_the_self_check_stops_waiting_for_a_process_that_never_starts(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(store_client, "START_TIMEOUT_S", 0.1)
    with Pair(Launcher(tmp_path_factory.mktemp("run"))) as pair:
        assert "FileNotFoundError" in pair.store.wait_until_started()
        assert pair.store.capacity() == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_all_processes_leaves_the_store_for_the_drain(launcher, number):
    with Pair(launcher) as pair:
        pair.fill()
        os.kill(launcher.pid, number)
        assert [pair.store.count(KEYS) for _ in range(3)] == [len(KEYS)] * 3 and alive(launcher.pid)


def test_no_call_takes_the_reply_to_an_interrupted_one_and_no_flush_is_lost_meanwhile(launcher, monkeypatch):
    def interrupted(channel):
        raise KeyboardInterrupt

    with Pair(launcher) as pair:
        pair.fill()
        with pair.store._lock:
            with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
                patch.setattr(store_client.pickle, "load", interrupted)
                pair.store.count(KEYS)
            assert pair.store.running() == []
            pair.store.clear()
        eventually(pair.store.capacity)
        assert pair.store.count(KEYS) == 0


def test_a_rank_that_has_stopped_has_no_file_or_thread_left(launcher):
    before = opened()
    with Pair(launcher) as pair:
        pair.fill()
        pair.store.pin(KEYS)
    del pair
    eventually(lambda: opened() <= before)
