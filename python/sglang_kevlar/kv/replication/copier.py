"""``python -m sglang_kevlar.kv.replication.copier``: replicates one rank's KV from a separate process.

The copier reads the rank's persistent pool directly (`kv.persistent`), so the rank does no work for it besides listing
each request's pages (`kv.persistent.request_table`). The copier may crash at any moment, and is then restarted.
"""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import die_with_parent

if __name__ == "__main__":
    die_with_parent()

import argparse
import time

import numpy as np

from sglang_kevlar.config import keys
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.kv.persistent.namespaces import Namespace, NamespaceTable
from sglang_kevlar.kv.persistent.page_hashes import HASH_BYTES, PageHashTable
from sglang_kevlar.kv.persistent.reader import PoolReader
from sglang_kevlar.kv.persistent.request_table import Request, RequestTable, request_of
from sglang_kevlar.kv.replication.blocks import by_width
from sglang_kevlar.kv.replication.counters import CountersFile
from sglang_kevlar.kv.replication.link_state import SentSequence, ShadowLink
from sglang_kevlar.kv.replication.links import Links
from sglang_kevlar.kv.replication.protocol import CopyOrder, Layout, ShadowCounters
from sglang_kevlar.kv.replication.sender import ShadowSender
from sglang_kevlar.kv.replication.sockets import Network

#: The second interval applies while KV is waiting for space in the window.
POLL_INTERVAL_S, BACKLOG_POLL_INTERVAL_S = 0.1, 0.01


class _Sequence(SentSequence):
    """The part of a request that the copier has read so far."""

    def __init__(self, number: int, namespace: Namespace, block: int) -> None:
        super().__init__(str(number).encode(), namespace.content, (namespace.extra_key, namespace.cache_salt), block)
        self.number = number
        #: the concatenated hashes of its pages
        self.hashes = bytearray()


