#!/usr/bin/env python3
"""Measure how long a flush of a full KV replica store stops the scheduler.

    python benchmark/shadow_flush.py [--quick] [--blocks 2000000] [--block-kib 1]

The store's process, the sender and the exporter are real; there is no engine, so SGLang's own flush is not included.
The rank replicates to its own store, which therefore gets both the rank's call and a source's message. After the flush,
the rank calls the store every millisecond until the store has given its memory back.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import secrets
import tempfile
import time
from array import array
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

import report
from options import parse_with_quick
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.config.plan import KevlarArgs, Paths  # noqa: E402
from sglang_kevlar.kv.preparation import STORE  # noqa: E402
from sglang_kevlar.kv.replication.exporter import MAX_FINISHED, Exporter  # noqa: E402
from sglang_kevlar.kv.replication.link_state import SentSequence, contents_of, in_parcels  # noqa: E402
from sglang_kevlar.kv.replication.links import Links  # noqa: E402
from sglang_kevlar.kv.replication.protocol import (  # noqa: E402
    SHADOW_VERSION,
    Layout,
    ParcelMessage,
    ShadowCounters,
    StoreAddress,
)
from sglang_kevlar.kv.replication.rank import RankShadow  # noqa: E402
from sglang_kevlar.kv.replication.sender import ShadowSender  # noqa: E402
from sglang_kevlar.kv.replication.sockets import Network  # noqa: E402
from sglang_kevlar.kv.replication.store_client import StoreClient  # noqa: E402
from sglang_kevlar.kv.replication.store_service import StoreSpec  # noqa: E402
from sglang_kevlar.kv.transport import checksums  # noqa: E402
from sglang_kevlar.runtime.launcher.helpers import Helpers  # noqa: E402

BLOCK, CONTEXT_BLOCKS, PARCEL_BYTES, NAME = 16, 1000, 8 << 20, "store"
CALL_INTERVAL_S, TIMEOUT_S = 0.001, 120.0


@contextlib.contextmanager
def linked_rank(blocks: int, block_bytes: int) -> Iterator[Any]:
    """Has the fields that `RankShadow.flushed` uses. The pool is half as large as the store."""
    names: dict[str, Any] = dict.fromkeys(("upstream", "model", "shard", "kv_dtype"), "")
    layout = Layout(version=SHADOW_VERSION, page_size=1, block_tokens=BLOCK, rows=[block_bytes // BLOCK], **names)
    args, counters = KevlarArgs(), ShadowCounters()
    with contextlib.ExitStack() as stack:
        paths = Paths(directory := stack.enter_context(tempfile.TemporaryDirectory()))
        helpers = Helpers(paths, [f"{STORE} {NAME}"])
        helpers.step(time.monotonic())
        ((process, _),) = helpers._running.values()
        stack.callback(process.wait)
        stack.callback(process.kill)
        spec = StoreSpec(args, None, layout, layout, blocks, 1, f"ipc://{directory}/near", None)
        store = StoreClient(spec, paths.store(NAME), counters, f"{directory}/counters")
        sender = ShadowSender(secrets.token_hex(4), (0, 1, 0), layout, 0.0, Links(args, Network(None)), counters)
        for part in (store, sender):
            part.start()
            stack.callback(part.stop)
        store.wait_until_started()
        sender.retarget(StoreAddress("0", 1, spec.endpoint))
        for _ in polls():
            if sender.link is not None:
                break
        rows: Any = SimpleNamespace(capacity_tokens=blocks // 2 * BLOCK)
        exporter = Exporter(rows, BLOCK, torch.zeros(1, BLOCK), None, sender, 0, counters)
        inheritance = SimpleNamespace(offered=None)
        parts = {"inheritance": inheritance, "exporter": exporter, "_sender": sender, "store": store}
        yield SimpleNamespace(_flushed=False, _flushing=True, pid=process.pid, **parts)


def polls() -> Iterator[None]:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        time.sleep(CALL_INTERVAL_S)
        yield
    raise TimeoutError


def fill(rank: Any, blocks: int, block_bytes: int) -> None:
    """Put contexts into the store by calls, and note them where an export would."""
    data = np.ones((PARCEL_BYTES // block_bytes, block_bytes), np.uint8)
    sums, contexts = checksums(data), blocks // CONTEXT_BLOCKS
    for number in range(contexts):
        sequence = SentSequence(b"", "weights", (None, None), BLOCK)
        sequence.tokens = array("q", [number]) * (CONTEXT_BLOCKS * BLOCK)
        sequence.chain.grow_to(sequence.tokens)
        for spans, count in in_parcels([(sequence, 0, CONTEXT_BLOCKS)], len(data)):
            runs, keys, tokens, _ = contents_of(spans, BLOCK, are_running=False)
            fields: dict[str, Any] = {"runs": runs, "keys": keys, "checksums": sums[:count], "tokens": tokens}
            rank.store.put(ParcelMessage(session="", sequence=0, offset=0, **fields), data[:count])
        rank._sender.link.known.update(sequence.chain.keys)
        if contexts - number <= min(MAX_FINISHED, contexts // 2):
            rank.exporter._finished.append(sequence)
    assert rank.store.blocks() == contexts * CONTEXT_BLOCKS, "the host lacks the memory"


def clocks(store_pid: int) -> tuple[float, float]:
    """The time, and the CPU time of both processes, which other load on the machine affects less."""
    store_clock = ~store_pid << 3 | 2  # as clock_getcpuclockid(3)
    return time.monotonic(), time.process_time() + time.clock_gettime(store_clock)


def measure(blocks: int, block_bytes: int) -> dict[str, float]:
    with linked_rank(blocks, block_bytes) as rank:
        fill(rank, blocks, block_bytes)
        memory, link = rank.store._stored_in.path, rank._sender.link
        times = [clocks(rank.pid)]
        RankShadow.flushed(rank)
        times.append(clocks(rank.pid))
        for _ in polls():
            assert rank.store.count([bytes(16)]) == 0
            times.append(clocks(rank.pid))
            # Pages that two blocks share stay.
            if os.stat(memory).st_blocks * 512 <= blocks * block_bytes // 100:
                break
        assert rank.store.capacity() and rank._sender.link is link, "the store was killed, or the link restarted"
    # The time between two calls also shows a thread of the rank that holds the GIL.
    wall_ms, cpu_ms = np.diff(times, axis=0).T * 1e3
    return {
        "flush, ms": wall_ms[0],
        "its CPU time": cpu_ms[0],
        "from one later call to the next, ms, p50": float(np.median(wall_ms[1:])),
        "the longest": wall_ms[1:].max(),
        "the longest in CPU time": cpu_ms[1:].max(),
        "memory is back after, s": wall_ms.sum() / 1e3,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--blocks", type=int, default=2_000_000)
    parser.add_argument("--block-kib", type=int, default=1, help="KV of one block; the store takes that for each")
    parser.add_argument("--repeats", type=int, default=3)
    args = parse_with_quick(parser, blocks=20_000, repeats=1)
    runs: list[dict[str, float]] = []
    with report.keeping("shadow-flush", args, runs):
        runs += (measure(args.blocks, args.block_kib << 10) for _ in range(args.repeats))
    print(f"{args.blocks:,} blocks of {args.block_kib} KiB, load {os.getloadavg()[0]:.1f}\n")
    print(report.markdown([*runs[0]], [[f"{value:.1f}" for value in run.values()] for run in runs]))


if __name__ == "__main__":
    main()