class _Pages:
    """KV that is read from the pool only when it is sent."""

    def __init__(
        self, reader: PoolReader, layout: Layout, hashes: bytearray, pages: np.ndarray, memory: np.ndarray
    ) -> None:
        """``memory`` is the read buffer, large enough for the largest single read."""
        self._reader = reader
        self._memory = memory
        self._layout = layout
        self._hashes = np.frombuffer(hashes, np.uint64).reshape(-1, 2)
        self._pages = pages

    def read(self, first: int, tokens: int) -> list[np.ndarray] | None:
        part = slice(first // self._layout.page_size, (first + tokens) // self._layout.page_size)
        runs = by_width(self._memory[: tokens * self._layout.token_bytes], self._layout.rows)
        rows = [buffer for run in runs for buffer in run]
        intact = self._reader.copy(self._hashes[part], rows, None, self._pages[part])
        return runs if intact == len(self._pages[part]) else None


class Copier:
    def __init__(
        self, reader: PoolReader, sender: ShadowSender, layout: Layout, min_context: int, counters: ShadowCounters
    ) -> None:
        """``min_context``: requests with fewer tokens are not sent."""
        self._reader = reader
        self._sender = sender
        self._layout = layout
        self._min_pages = -(-max(min_context, layout.block_tokens) // layout.page_size)
        self._counters = counters
        #: pages of a block
        self._width = layout.block_tokens // layout.page_size
        #: the rank's tables, refreshed by each `turn`
        self._hashes: PageHashTable
        self._requests: RequestTable
        #: the request table's clear count at the last poll
        self._cleared: int | None = None
        self._namespaces: NamespaceTable | None = None
        self._link: ShadowLink | None = None
        #: for each entry of the request table, its word when the target last had all of the request
        self._done = np.zeros(0, np.uint64)
        self._sequences: dict[int, _Sequence] = {}
        #: The sender's read buffer. Allocating one for each parcel would cost more than the copy.
        self._memory = np.empty(sender.window_bytes, np.uint8)

    def turn(self, content: str) -> bool:
        """Poll the pool once, and queue what the target lacks. Returns whether KV is waiting for window space.

        ``content`` names the current weights; KV of other weights is not sent.
        """
        hashes, requests = self._reader.look(), self._reader.requests
        if hashes is None or requests is None:
            return False
        if self._namespaces is None or requests is not self._requests:  # the pool has a new layout
            self._namespaces = NamespaceTable(self._reader.view.pieces["roots"])
        self._hashes, self._requests = hashes, requests
        if self._cleared not in (None, requests.cleared):
            self._sequences.clear()
            self._sender.flushed()
        self._cleared = requests.cleared
        link, words = self._sender.link, requests.words()
        if link is not self._link:
            self._link, self._done = link, np.zeros(len(words), np.uint64)
        if link is None or not content:
            return False
        changed = np.flatnonzero(words != self._done)
        steps = dict(zip(changed.tolist(), requests.steps(words[changed], self._width).tolist(), strict=True))
        todo = [(request_of(int(words[place])), place) for place, step in steps.items() if step != self._done[place]]
        # A slow link cannot cover all requests. The newest go first, because they have the longest left to run.
        todo.sort(key=lambda each: (each[0].runs, each[0].number), reverse=True)
        lag, is_window_full = 0, False
        for request, place in todo:
            sent = None if is_window_full else self._send(request, place, link, content)
            if sent:
                self._done[place] = steps[place]
                continue
            is_window_full = is_window_full or sent is False
            if request.runs:
                sequence = self._sequences.get(place)
                lag += request.pages * self._layout.page_size
                lag -= sequence.sent * self._layout.block_tokens if sequence and sequence.link is link else 0
        self._counters.lag_tokens = lag + self._sender.waiting_tokens
        return is_window_full

    def _send(self, request: Request, place: int, link: ShadowLink, content: str) -> bool | None:
        """Queue what the target lacks of a request. Returns whether all of it fit, or None if it is unreadable now."""
        if (known := self._sequences.get(place)) is not None and known.number != request.number:
            self._end(place)
        if request.pages >= self._min_pages:
            if self._sender.room() < self._sender.least_room:
                return False
            blocks = request.pages // self._width
            sequence = self._read(request.number, place, blocks)
            if sequence is None:
                # The pages of a running request may just be changing. Those of a finished request are gone.
                self._end(place)
                self._counters.dropped_tokens += 0 if request.runs else blocks * self._layout.block_tokens
                return None if request.runs else True
            sequence.runs = request.runs
            if sequence.content == content and not self._offer(sequence, place, link):
                return False
        if not request.runs:
            self._end(place)
        return True

    def _end(self, place: int) -> None:
        if (sequence := self._sequences.pop(place, None)) is not None:
            self._sender.ended(sequence.request)

    def _read(self, number: int, place: int, blocks: int) -> _Sequence | None:
        """Read the hashes and tokens of the request's first ``blocks`` blocks. None if they are not available."""
        sequence = self._sequences.get(place)
        first = 0 if sequence is None else len(sequence.chain.keys) * self._width
        pages = self._requests.pages(place, first, blocks * self._width)
        if not len(pages):
            return sequence
        before, tokens = self._hashes.written(pages)
        hashes = self._hashes.hashes_along(before[0].tobytes(), pages, tokens)
        if len(hashes) < len(pages):
            return None  # the rank has reallocated the pages, or is doing so now
        if sequence is None:
            if (namespace := self._namespace(before[0].tobytes())) is None:
                return None
            sequence = self._sequences[place] = _Sequence(number, namespace, self._layout.block_tokens)
        elif before[0].tobytes() != sequence.hashes[-HASH_BYTES:]:
            return None
        sequence.hashes += hashes.tobytes()
        sequence.tokens.frombytes(tokens.tobytes())
        sequence.chain.grow_to(sequence.tokens)
        return sequence

    def _namespace(self, namespace_hash: bytes) -> Namespace | None:
        assert self._namespaces is not None
        try:
            return self._namespaces.read().get(namespace_hash)
        except ValueError:
            return None  # the table is being rewritten

    def _offer(self, sequence: _Sequence, place: int, link: ShadowLink) -> bool:
        """Queue the missing blocks. Returns False if some must wait; True if all are covered or the target is full."""
        sequence.follow(link)
        if not sequence.is_whole_at_target():
            return True
        keys = sequence.chain.keys
        first = link.missing(keys, sequence.sent)
        self._counters.saved_tokens += (first - sequence.sent) * self._layout.block_tokens
        sequence.sent = first
        last = min(len(keys), first + self._sender.room())
        if first < last:
            pages = self._requests.pages(place, first * self._width, last * self._width)
            hashes = sequence.hashes[first * self._width * HASH_BYTES : last * self._width * HASH_BYTES]
            self._sender.queue(sequence, last, _Pages(self._reader, self._layout, hashes, pages, self._memory))
        return last == len(keys)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    for name in ("--group", "--epoch", "--rank"):
        parser.add_argument(name, type=int, required=True)
    place = parser.parse_args()
    paths, at = Paths(place.run_dir), (place.group, place.epoch, place.rank)
    plan = read_json(paths.plan, LaunchPlan)
    order = read_json(paths.copy_order(*at), CopyOrder)
    args, counters = plan.kevlar, ShadowCounters(ranks=order.ranks)
    report = CountersFile(paths.copier_counters(*at), counters)
    links = Links(args, Network(keys.load(args.cluster_key_file)))
    sender = ShadowSender(plan.launch_id, at, order.layout, args.shadow_bandwidth * 1e6, links, counters)
    reader = PoolReader(order.pool, None, order.layout.page_size, 0)
    copier = Copier(reader, sender, order.layout, args.shadow_min_context, counters)
    sender.start()
    while True:
        order = read_json(paths.copy_order(*at), CopyOrder)
        sender.retarget(order.store)
        is_window_full = copier.turn(order.content)
        report.write()
        time.sleep(BACKLOG_POLL_INTERVAL_S if is_window_full else POLL_INTERVAL_S)


if __name__ == "__main__":
    main()
